"""A start command is rewritten only if it loses the stop signal, and keeps its meaning."""

from __future__ import annotations

import pytest

from reconciler.importers.project.stop_signals import pass_signal_on
from tests.importers.helpers import FakeProjectFiles, generate
from tests.importers.scaffold_rules import npm

SCRIPTS = {
    "web": "node a",
    "logged": "node a > log",
    "piped": "node a | tee",
    "cycle": "npm run cycle",
    "versioned": "node a $npm_package_version",
    "prewarm": "node b",
    "warm": "node a",
    "tidy": "node a",
    "posttidy": "node b",
}


def rewrite(command: str, *, has_bash: bool, yarn: str = "1.22.0") -> str | None:
    """Return the new command without its PATH, or None if the signal stays lost."""
    project = FakeProjectFiles(npm("next", {"packageManager": f"yarn@{yarn}"}, **SCRIPTS))
    start = pass_signal_on(project, command, has_bash=has_bash)
    assert bool(start.comment) == ("PATH" in start.line)
    return start.line.rpartition('$PATH"; ')[2] if start.gets_signal else None


@pytest.mark.parametrize(
    ("command", "with_bash", "without_bash"),
    [
        ("node a", "exec node a", "exec node a"),
        ("node a | tee", None, None),
        ("exec node a | tee", None, None),
        ("node b & node a", None, None),
        ("(node a)", None, None),
        ("npm run web", "exec npm run web", "exec node a"),
        ("pnpm web -p 1", "exec pnpm web -p 1", "exec node a -p 1"),
        ("bun run web", "exec bun run web", "exec bun run web"),
        ("yarn web -p 1", "exec npm run web -- -p 1", "exec node a -p 1"),
        ("yarn web a b", "exec npm run web -- a b", "exec node a a b"),
        ("yarn start", "exec npm run start", None),
        ("yarn next start", "exec next start", "exec next start"),
        ("yarn workspace api web", "exec npm run web --workspace api", None),
        ("npm run web -w api", "exec npm run web -w api", None),
        ("cd api && npm run web", "cd api && exec npm run web", None),
        ("A=b npm run web", "exec env A=b npm run web", "export A=b && exec node a"),
        ("npx web", "exec npx web", None),
        ("npm run next", "exec npm run next", None),
        ("npm run logged", "exec node a > log", "exec node a > log"),
        ("npm run piped", None, None),
        ("npm run cycle", None, None),
        ("npm run versioned", "exec npm run versioned", None),
        ("npm run warm", "exec npm run warm", "npm run prewarm && exec node a"),
        ("yarn warm", "exec npm run warm", "yarn run prewarm && exec node a"),
        ("npm run tidy", "exec npm run tidy", None),
    ],
)
def test_command_bypasses_a_package_manager_that_loses_the_signal(command, with_bash, without_bash):
    assert rewrite(command, has_bash=True) == with_bash
    assert rewrite(command, has_bash=False) == without_bash


@pytest.mark.parametrize("has_bash", [False, True])
def test_modern_yarn_needs_no_help(has_bash):
    assert rewrite("yarn logged", has_bash=has_bash, yarn="4.1.0") == "exec yarn logged"


@pytest.mark.parametrize(
    ("path", "code", "is_copied"),
    [
        ("src/about.js", "process.env.npm_package_version", False),
        ("app/page.tsx", "const { npm_lifecycle_event } = process.env", False),
        ("bin/www", "process.env.INIT_CWD", False),
        ("scripts/setup.js", "process.env.npm_config_port", False),
        ("scripts/publish.js", "process.env.npm_package_version", True),
        ("node_modules/a/index.js", "process.env.npm_package_version", True),
        ("src/about.js", "// process.env.npm_package_version", True),
    ],
)
def test_script_is_not_copied_if_the_app_reads_its_variables(path, code, is_copied, tmp_path):
    files = npm("express", {}, start="node -r ./scripts/setup.js ./bin/www 2>&1") | {path: code}
    assert ("may get no stop signal" in generate(tmp_path, files)) != is_copied
    ending = "./bin/www 2>&1\n" if is_copied else "CMD exec npm run start\n"
    assert (tmp_path / "Dockerfile").read_text().endswith(ending)


@pytest.mark.parametrize(
    ("script", "code", "expected"),
    [
        ("node a.js", "process.env.npm_package_version", ("exec npm run start", True)),
        ("node a.js", "process.env.npm_package_description", ("exec yarn start", False)),
        ("node a.js $npm_package_homepage", "", ("exec yarn start", False)),
    ],
)
def test_classic_yarn_stays_if_npm_lacks_a_variable_that_the_app_reads(script, code, expected):
    project = FakeProjectFiles(npm("express", {}, start=script) | {"a.js": code})
    assert pass_signal_on(project, "yarn start", has_bash=True) == expected

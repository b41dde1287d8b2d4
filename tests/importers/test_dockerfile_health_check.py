"""`mill new` and `mill import` convert the `HEALTHCHECK` of a Dockerfile."""

from __future__ import annotations

import json
from pathlib import Path

import pytest
from click.testing import CliRunner

from reconciler.cli.main import cli
from reconciler.cli.settings import CliSettings
from reconciler.importers.dockerfile_health_check import read_health_check
from reconciler.language.read import read_manifest
from reconciler.language.spec import HealthCheckSpec
from tests.importers.helpers import run_import

CHECKED = "FROM web\nEXPOSE 80\nHEALTHCHECK --interval=5s --retries=2 CMD check\n"
STAGES = 'FROM web AS Base\nHEALTHCHECK CMD ["base"]\n'


def read_health(manifest: str) -> HealthCheckSpec:
    return read_manifest({"app.mill": manifest.encode()}).require_valid().services[0].health


@pytest.mark.parametrize(
    ("dockerfile", "command"),
    [
        ("FROM a\nHEALTHCHECK CMD a || exit 1", ["/bin/sh", "-c", "a || exit 1"]),
        ('from a\r\n  healthcheck cmd [ "a", "b c" ]\r\n', ["a", "b c"]),
        ("FROM a\nHEALTHCHECK CMD [ -f /ready ]", ["/bin/sh", "-c", "[ -f /ready ]"]),
        ("FROM a\nHEALTHCHECK --timeout=1s \\\n# why\n\n CMD a \\ \nb", ["/bin/sh", "-c", "a b"]),
        ("# escape=`\nFROM a\nHEALTHCHECK `\n CMD a\\\n", ["/bin/sh", "-c", "a\\"]),
        ('FROM a\nSHELL ["bash", "-ec"]\nHEALTHCHECK CMD a', ["bash", "-ec", "a"]),
        ('FROM a\nHEALTHCHECK CMD ["a"]\nHEALTHCHECK CMD ["b"]', ["b"]),
        ("FROM a\n# HEALTHCHECK CMD a\nONBUILD HEALTHCHECK CMD a", []),
        (STAGES + "HEALTHCHECK NONE", []),
        (STAGES + "FROM other\nCOPY --from=base / /", []),
        (STAGES + "FROM base AS two\nFROM other\nFROM --platform=$P two", ["base"]),
        (STAGES + "FROM base\nHEALTHCHECK NONE", []),
        ("ARG S=base\n" + STAGES + "FROM ${S}", ["base"]),
        (STAGES + "RUN python <<'END'\nfrom os import path\nEND\n", ["base"]),
        ('FROM a\nRUN echo "a <<b" $((1<<2))\nHEALTHCHECK CMD ["a"]', ["a"]),
    ],
)
def test_check_of_the_last_stage_is_read(dockerfile: str, command: list[str]) -> None:
    assert read_health_check(dockerfile, {}).command == command


def test_new_converts_the_check_with_its_options(tmp_path: Path) -> None:
    options = "--interval=1m30s --timeout=500ms --start-period=2m --start-interval=1s --retries=5"
    script = 'curl -w "%{http_code}" localhost:${PORT}'
    (tmp_path / "Dockerfile").write_text(f"FROM a\nEXPOSE 80\nHEALTHCHECK {options} CMD {script}\n")
    CliRunner().invoke(cli, ["new", str(tmp_path)], obj=CliSettings())
    expected = HealthCheckSpec(
        kind="command",
        command=("/bin/sh", "-c", script),
        interval_ms=90_000,
        timeout_ms=500,
        deadline_ms=420_000,
        unhealthy=5,
    )
    assert read_health((tmp_path / "app.mill").read_text()) == expected
    block = read_health_check((tmp_path / "Dockerfile").read_text(), {}).format_block()
    assert read_health(f'service "a" {{\n image = "a"\n {block}\n}}') == expected


@pytest.mark.parametrize(
    ("settings", "expected"),
    [
        ({}, (("/bin/sh", "-c", "check"), 5_000, 2)),
        ({"command": "serve", "ports": ["80:80"]}, (("/bin/sh", "-c", "check"), 5_000, 2)),
        ({"healthcheck": {"interval": "1s"}}, (("/bin/sh", "-c", "check"), 1_000, 2)),
        ({"healthcheck": {"test": ["CMD", "own"]}}, (("own",), 5_000, 2)),
        ({"healthcheck": {"test": ["NONE"]}}, ((), 10_000, 3)),
        ({"healthcheck": {"disable": True}}, ((), 10_000, 3)),
    ],
)
def test_import_merges_the_target_stages_check_with_the_compose_files(
    settings: dict[str, object], expected: tuple[object, ...]
) -> None:
    dockerfile = CHECKED.replace("web", "web AS live") + "FROM live\nHEALTHCHECK NONE\n"
    compose = json.dumps({"services": {"web": {"build": {"target": "live"}, **settings}}})
    health = read_health(run_import(compose, files={"Dockerfile": dockerfile}).text)
    assert (health.command, health.interval_ms, health.unhealthy) == expected


def test_import_leaves_the_check_of_a_worker_to_the_user() -> None:
    services = {"jobs": {"build": ".", "command": "celery worker"}, "web": {"build": "."}}
    text = run_import(json.dumps({"services": services}), files={"Dockerfile": CHECKED}).text
    assert read_health(text).kind == "running"
    assert "HEALTHCHECK was not converted" in text

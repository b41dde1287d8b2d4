"""Packages import only from lower layers, also inside functions, so there are no import cycles."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from graphlib import TopologicalSorter
from pathlib import Path

import reconciler

PACKAGE = Path(reconciler.__file__).parent
LAYERS = [
    {"errors", "version"},
    {"versioned_structs", "util"},
    {"net", "companion", "pki", "raft", "buildkitd"},
    {"oci"},
    {"language"},
    {"fsm", "importers"},
    {"plan", "ledger"},
    {"git", "edge", "executor", "executor.containerd"},
    {"git.reader", "git.forges", "executor.rpc"},
    {"git.sources", "executor.storage"},
    {"executor.agent", "executor.builds"},
    {"executor.leader"},
    {"alarms", "api.types", "log_export"},
    {"api"},
    {"api.client"},
    {"api.server"},
    {"ui"},
    {"node"},
    {"machine"},
    {"dev"},
    {"cli"},
]
"""From the bottom up. Packages in the same layer do not import each other."""
LEVEL = {name: level for level, names in enumerate(LAYERS) for name in names}
PURE = {"language", "importers", "fsm", "plan"}
PURE_MODULES = {"net.addresses", "oci.build_context", "oci.dockerignore", "oci.image_name_limits"}
"""The modules of other packages that pure packages may import."""
AGENT_MODULES_FOR_LEADER = {"health_probes", "http_error_counts", "volumes"}


def layer_of(module: str) -> str:
    parts = module.split(".")
    return next(name for name in (".".join(parts[:2]), parts[0]) if name in LEVEL)


def imports() -> Iterator[tuple[str, str]]:
    """Yield each (importing module, imported module), named relative to the package."""
    for file in PACKAGE.rglob("*.py"):
        importer = ".".join(file.relative_to(PACKAGE).with_suffix("").parts)
        for node in ast.walk(ast.parse(file.read_text())):
            if isinstance(node, ast.ImportFrom) and (node.module or "").startswith("reconciler."):
                module = str(node.module).removeprefix("reconciler.")
                is_package = (PACKAGE / module.replace(".", "/")).is_dir()
                for alias in node.names:
                    yield importer, f"{module}.{alias.name}" if is_package else module


ALL_IMPORTS = set(imports())
IMPORTS = sorted({pair for pair in ALL_IMPORTS if layer_of(pair[0]) != layer_of(pair[1])})


def test_packages_import_only_lower_layers() -> None:
    assert len(IMPORTS) > 1000
    assert [
        (importer, imported)
        for importer, imported in IMPORTS
        if LEVEL[layer_of(imported)] >= LEVEL[layer_of(importer)]
    ] == []


def test_modules_of_the_cli_have_no_import_cycle() -> None:
    modules: TopologicalSorter[str] = TopologicalSorter()
    for importer, imported in ALL_IMPORTS:
        if layer_of(importer) == "cli":
            modules.add(importer, imported)
    order = list(modules.static_order())  # raises CycleError, which lists the cycle
    assert order.index("cli.settings") < order.index("cli.output") < order.index("cli.options")


def test_pure_packages_import_nothing_that_does_io() -> None:
    allowed = PURE | LAYERS[0] | LAYERS[1]
    assert [
        (importer, imported)
        for importer, imported in IMPORTS
        if layer_of(importer) in PURE
        and layer_of(imported) not in allowed
        and imported not in PURE_MODULES
    ] == []


def test_only_the_packages_that_start_raft_or_manage_its_members_import_it() -> None:
    assert {
        importer.rpartition(".")[0]
        for importer, imported in IMPORTS
        if layer_of(imported) == "raft"
    } == {"ledger", "node", "machine", "executor.leader.nodes"}


def list_files_matching(pattern: str, *packages: str) -> set[str]:
    return {
        str(file.relative_to(PACKAGE))
        for package in packages
        for file in (PACKAGE / package).rglob("*.py")
        if re.search(pattern, file.read_text())
    }


def test_only_the_app_of_the_web_ui_reads_the_ledger() -> None:
    assert list_files_matching(r"\.ledger\b", "ui") == {"ui/app.py"}


def test_only_token_scopes_reads_the_stored_limits_of_a_token() -> None:
    readers = list_files_matching(r"(\btoken|\bpart)\.(services|project|grants)\b", ".")
    assert {file for file in readers if not file.startswith("cli/")} == {"fsm/token_scopes.py"}


def test_pure_core_reads_only_the_time_zone_database() -> None:
    modules = (
        "asyncio|importlib|os|pathlib|random|secrets|socket|subprocess|threading|time|zoneinfo"
    )
    pattern = rf"(?m)^ *(import|from) ({modules})\b|(?<![\w.])open\(|\.now\("
    assert list_files_matching(pattern, "language", "plan", "fsm") == {
        "language/cron.py",
        "plan/tasks.py",
    }


def test_queues_have_a_maximum_except_those_that_the_architecture_page_names() -> None:
    unbounded = list_files_matching(r"Queue(\[.*\])?\(\)", ".")
    assert {file for file in unbounded if "/rehearsal/" not in file} == {
        "edge/envoy/xds.py",
        "api/server/handlers/deploys/stream.py",
    }


def test_packages_have_a_test_directory_except_those_that_the_architecture_page_names() -> None:
    packages = {file.parent.name for file in PACKAGE.glob("*/*.py")}
    untested = {name for name in packages if not (PACKAGE.parent / "tests" / name).is_dir()}
    assert untested == {"ledger", "companion", "machine", "dev", "buildkitd"}


def test_only_rehearsals_run_the_agent_on_the_leader() -> None:
    assert {
        imported.rpartition(".")[2]
        for importer, imported in IMPORTS
        if layer_of(importer) == "executor.leader"
        and ".rehearsal." not in importer
        and layer_of(imported) == "executor.agent"
    } <= AGENT_MODULES_FOR_LEADER


def test_only_the_poller_and_apply_decide_with_the_stored_applied_commit() -> None:
    """Other packages ask `plan.releases.status` for the live commit, and `Source.is_suspended`.

    The CLI and the web UI read API responses, in which both are derived.
    """
    allowed = ("fsm/", "git/", "plan/releases/", "cli/", "ui/", "executor/containerd/")
    readers = [
        f"{name}:{node.lineno}"
        for path in sorted(PACKAGE.rglob("*.py"))
        if not (name := path.relative_to(PACKAGE).as_posix()).startswith(allowed)
        and re.search(r'\.applied\b|= "suspended"', text := path.read_text())
        for node in ast.walk(ast.parse(text))
        if (isinstance(node, ast.Attribute) and node.attr == "applied")
        or (isinstance(node, ast.Compare) and ast.unparse(node).endswith("= 'suspended'"))
    ]
    assert not readers


DEPLOY_SCANS = {
    "alarms/deploy_rules.py": "the last failed deploy of each service",
    "alarms/rollback_announcements.py": "the rollbacks to announce",
    "api/server/handlers/deploys/history.py": "the list of deploys",
    "api/server/handlers/deploys/plans.py": "the removal of a commit's preview",
    "api/server/handlers/metrics.py": "the number of deploys by outcome",
    "executor/leader/admission/deploy_operations.py": "idempotency keys",
    "executor/leader/deploy/forward_auth_probe.py": "the warnings of probes",
    "executor/leader/rehearsal/simulation_runner.py": "a copy of the state",
    "plan/data/data_rollback.py": "an upgrade that failed before its backup",
    "plan/preview_names.py": "a copy of the state without previews",
    "plan/rollback.py": "the migrations that a rollback goes back past",
}
"""The modules that go through the deploy records for something other than releases."""


def test_only_the_releases_package_derives_releases_from_deploys() -> None:
    """A new reader asks `plan.releases`, which knows about rollbacks, restores and trimming.

    `apply` has its own replay for the gate `--after`, whose result must never change. The web UI
    and the CLI have lists of API responses, which this pattern does not match.
    """
    scan = (
        r"\.deploys\.(values|items)\(\)|list_deploys_of_source\(|"
        r"find_(successfully_deployed|unmasked)_commits"
    )
    readers = list_files_matching(scan, ".")
    assert {name for name in readers if not name.startswith(("fsm/", "plan/releases/"))} == set(
        DEPLOY_SCANS
    )


def test_only_one_module_orders_deploys_by_their_ids() -> None:
    pattern = r'removeprefix\("d-"\)|(deploy|\bid|_id)\[2:\]|len\((deploy|d)\.id\)'
    assert list_files_matching(pattern, ".") == {"fsm/deploy_ids.py"}


def test_no_module_imports_from_a_test_module():
    """Shared helpers belong in support modules, so that a test module can change by itself."""
    statements = re.compile(r"^ *(?:from|import) tests\b(?:[^\n(]*\([^)]*\)|.*)", re.M)
    importers = [
        f"{path.relative_to(PACKAGE.parent)}: {statement}"
        for directory in ("tests", "bench", "examples", "debian")
        for path in sorted((PACKAGE.parent / directory).rglob("*.py"))
        for statement in statements.findall(path.read_text())
        if re.search(r"\btest_\w", statement)
    ]
    assert not importers

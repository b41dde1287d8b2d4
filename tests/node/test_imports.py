"""Import rules: each module that a node loads costs time at every start, and memory while
it runs.
"""

from __future__ import annotations

import ast
import json
import subprocess
import sys
from pathlib import Path

import pytest

import reconciler

UNNEEDED_MODULES = {
    "rich",
    "pygments",
    "watchfiles",
    "click",
    "uvicorn.main",
    "logging.config",
    "importlib.metadata",
    "dns",
    "acme",
    "requests",
    "hcl2",
    "lark",
    "dulwich",
    "pyrage",
    "reconciler.log_export",
}
"""Modules that only terminals, child processes, SOPS files, ACME orders and log exports need."""
NODE_IMPORTS_SCRIPT = """
import json, runpy, sys
sys.argv = ["node", "/nowhere/node.json", "node-1"]
try:
    runpy.run_module("reconciler.node", run_name="__main__")
except Exception as error:
    assert "/nowhere" in str(error), error
print(json.dumps(sorted(sys.modules)))
import rich.console, watchfiles  # still importable on demand
"""


@pytest.mark.slow
def test_node_does_not_import_unneeded_modules() -> None:
    result = subprocess.run(
        [sys.executable, "-c", NODE_IMPORTS_SCRIPT], check=True, capture_output=True
    )
    loaded = set(json.loads(result.stdout))
    assert "reconciler.node.node_server" in loaded
    assert not loaded & UNNEEDED_MODULES


AGENT_IMPORTS_SCRIPT = """
import sys
from reconciler.cli.program import main
sys.argv = ["mill", "agent", "--data", "/nowhere"]
try:
    main()
finally:
    import reconciler.machine.agent_main
    print(*(module.__file__ for name, module in sys.modules.items() if "reconciler" in name))
"""


def has_lazy_import(path: Path) -> bool:
    source = path.read_text()
    if "lazy" not in source:
        return False
    nodes = ast.walk(ast.parse(source))
    return "__lazy_modules__" in source or any(getattr(node, "is_lazy", False) for node in nodes)


@pytest.mark.slow
def test_only_cli_modules_that_the_agent_does_not_load_have_lazy_imports() -> None:
    """After an upgrade, a lazy import would load the new version's file into the old process."""
    result = subprocess.run(
        [sys.executable, "-c", AGENT_IMPORTS_SCRIPT], check=False, capture_output=True, text=True
    )
    loaded = set(map(Path, result.stdout.split()))
    package = Path(reconciler.__file__).parent
    assert package / "cli/commands/node_setup.py" in loaded, result.stderr
    allowed = set(package.glob("cli/**/*.py")) - loaded
    assert [path for path in set(package.rglob("*.py")) - allowed if has_lazy_import(path)] == []


READER_IMPORTS_SCRIPT = """
import sys
from reconciler.git.reader import reader_fork_server as server
with server.hide_modules(*server.TERMINAL_LIBRARIES):
    from reconciler.git.reader import reader_process
print(*sorted(sys.modules))
"""


def test_git_readers_do_not_import_unneeded_modules():
    """Two of them stay in the memory of every leader that has a source at a forge."""
    output = subprocess.check_output([sys.executable, "-c", READER_IMPORTS_SCRIPT], text=True)
    assert "dulwich" in output.split()
    assert not set(output.split()) & {"httpx", "rich", "click", "pygments", "cryptography"}


STOP_OVERDUE_SCRIPT = """
import sys
from pathlib import Path
from reconciler.executor.agent import logwriter, singleton_lease as lease
home = Path(sys.argv[1])
lease.write_lease_expiry(home / "lease", 0.0)
lease.mark_alloc_to_kill_on_lease_expiry(home, home / "lease", "/mill-none/none")
before = set(sys.modules)
lease.kill_if_lease_expired(home, 60.0)
print(sorted(set(sys.modules) - before), "asyncio" in before)
"""


def test_log_process_stops_overdue_singleton_without_new_imports(tmp_path: Path) -> None:
    """The log process has one second to stop it, before a replacement starts on another node."""
    result = subprocess.run(
        [sys.executable, "-c", STOP_OVERDUE_SCRIPT, tmp_path],
        check=True,
        text=True,
        capture_output=True,
    )
    assert result.stdout == "[] False\n"

"""Tests of CLI start-up: help, imports and usage errors."""

from __future__ import annotations

import asyncio
import importlib
import json
import os
import subprocess
import sys
from asyncio.subprocess import PIPE
from pathlib import Path

import pytest

from reconciler.cli.main import COMMANDS
from tests.api.cluster import TOKENS, ApiTestCluster, complete_deploy
from tests.cli.conftest import CliRunner

SLOW_IMPORTS = ("grpc", "hcl2", "dulwich", "httpx", "starlette", "pyroute2", "asyncio", "rich")
MAX_LOADED_MODULES = 250
"""`import click` by itself brings the count to about 130."""


def test_help_imports_no_slow_library_and_no_command_module() -> None:
    code = (
        "import sys, json, contextlib, io\n"
        "from reconciler.cli.main import run_command_line\n"
        "with contextlib.redirect_stdout(io.StringIO()): run_command_line(['--help'])\n"
        "print(json.dumps(sorted(sys.modules)))"
    )
    output = subprocess.run([sys.executable, "-c", code], check=True, capture_output=True)
    loaded = set(json.loads(output.stdout))
    assert not loaded & set(SLOW_IMPORTS)
    assert {name for name in loaded if name.startswith("reconciler.cli.")} == {
        "reconciler.cli.main",
        "reconciler.cli.options",
        "reconciler.cli.settings",
    }


def test_credential_helper_imports_no_other_command(tmp_path: Path) -> None:
    code = (
        "import sys, json\n"
        "from reconciler.cli.main import run_command_line\n"
        "run_command_line(['git', 'credential', 'get'])\n"
        "print(json.dumps(sorted(sys.modules)), file=sys.stderr)"
    )
    result = subprocess.run(
        [sys.executable, "-c", code],
        input="protocol=https\nhost=127.0.0.1:4400\n",
        env={"HOME": str(tmp_path), "MILL_TOKEN": "secret"},
        check=True,
        capture_output=True,
        text=True,
    )
    assert "password=secret" in result.stdout
    loaded = json.loads(result.stderr)
    assert [name for name in loaded if name.startswith("reconciler.cli.commands.")] == [
        "reconciler.cli.commands.git_credential"
    ]


@pytest.mark.slow
async def test_read_only_commands_import_no_slow_libraries(
    mill: CliRunner, cluster: ApiTestCluster
) -> None:
    """Every import delays the user: imports once cost `mill status` half a second."""
    mill.monkeypatch.delenv("MILL_COVERAGE", raising=False)  # coverage.py has imports of its own
    await complete_deploy(cluster)
    code = (
        "import sys, json\n"
        "from reconciler.cli.main import run_command_line\n"
        "for command in sys.argv[1:]:\n"
        "    assert run_command_line(command.split()) == 0\n"
        "    print(json.dumps(sorted(sys.modules)), file=sys.stderr)"
    )
    commands = (
        "status",
        "ps",
        "services web",
        "deploys",
        "nodes",
        "git list",
        "secret list",
        "token list",
        "status --json",
    )
    child = await asyncio.create_subprocess_exec(
        sys.executable,
        "-c",
        code,
        *commands,
        stdout=PIPE,
        stderr=PIPE,
        env={**os.environ, "MILL_ADDRESS": mill.address, "MILL_TOKEN": TOKENS["admin"]},
    )
    _, output = await child.communicate()
    assert child.returncode == 0, output
    for command, line in zip(commands, output.splitlines(), strict=True):
        loaded = set(json.loads(line))  # includes the imports of earlier commands
        assert not loaded & {*SLOW_IMPORTS, "ssl", "logging", "structlog"}, command
        assert len(loaded) < MAX_LOADED_MODULES, command


@pytest.mark.slow
def test_importing_the_api_client_does_not_import_rich() -> None:
    code = (
        "import sys, reconciler.api.client\n"
        "sys.exit('httpx' not in sys.modules or 'rich' in sys.modules)"
    )
    subprocess.run([sys.executable, "-c", code], check=True)


async def test_ctrl_c_during_startup_imports_exits_silently() -> None:
    """SIGINT is sent in the middle of each of several imports."""
    code = (
        "import sys, os, signal\n"
        "class Finder:\n"
        "    def find_spec(self, name, path=None, target=None):\n"
        "        if name == sys.argv[1]: os.kill(os.getpid(), signal.SIGINT)\n"
        "sys.meta_path.insert(0, Finder())\n"
        "from reconciler.cli.program import main\n"
        "main()"
    )
    for module in ("reconciler.cli.main", "click", "reconciler.cli.options"):
        result = subprocess.run(
            [sys.executable, "-c", code, module], capture_output=True, check=False
        )
        assert (result.returncode, result.stdout, result.stderr) == (130, b"", b"")


def test_help_starts_with_common_commands_and_names_the_others(offline: CliRunner) -> None:
    commands = offline("--help").out.partition("Options:")[0]
    described = [name for name, entry in COMMANDS.items() if entry[2] in commands]
    assert "git" in described
    assert len(described) == 15
    assert set(COMMANDS) <= set(commands.replace(",", "").split())


def test_help_lists_every_command(offline: CliRunner) -> None:
    result = offline("help", "--all")
    assert result.code == 0
    listed = {line.split()[0] for line in result.lines if line.startswith("  ") and line.split()}
    assert set(COMMANDS) <= listed


@pytest.mark.parametrize("name", sorted(COMMANDS))
def test_every_command_has_a_help_page(offline: CliRunner, name: str) -> None:
    module, attribute, _ = COMMANDS[name]
    assert (
        getattr(importlib.import_module(f"reconciler.cli.commands.{module}"), attribute).name
        == name
    )
    result = offline(name, "--help")
    assert (result.code, result.err) == (0, "")
    assert result.out.startswith(f"Usage: mill {name}")


@pytest.mark.parametrize(
    "arguments",
    [
        ("deploi",),
        ("deploy", "--nosuch"),
        ("logs",),
        ("scale", "web"),
        ("deploy", "-f", "nosuch"),
        ("deploy", "--var", "x"),
        ("secret", "set", "a/b", "v"),
        ("dev", "--nodes", "0"),
        ("logs", "web", "-f", "--previous"),
    ],
)
def test_usage_error_exits_2_with_one_error_and_one_hint(
    offline: CliRunner, arguments: tuple[str, ...]
) -> None:
    offline.write("mill.mill", 'service "web" { image = "x" }\n')
    result = offline(*arguments)
    assert (result.code, result.out) == (2, "")
    assert [line.split(":")[0] for line in result.err.splitlines()] == ["error", "hint"]


def test_misspelled_command_gets_a_suggestion(offline: CliRunner) -> None:
    assert "Did you mean 'mill deploy'?" in offline("deploi").err


@pytest.mark.parametrize(
    ("foreign_name", "suggestion"),
    [
        ("rm", "mill delete SERVICE"),
        ("stop", "mill scale SERVICE=0"),
        ("up", "mill deploy"),
        ("diff", "mill plan"),
        ("history", "mill deploys"),
        ("describe", "mill services NAME"),
        ("sync", "mill git sync NAME"),
        ("inspect", "mill services NAME"),
        ("dashboard", "mill open"),
    ],
)
def test_command_name_from_another_tool_suggests_the_mill_command(
    offline: CliRunner, foreign_name: str, suggestion: str
) -> None:
    result = offline(foreign_name, "web")
    assert (result.code, suggestion in result.err) == (2, True)


def test_call_without_a_command_shows_help(offline: CliRunner) -> None:
    result = offline()
    assert result.code == 2
    assert "Usage: mill" in result.out + result.err

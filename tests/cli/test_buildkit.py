"""A node without BuildKit: the deploy error, and `mill buildkit install`."""

from __future__ import annotations

import asyncio
import os
import sys
import tomllib
from pathlib import Path

import pytest

from reconciler.buildkitd import compiler
from reconciler.cli.main import run_command_line
from reconciler.dev.background_buildkit import install_buildkit_in_background
from reconciler.executor.builds.sandbox import (
    awaits_buildkitd,
    check_build_prerequisites,
    find_buildkitd,
)
from reconciler.executor.leader.builds import merge_node_build_errors
from reconciler.node.host_warnings import find_missing_optional_features
from tests.support.wait import wait_until


@pytest.fixture
def pip_installation(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make this a user's new virtual environment, on a machine without Go and BuildKit."""
    (tmp_path / "bin").mkdir()
    monkeypatch.setattr(sys, "prefix", str(tmp_path))
    monkeypatch.setattr("os.geteuid", lambda: 1000)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setenv("PATH", str(tmp_path / "bin"))


@pytest.mark.usefixtures("pip_installation")
def test_command_that_doctor_names_installs_the_cached_program() -> None:
    advisory = find_missing_optional_features()[0]
    assert "BuildKit is not installed" in advisory.what
    cached = compiler.compiled_program_cache_path(compiler.HOST_ARCHITECTURE)
    cached.parent.mkdir(parents=True)
    cached.touch(mode=0o755)
    assert [run_command_line(advisory.line.split()[1:]) for _ in range(2)] == [0, 0]
    assert Path(find_buildkitd() or "").resolve() == cached
    assert advisory not in find_missing_optional_features()


@pytest.mark.usefixtures("pip_installation")
def test_install_without_go_names_the_package(capsys: pytest.CaptureFixture[str]) -> None:
    assert run_command_line(["buildkit", "install"]) == 1
    assert "apt-get install golang-go" in capsys.readouterr().err


@pytest.mark.usefixtures("pip_installation")
def test_build_error_shared_by_several_nodes_is_reported_once() -> None:
    errors = [f"node-{number} cannot build: {check_build_prerequisites()}" for number in (2, 1, 3)]
    assert merge_node_build_errors([*errors, "node-4 stops"]) == (
        "node-1, node-2, node-3 cannot build: BuildKit is not installed; on each node that should "
        "build, run: mill buildkit install; node-4 stops"
    )


@pytest.mark.usefixtures("pip_installation")
@pytest.mark.parametrize("fails", [False, True])
def test_compiling_shows_one_line_and_only_the_compilers_errors(
    tmp_path: Path, capfd: pytest.CaptureFixture[str], fails: bool
) -> None:
    (tmp_path / "bin/nice").symlink_to("/usr/bin/nice")
    (tmp_path / "bin/go").write_text(
        "#!/bin/bash\n[ $1 = build ] || exit 0\n"
        "printf 'go: downloading a.test/m v%s\\na.test/m/cmd\\n' {1..200} >&2\n"
        + ("echo 'write a: no space left' >&2; exit 1" if fails else ">$4")
    )
    (tmp_path / "bin/go").chmod(0o755)
    assert run_command_line(["buildkit", "install"]) == fails
    progress, *others = capfd.readouterr().err.splitlines()
    assert progress.endswith("once) ........")
    assert others[:1] == (["write a: no space left"] if fails else [])


@pytest.mark.usefixtures("pip_installation")
@pytest.mark.parametrize("end", ["success", "failure", "interruption"])
async def test_dev_cluster_runs_while_buildkit_is_installed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, end: str
) -> None:
    # The real command would change this checkout's environment, and the machine's cache.
    os.mkfifo(tmp_path / "result")
    installer = tmp_path / "python"
    installer.write_text(f"#!/bin/sh\nread code < {tmp_path}/result; echo no Go >&2; exit $code")
    installer.chmod(0o755)
    monkeypatch.setattr(sys, "executable", str(installer))
    lines: list[str] = []
    async with install_buildkit_in_background(lines.append):
        await wait_until(awaits_buildkitd)
        assert not [item for item in find_missing_optional_features() if "BuildKit" in item.what]
        if end != "interruption":
            await asyncio.to_thread((tmp_path / "result").write_text, f"{int(end == 'failure')}\n")
            await wait_until(lambda: len(lines) > 1)
    assert not awaits_buildkitd()
    expected = {"success": ["BuildKit is ready"], "failure": ["no Go"], "interruption": []}
    assert lines[1:2] == expected[end]


def test_wheel_includes_the_go_module() -> None:
    project = tomllib.loads((compiler.PACKAGE_DIR.parents[1] / "pyproject.toml").read_text())
    assert set(project["tool"]["setuptools"]["package-data"]["reconciler.buildkitd"]) == {
        file.name
        for file in compiler.PACKAGE_DIR.iterdir()
        if file.is_file() and file.suffix != ".py"
    }

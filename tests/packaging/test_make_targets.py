"""What the make targets install, as the real apt plans it for an invented machine."""

from __future__ import annotations

import fcntl
import os
import re
import shutil
import subprocess
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.runner.parallel import ROOT

pytestmark = [pytest.mark.programs("apt-get", "make"), pytest.mark.slow]

DOCKER = (
    "containerd.io\nProvides: containerd, runc (= 1)\nConflicts: containerd, runc",
    "docker-ce\nDepends: containerd.io",
)
APT_GET = """#!/bin/sh
case "$*" in check*|update*|*--simulate*) exec /usr/bin/apt-get "$@";; esac
/usr/bin/apt-get --simulate "$@" >plan
exit 1
"""
"""Records an installation instead of doing it, and ends the target."""


def format_packages(packages: tuple[str, ...], fields: str) -> str:
    common = "Version: 1\nArchitecture: all\nMaintainer: none\nDescription: none"
    return "".join(f"Package: {package}\n{common}\n{fields}\n\n" for package in packages)


@dataclass
class MakeResult:
    output: str
    installed: set[str]


def run_make(
    directory: Path,
    target: str,
    *present: str,
    uid: int = 0,
    prefix: tuple[str, ...] = (),
    on_line: Callable[[str], object] = len,
) -> MakeResult:
    """Run a target on a machine that has the packages `present`, until apt would change it."""
    shutil.copy(ROOT / "Makefile", directory)
    shutil.copytree(ROOT / "scripts", directory / "scripts")
    names = set(re.findall(r"[a-z][a-z0-9-]+", (ROOT / "Makefile").read_text()))
    files = {
        "Packages": format_packages(tuple(names), "Filename: none\nSize: 1"),
        "status": format_packages(present, "Status: install ok installed"),
        "sources.list": f"deb [trusted=yes] file:{directory} ./",
        "apt.conf": "".join(f'Dir::{name} "{directory}";' for name in ("Etc", "State", "Cache"))
        + f'Dir::State::status "{directory}/status";',
        "apt-get": APT_GET,
        "id": f"#!/bin/sh\necho {uid}",
        "plan": "",
    }
    for name, text in files.items():
        (directory / name).write_text(text)
        (directory / name).chmod(0o755)
    env = {
        "PATH": f"{directory}:{os.environ['PATH']}",
        "APT_CONFIG": f"{directory}/apt.conf",
        "DPKG_ADMINDIR": str(directory),
    }
    argv = [*prefix, "make", target]
    output = ""
    with subprocess.Popen(
        argv, cwd=directory, env=env, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    ) as make:
        for line in make.stdout:
            output += line
            on_line(line)
    plan = (directory / "plan").read_text()
    assert make.returncode
    assert "Remv" not in plan
    assert not (directory / ".venv").exists()
    return MakeResult(output, set(re.findall(r"(?m)^Inst (\S+)", plan)))


def test_install_accepts_dockers_packages_and_adds_no_server(tmp_path: Path) -> None:
    result = run_make(tmp_path, "install", *DOCKER)
    assert "restic" in result.installed, result.output
    assert not result.installed & {"containerd", "runc", "openssh-server", "docker-registry"}
    assert result.installed <= set(result.output.splitlines()[0].split())


@pytest.mark.parametrize("lock_file", ["lock-frontend", "lists/lock"])
def test_install_waits_for_another_apt_and_says_so(tmp_path: Path, lock_file: str) -> None:
    (tmp_path / "lists").mkdir()
    with (tmp_path / lock_file).open("w") as lock:
        fcntl.lockf(lock, fcntl.LOCK_EX)
        result = run_make(
            tmp_path, "install", on_line=lambda line: "waiting" in line and lock.close()
        )
    assert result.output.count("waiting for another apt") == 1, result.output
    assert "restic" in result.installed, result.output


def test_install_stops_and_names_packages_that_apt_would_remove(tmp_path: Path) -> None:
    result = run_make(tmp_path, "install", "mine\nConflicts: restic", "addon\nDepends: mine")
    assert "apt would remove addon mine" in result.output
    assert not result.installed


@pytest.mark.containers
def test_demo_starts_without_go_and_test_servers(tmp_path: Path) -> None:
    result = run_make(tmp_path, "demo")
    assert "containerd" in result.installed, result.output
    assert not result.installed & {"golang-go", "openssh-server", "pebble", "chromium"}


def test_demo_without_root_says_what_works(tmp_path: Path) -> None:
    result = run_make(tmp_path, "demo", uid=1000)
    assert "sudo make demo" in result.output
    assert "make unit" in result.output


@pytest.mark.containers
@pytest.mark.parametrize("capability", ["sys_admin", "net_admin"])
def test_demo_without_a_capability_fails_once_before_installing(
    tmp_path: Path, capability: str
) -> None:
    drop = ("setpriv", f"--bounding-set=-{capability}", f"--inh-caps=-{capability}")
    result = run_make(tmp_path, "demo", prefix=drop)
    assert f"CAP_{capability.upper()}" in result.output
    assert result.output.count("error:") == 1
    assert not result.installed

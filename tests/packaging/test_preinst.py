"""The package refuses to replace a running version that cannot share a cluster with the new one."""

from __future__ import annotations

import fcntl
import os
import re
import subprocess
from pathlib import Path

import pytest

from reconciler.fsm.node_versions import OLDEST_PEER_VERSION

SCRIPT = (Path(__file__).parents[2] / "debian/preinst").read_text()
FOUNDER = {"node.json": '{"name":"node-1","members":[]}'}
JOINED = {"node.json": '{"name":"node-2","members":[{"name":"node-1"}]}'}
WITH_PEER = FOUNDER | {"nodes.json": '[{"name":"node-2","api":"a:1","log":"a:2"}]'}


def run_preinst(
    root: Path, arguments: str, files: dict[str, str], *, is_running: bool = True
) -> subprocess.CompletedProcess[str]:
    """Run the script below `root`, on a machine where a checkout of 0.1.0 provides `mill`."""
    data = root / "mill"
    data.mkdir()
    for name, text in files.items():
        (data / name).write_text(text)
    program = root / "bin/mill"
    program.parent.mkdir()
    program.write_text("#!/bin/sh\necho mill 0.1.0\n")
    program.chmod(0o755)
    script = re.sub("/var/lib/|/usr/lib/|/run/", f"{root}/", SCRIPT)
    with (data / "lock").open("w") as lock:
        if is_running:
            fcntl.flock(lock, fcntl.LOCK_EX)
        return subprocess.run(
            ["sh", "-c", script, "preinst", *arguments.split()],
            env={"PATH": f"{program.parent}:{os.environ['PATH']}"},
            capture_output=True,
            text=True,
            check=False,
        )


@pytest.mark.parametrize(
    ("arguments", "files", "version"),
    [
        ("upgrade 0.17.0 0.22.0", WITH_PEER, "0.17.0"),
        ("upgrade 0.9.0 0.22.0", WITH_PEER, "0.9.0"),
        ("upgrade 0.17.0 0.22.0", JOINED, "0.17.0"),
        ("install", WITH_PEER, "0.1.0"),
    ],
)
def test_running_old_node_with_peers_is_refused_with_the_steps(
    tmp_path: Path, arguments: str, files: dict[str, str], version: str
) -> None:
    result = run_preinst(tmp_path, arguments, files)
    assert result.returncode == 1
    assert f"runs mill {version}: versions before {OLDEST_PEER_VERSION}" in result.stderr
    assert result.stderr.index("systemctl stop mill") < result.stderr.index("systemctl start mill")


@pytest.mark.parametrize(
    ("arguments", "files", "is_running"),
    [
        (f"upgrade {OLDEST_PEER_VERSION} 0.22.0", WITH_PEER, True),
        (f"upgrade {OLDEST_PEER_VERSION}~ubuntu24.04 0.22.0", WITH_PEER, True),
        ("upgrade 0.17.0 0.22.0", WITH_PEER, False),
        ("upgrade 0.17.0 0.22.0", FOUNDER, True),
        ("upgrade 0.17.0 0.22.0", JOINED | {"nodes.json": "[]"}, True),
        ("install", {}, False),
    ],
    ids=["floor", "floor with suffix", "stopped", "single node", "last node", "no node"],
)
def test_any_other_installation_goes_ahead(
    tmp_path: Path, arguments: str, files: dict[str, str], is_running: bool
) -> None:
    result = run_preinst(tmp_path, arguments, files, is_running=is_running)
    assert (result.returncode, result.stderr) == (0, "")

"""Other versions of mill for upgrade tests, each as a directory to put on PYTHONPATH.

They share this environment's packages, because only mill's own code is under test.
"""

from __future__ import annotations

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from reconciler.versioned_structs import OLDEST_PEER_FORMAT

ROOT = Path(__file__).resolve().parents[2]
FIRST_RELEASE_COMMIT = "4bf61da"
"""The first version that users ran. Its clusters upgrade by stopping all agents."""
OLDEST_PEER_COMMIT = "5b6f5b80"
"""The release with `OLDEST_PEER_FORMAT`. Upgrading from it must work without downtime."""
LAST_RELEASE_COMMIT = "ccaa61c5"
"""The only release to which a cluster can go back. Change it whenever a release is recorded."""
WAY_BACK_FORMAT = OLDEST_PEER_FORMAT
"""The highest format that ordinary work may need, because it goes on during a rolling upgrade."""
_SYSTEM_CALLS = """
import os, signal
from reconciler import linux_syscalls
os.pidfd_open = lambda pid, _flags=0: linux_syscalls.pidfd_open(pid)
os.memfd_create, os.MFD_CLOEXEC = lambda name, _flags: linux_syscalls.memfd_create(name), 1
signal.pidfd_send_signal = linux_syscalls.pidfd_send_signal
"""
"""The first release uses these calls, which some builds of Python lack."""


def extract_first_release(directory: Path) -> Path:
    """Extract the first release from git history. Skips the test if the commit is missing."""
    tree = extract_release(directory, FIRST_RELEASE_COMMIT)
    shutil.copy(ROOT / "reconciler/util/linux_syscalls.py", tree / "reconciler")
    (tree / "reconciler/__init__.py").write_text(_SYSTEM_CALLS)
    # asyncio would check a socket's path that 0.1.0 has broken.
    server = tree / "reconciler/edge/dnsserver.py"
    call = "start_unix_server(self._feed, sock=control"
    server.write_text(server.read_text().replace(call, f"{call}, cleanup_socket=False"))
    return tree


def extract_release(directory: Path, commit: str) -> Path:
    """Extract a commit or tag from git history. Skips the test if it is missing."""
    lookup = subprocess.run(
        ["git", "-C", str(ROOT), "cat-file", "-e", f"{commit}^{{commit}}"],
        capture_output=True,
        check=False,
    )
    if lookup.returncode:
        pytest.skip(f"{commit} is not in this clone's history: git fetch --unshallow")
    links_to_manual = (":!reconciler/cli/docs", ":!reconciler/cli/site_keywords.yml")
    archive = subprocess.run(
        ["git", "-C", str(ROOT), "archive", commit, "reconciler", *links_to_manual],
        capture_output=True,
        check=True,
    )
    tree = directory / commit
    tree.mkdir(parents=True, exist_ok=True)
    subprocess.run(["tar", "-x", "-C", str(tree)], input=archive.stdout, check=True)
    return tree


def create_next_version(directory: Path) -> Path:
    """Create a fake next version, which differs by a comment and one Envoy setting."""
    tree = directory / "following"
    shutil.copytree(ROOT / "reconciler", tree / "reconciler")  # including its bytecode
    with (tree / "reconciler" / "__init__.py").open("a") as file:
        file.write("# one line more\n")
    envoy = tree / "reconciler" / "edge" / "envoy" / "process.py"
    text = envoy.read_text()
    assert "MAX_CONNECTIONS = 50_000" in text
    envoy.write_text(text.replace("MAX_CONNECTIONS = 50_000", "MAX_CONNECTIONS = 60_000"))
    return tree


def env_for_version(tree: Path) -> dict[str, str]:
    """Return the environment in which Python runs the version in `tree`."""
    return {**os.environ, "PYTHONPATH": str(tree)}

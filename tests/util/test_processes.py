"""Finding the processes of a container."""

from __future__ import annotations

import os
import subprocess

import pytest

from reconciler.util.processes import CGROUP_ROOT, pids_in_cgroup


@pytest.mark.containers
def test_processes_in_child_cgroups_belong_to_the_container():
    name = f"mill-test-nested-{os.getpid()}"
    is_v2 = (CGROUP_ROOT / "cgroup.controllers").exists()
    child = (CGROUP_ROOT if is_v2 else CGROUP_ROOT / "memory") / name / "init.scope"
    child.mkdir(parents=True)
    try:
        with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
            (child / "cgroup.procs").write_text(str(process.pid))
            assert pids_in_cgroup(f"/{name}") == [process.pid]
    finally:
        child.rmdir()
        child.parent.rmdir()
    assert pids_in_cgroup(f"/{name}") == []

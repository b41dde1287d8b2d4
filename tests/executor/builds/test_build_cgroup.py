"""The limits of builds, on the kernel's real cgroup file system."""

from __future__ import annotations

import uuid

import pytest

from reconciler.executor.builds.sandbox import _write_limits
from reconciler.util.processes import CGROUP_ROOT


@pytest.mark.containers
def test_limit_that_the_kernel_lacks_is_skipped() -> None:
    parent = CGROUP_ROOT / "pids" if (CGROUP_ROOT / "pids").is_dir() else CGROUP_ROOT
    directory = parent / f"mill-test-{uuid.uuid4().hex}"
    directory.mkdir()
    try:
        _write_limits(directory, {"memory.unknown.max": 0, "pids.max": 7})
        assert (directory / "pids.max").read_text() == "7\n"
    finally:
        directory.rmdir()

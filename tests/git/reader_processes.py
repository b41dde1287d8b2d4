"""Find the processes that read git repositories."""

from __future__ import annotations

import contextlib
import os
from pathlib import Path


def _read_proc_file(path: str) -> bytes:
    """Read a /proc file, or return b"" if its thread or process has just exited."""
    with contextlib.suppress(OSError):
        return Path(path).read_bytes()
    return b""


def child_pids(process: int | str, cmdline_part: bytes = b"\0") -> set[int]:
    """Return the pids of a process's live children whose command line contains `cmdline_part`."""
    with contextlib.suppress(OSError):
        return {
            int(pid)
            for task in os.listdir(f"/proc/{process}/task")
            for pid in _read_proc_file(f"/proc/{process}/task/{task}/children").split()
            if cmdline_part in _read_proc_file(f"/proc/{int(pid)}/cmdline")
        }
    return set()

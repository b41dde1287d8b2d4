"""Start child processes that the kernel kills first when the machine runs out of memory.

A child would otherwise inherit the agent's protection, and the kernel would kill services to let it
grow. A child is disposable if its work can be repeated and no service depends on it.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from pathlib import Path
from typing import Any

DISPOSABLE_OOM_SCORE = 1000


def mark_disposable(pid: int) -> None:
    """Give a process, and the children that it starts from now on, the highest OOM score."""
    with suppress(OSError):  # it has already exited
        Path(f"/proc/{pid}/oom_score_adj").write_text(str(DISPOSABLE_OOM_SCORE))


async def start_disposable_process(*argv: str, **options: Any) -> asyncio.subprocess.Process:
    """Call `asyncio.create_subprocess_exec`, and mark the child as disposable."""
    process = await asyncio.create_subprocess_exec(*argv, **options)
    mark_disposable(process.pid)
    return process

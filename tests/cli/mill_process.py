from __future__ import annotations

import asyncio
import contextlib
import os
import sys
from asyncio.subprocess import PIPE
from collections.abc import AsyncIterator

from reconciler.fsm.state_records import DeployFailure
from tests.api.cluster import TOKENS
from tests.cli.conftest import CliRunner

MILL_COMMAND = (sys.executable, "-m", "reconciler.cli.main")
DEPLOY_FAILURE = DeployFailure(
    reason="web-x exited with code 3",
    service="web",
    alloc="web-x",
    node="node-1",
    logs=("\x1b[31mred\x1b[0m", "\tindented"),
)


@contextlib.asynccontextmanager
async def spawn_mill(
    mill: CliRunner, *arguments: str, **streams: int
) -> AsyncIterator[asyncio.subprocess.Process]:
    """Run mill in a subprocess, and kill it on exit if it is still running."""
    child = await asyncio.create_subprocess_exec(
        *MILL_COMMAND,
        "--address",
        mill.address,
        "--token",
        TOKENS["admin"],
        *arguments,
        cwd=mill.work_dir,
        **{"stdout": PIPE, "stderr": PIPE, **streams},
        env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path), "TERM": "xterm"},
    )
    try:
        yield child
    finally:
        if child.returncode is None:
            child.kill()
        await child.wait()

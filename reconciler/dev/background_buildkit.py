"""Install BuildKit beside a running development cluster, so that only a build waits for it."""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import sys
from collections.abc import AsyncGenerator, Callable

from reconciler import build_python_environment
from reconciler.buildkitd.compiler import announce_installation
from reconciler.executor.builds.sandbox import INSTALL_BUILDKIT_COMMAND, find_buildkitd


@contextlib.asynccontextmanager
async def install_buildkit_in_background(echo: Callable[[str], None]) -> AsyncGenerator[None]:
    """Run `mill buildkit install` if BuildKit is missing. The end of the block interrupts it."""
    if find_buildkitd():
        yield
        return
    echo("compiling BuildKit in the background (some minutes, once); a build waits for it")
    task = asyncio.create_task(_install(echo))
    try:
        yield
    finally:
        task.cancel()
        await asyncio.wait({task})


async def _install(echo: Callable[[str], None]) -> None:
    # A build may arrive before the child has made its own announcement.
    with announce_installation():
        child = await asyncio.create_subprocess_exec(
            *(sys.executable, "-m", "reconciler.cli.main", "buildkit", "install"),
            env=build_python_environment(),
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.DEVNULL,
            stderr=asyncio.subprocess.PIPE,
            start_new_session=True,
        )
        try:
            _, errors = await child.communicate()
        except asyncio.CancelledError:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(child.pid, signal.SIGINT)  # so that it deletes the compiler's files
            await child.communicate()
            raise
    if child.returncode:
        echo(errors.decode(errors="replace").strip())
        echo(f"this cluster cannot build images until you run: {INSTALL_BUILDKIT_COMMAND}")
    else:
        echo("BuildKit is ready")

"""Start a companion (the DNS server or log writer process) from the agent, and detect whether a
running one is outdated.

This is separate from `process_directory.py`, which companions import: the log writer does not need
asyncio, which would take a third of its start-up time.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import sys
from collections.abc import AsyncIterator
from functools import cache
from importlib.util import find_spec
from pathlib import Path

import msgspec

import reconciler
from reconciler.companion.process_directory import READY_BYTE, VERSION, CompanionProcessDirectory

START_TIMEOUT_S = 20.0  # a cold interpreter on a busy machine

_PACKAGE_DIR = Path(reconciler.__file__).parent


class CompanionProcessStartError(Exception):
    """A companion (the DNS server or log writer process) exited before it started serving. The
    message is its standard error.
    """


class SpawnedCompanionProcess(msgspec.Struct):
    """A newly spawned companion (the DNS server or log writer process) that is waiting for its
    configuration on standard input.
    """

    process: asyncio.subprocess.Process
    started: bool = False

    async def start(self, config: bytes) -> None:
        """Send the configuration and wait until the companion is serving.

        Raises CompanionProcessStartError if it fails, or TimeoutError.
        """
        assert self.process.stdin is not None
        assert self.process.stderr is not None
        self.started = True
        self.process.stdin.write(config)
        self.process.stdin.close()
        async with asyncio.timeout(START_TIMEOUT_S):
            stderr = await self.process.stderr.read()
            await self.process.wait()
        if self.process.returncode:
            raise CompanionProcessStartError(
                stderr.decode(errors="replace").strip() or "no reason given"
            )

    async def close(self) -> None:
        """Kill the spawned process if it has not exited or moved to the background yet.

        If it already has its configuration, let it finish starting first. That holds even if the
        caller was cancelled: the process may already have told its predecessor to exit.
        """
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(START_TIMEOUT_S if self.started else 0):
                await self.process.wait()
        if self.process.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                self.process.kill()
            await self.process.wait()


@contextlib.asynccontextmanager
async def spawn_companion_process(
    directory: CompanionProcessDirectory, label: str = ""
) -> AsyncIterator[SpawnedCompanionProcess]:
    """Spawn a companion (the DNS server or log writer process), and yield it once its modules are
    loaded and it awaits its configuration.

    Loading first makes `start` quick. `label` is shown by `ps`. A companion that was not started is
    killed when the block exits. Raises TimeoutError if loading takes too long.
    """
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        "-m",
        "reconciler.companion",
        directory.module,
        *([label] if label else []),
        env={**reconciler.build_python_environment(), VERSION: companion_process_code_digest()},
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )
    companion = SpawnedCompanionProcess(process)
    try:
        assert process.stdout is not None
        async with asyncio.timeout(START_TIMEOUT_S):
            await process.stdout.read(len(READY_BYTE))  # empty if it exited; `start` reports why
        yield companion
    finally:
        await companion.close()


async def is_companion_process_outdated(directory: CompanionProcessDirectory) -> bool:
    """Return True if the running companion was started by a different version of mill."""
    running = await asyncio.to_thread(directory.find_running_process)
    return running is not None and running.version != companion_process_code_digest()


@cache
def companion_process_code_digest() -> str:
    """Return a digest of mill's code, the interpreter and libraries, used to detect an outdated DNS
    server or log writer process.

    dnspython's version file is read from disk, so that the agent imports neither dnspython nor
    `importlib.metadata`.
    """
    digest = hashlib.blake2b(sys.version.encode(), digest_size=8)
    for path in sorted(_PACKAGE_DIR.rglob("*.py")):
        digest.update(path.read_bytes())
    dnspython = find_spec("dns")
    assert dnspython is not None
    assert dnspython.origin is not None
    digest.update(Path(dnspython.origin).with_name("version.py").read_bytes())
    digest.update(msgspec.__version__.encode())
    return digest.hexdigest()

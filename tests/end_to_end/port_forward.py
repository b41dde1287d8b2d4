"""Helpers that run `mill forward`, for tests and benchmarks."""

from __future__ import annotations

import asyncio
import contextlib
import os
import sys
from collections.abc import AsyncIterator

from tests.images.build import LayerFile, build_image, build_layer, push_image
from tests.images.busybox import find_busybox


def push_busybox(registry: str) -> None:
    program = find_busybox().read_bytes()
    files = [
        LayerFile("bin", is_directory=True, mode=0o755),
        LayerFile("bin/sh", program, mode=0o755),
        LayerFile("bin/busybox", program, mode=0o755),
    ]
    push_image(f"http://{registry}", "busybox", "v1", build_image([build_layer(files)], {}))


@contextlib.asynccontextmanager
async def run_forward(
    address: str, token: str, *args: str
) -> AsyncIterator[tuple[asyncio.subprocess.Process, int]]:
    """Run `mill forward`; yield the process and its local port."""
    process = await asyncio.create_subprocess_exec(
        sys.executable,
        "-m",
        "reconciler.cli.main",
        "forward",
        *args,
        env=os.environ | {"MILL_ADDRESS": address, "MILL_TOKEN": token},
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )
    try:
        assert process.stdout is not None
        assert process.stderr is not None
        line = await process.stdout.readline()
        assert line.startswith(b"127.0.0.1:"), await process.stderr.read()
        yield process, int(line.split()[0].partition(b":")[2])
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await process.wait()

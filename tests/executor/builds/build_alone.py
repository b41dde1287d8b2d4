"""Run a build sandbox until killed: `python -m tests.executor.builds.build_alone DIR TAG`."""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path

from reconciler.executor.builds.sandbox import BuildSandbox
from reconciler.net.netns import NodeNetworkLayout


async def main(directory: Path, tag: str) -> None:
    async with BuildSandbox(
        NodeNetworkLayout(tag, "node-1", 1), directory, f"/mill-{tag}", 64 << 20
    ).acquire_for_build(()):
        print("serves", flush=True)
        await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(main(Path(sys.argv[1]), sys.argv[2]))

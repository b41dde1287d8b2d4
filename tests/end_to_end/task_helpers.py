from __future__ import annotations

import asyncio
import os

from tests.end_to_end.conftest import EndToEndCluster
from tests.support.cli_fork_server import forked_mill_argv


async def run_mill(cluster: EndToEndCluster, *arguments: str) -> tuple[int | None, str, str]:
    """Run the CLI and return its exit code, stdout and stderr."""
    process = await asyncio.create_subprocess_exec(
        *forked_mill_argv(),
        *arguments,
        env=os.environ
        | {"MILL_ADDRESS": cluster.dev.api_url("node-2"), "MILL_TOKEN": cluster.bootstrap.token},
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.PIPE,
    )
    out, errors = await process.communicate()
    return process.returncode, out.decode(), errors.decode()

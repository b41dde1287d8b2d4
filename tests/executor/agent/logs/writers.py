import asyncio
import subprocess
import sys

from reconciler.executor.agent.logfile import LogLine, parse_log_lines
from reconciler.executor.agent.logs import LogStore

TIMEOUT_S = 60.0
ALLOC = "web-aaaaaa"
# Writes numbered lines, some in two parts, until it gets input. Then prints their count.
CONTINUOUS_WRITER_SCRIPT = """
import os, select, sys
fifo, said = os.open(sys.argv[1], os.O_WRONLY), 0
while not select.select([0], [], [], 0.0005)[0]:
    head, tail = b"line %d" % said, b" is whole\\n"
    pieces = [head, tail] if said % 7 == 0 and sys.argv[2] == "torn" else [head + tail]
    for piece in pieces:
        os.write(fifo, piece)
    said += 1
print(said)
"""
# An agent that attaches, prints the FIFO paths, and waits until it is killed.
AGENT_SCRIPT = """
import asyncio, sys
from pathlib import Path
from reconciler.executor.agent.logs import LogStore
async def main():
    logs = LogStore(Path(sys.argv[1]))
    if hasattr(logs, "attach"):  # releases before 0.7.0
        logs.ensure_log_writer_running = logs.ensure_running
        logs.start_capturing_output = logs.attach
    await logs.ensure_log_writer_running()
    print(*await logs.start_capturing_output(sys.argv[2]), flush=True)
    await asyncio.Event().wait()
asyncio.run(main())
"""


async def read_lines(logs: LogStore, after: str = "", *, follow: bool = True) -> list[LogLine]:
    return [
        line
        async for block in logs.read(ALLOC, after, follow=follow)
        for line in parse_log_lines(block)
    ]


async def read_texts(logs: LogStore, after: str = "", *, follow: bool = True) -> list[str]:
    return [line.line for line in await read_lines(logs, after, follow=follow)]


def write_fifo(path: str, data: bytes) -> None:
    with open(path, "wb", buffering=0) as fifo:
        fifo.write(data)


async def start_continuous_writer(path: str, lines: str) -> asyncio.subprocess.Process:
    return await asyncio.create_subprocess_exec(
        sys.executable,
        "-IS",
        "-c",
        CONTINUOUS_WRITER_SCRIPT,
        path,
        lines,
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
    )


async def stop_continuous_writer(writer_process: asyncio.subprocess.Process) -> int:
    """Stop the writer and return how many lines it wrote."""
    return int((await writer_process.communicate(b"enough\n"))[0])


async def wait_until_logged(
    logs: LogStore, alloc: str, last: str, max_lines: int = 1000
) -> list[LogLine]:
    async with asyncio.timeout(TIMEOUT_S):
        while [line.line for line in await logs.tail(alloc, 1)] != [last]:
            await asyncio.sleep(0.005)
    return await logs.tail(alloc, max_lines)

"""A node's process, and its end."""

from __future__ import annotations

import subprocess
import sys

import pytest

PROGRAM = """
import asyncio, sys, structlog
from reconciler.node.process import log_to

async def swallowing():
    while True:
        try:
            bytearray(1 << 60)
        except Exception:
            structlog.get_logger().warning("stumbled")
        await asyncio.sleep(0)

async def in_a_callback():
    asyncio.get_running_loop().call_soon(bytearray, 1 << 60)
    await asyncio.Event().wait()

log_to(sys.stderr)
asyncio.run({}())
"""


@pytest.mark.parametrize("where", ["swallowing", "in_a_callback"])
def test_a_node_without_memory_ends_wherever_that_was_noticed(where: str) -> None:
    done = subprocess.run([sys.executable, "-c", PROGRAM.format(where)], capture_output=True,
                          text=True, check=False, timeout=60)
    assert (done.returncode, done.stderr.split()[:2]) == (
        1, ["level=error", "event=out_of_memory"]), done.stderr


TWO_AT_ONCE = """
from __future__ import annotations
import threading, msgspec

def read():
    said = {{"inner": {{"number": 1}}, "after": "it"}}
    found.append({})

def meanwhile():
    if other.ident is None:
        other.start()
        other.join(10)  # it may wait for this one
    return int

class Inner(msgspec.Struct):
    number: meanwhile()  # evaluated while the first reader has half of Outer worked out

class Outer(msgspec.Struct):
    inner: Inner
    after: str

found, other = [], threading.Thread(target=read)
read()
other.join()
assert found == [Outer(Inner(1), "it")] * 2
"""


@pytest.mark.parametrize("reading", [
    "msgspec.json.decode(msgspec.json.encode(said), type=Outer)",
    "msgspec.msgpack.decode(msgspec.msgpack.encode(said), type=Outer)",
    "msgspec.convert(said, Outer)",
], ids=["json", "msgpack", "convert"])
def test_two_threads_may_be_the_first_to_read_a_kind_of_value(reading: str) -> None:
    """With msgspec before 0.23 the process ends by SIGSEGV."""
    done = subprocess.run([sys.executable, "-c", TWO_AT_ONCE.format(reading)], capture_output=True,
                          text=True, check=False, timeout=60)
    assert done.returncode == 0, done.stderr

"""Tests for parsing manifests in a child process: resource limits, crashes and caching."""

from __future__ import annotations

import asyncio
import os
import re
import signal
from pathlib import Path

import pytest

from reconciler.errors import Unavailable
from reconciler.executor.leader.admission.manifest_parser_pool import ParserPool
from reconciler.language.read import read_manifest
from reconciler.language.source_text_and_errors import MAX_MANIFEST_BYTES
from tests.language.manifests import SAMPLE_MANIFEST
from tests.support.wait import wait_until

pytestmark = pytest.mark.slow

SMALL_MANIFEST = {"app.mill": SAMPLE_MANIFEST.encode()}
EXPENSIVE_MANIFEST = {
    f"{n}.mill": b'service "s" { a = 1' + b"+1" * 25_000 + b" }" for n in range(6)
}


@pytest.fixture
async def reader():
    pool = ParserPool()
    yield pool
    await pool.close()


async def test_child_process_result_equals_in_process_result(reader):
    broken = {"a.mill": b"a =", "b.mill": b'service "x" { prt = 1 }\n'}
    assert await reader.parse_manifest(SMALL_MANIFEST) == read_manifest(SMALL_MANIFEST)
    assert await reader.parse_manifest(broken) == read_manifest(broken)
    with_variable = {"a.mill": b'variables { v = "1" }\nservice "s" { image = "i:${var.v}" }'}
    assert await reader.parse_manifest(with_variable, {"v": "2"}) == read_manifest(
        with_variable, {"v": "2"}
    )
    assert await reader.parse_manifest(with_variable, {"v": "3"}) == read_manifest(
        with_variable, {"v": "3"}
    )


async def test_unchanged_files_are_served_from_cache(reader):
    first = await reader.parse_manifest(SMALL_MANIFEST)
    pid = reader.child_pid
    assert pid is not None
    os.kill(pid, signal.SIGSTOP)  # a cache miss would now hang
    try:
        assert await reader.parse_manifest(dict(SMALL_MANIFEST)) is first
    finally:
        os.kill(pid, signal.SIGCONT)


async def test_early_start_is_shared_with_a_read_and_ends_when_idle():
    reader = ParserPool(idle_s=0.2)
    try:
        starting = asyncio.create_task(reader.start())
        await reader.parse_manifest(SMALL_MANIFEST)
        await starting
        await wait_until(lambda: reader.child_pid is None, "the parser stops", 30)
        await reader.start()
        await wait_until(lambda: reader.child_pid is None, "the unused parser stops", 30)
    finally:
        await reader.close()


async def test_killed_child_process_is_replaced(reader):
    await reader.start()
    pid = reader.child_pid
    assert pid is not None
    os.kill(pid, signal.SIGKILL)
    assert (await reader.parse_manifest(SMALL_MANIFEST)).problems == ()
    assert reader.child_pid not in {None, pid}


async def test_cpu_limit_is_reported_as_problem_and_next_read_succeeds():
    reader = ParserPool(cpu_s=0.3)
    try:
        result = await reader.parse_manifest(EXPENSIVE_MANIFEST)
        assert [problem.message for problem in result.problems] == [
            "parsing the manifest exceeds the CPU time limit of 0.3 s"
        ]
        assert (await reader.parse_manifest(SMALL_MANIFEST)).problems == ()
    finally:
        await reader.close()


def peak_virtual_memory_bytes(pid: int | None) -> int:
    """Return a process's peak virtual memory size."""
    status = Path(f"/proc/{pid}/status").read_text()
    return int(re.findall(r"VmPeak:\s*(\d+) kB", status)[0]) * 1024


async def test_memory_limit_is_reported_as_problem_and_next_read_succeeds(reader):
    await reader.start()
    limited = ParserPool(
        memory_bytes=peak_virtual_memory_bytes(reader.child_pid) + 6 * 1024**2, cpu_s=1
    )
    try:
        result = await limited.parse_manifest(EXPENSIVE_MANIFEST)
        # Near its memory limit a process may slow down so much that the CPU limit is hit first.
        assert len(result.problems) == 1
        assert result.problems[0].message.startswith("parsing the manifest exceeds the ")
        assert (await limited.parse_manifest(SMALL_MANIFEST)).problems == ()
    finally:
        await limited.close()


async def test_oversized_file_is_rejected_without_starting_child(reader):
    result = await reader.parse_manifest({"a.mill": b"x" * 10_000_000})
    assert "exceeds the limit of 256 KiB" in result.problems[0].message
    assert reader.child_pid is None


async def test_cancelled_read_does_not_leak_its_result_to_next_read(reader):
    await reader.start()
    pending = asyncio.create_task(reader.parse_manifest(EXPENSIVE_MANIFEST))
    await asyncio.sleep(0)
    pending.cancel()
    with pytest.raises(asyncio.CancelledError):
        await pending
    assert await reader.parse_manifest(SMALL_MANIFEST) == read_manifest(SMALL_MANIFEST)


LARGE_MANIFEST = {
    f"{n}.mill": (
        SAMPLE_MANIFEST.replace("web", f"web-{n}")
        .replace("api", f"api-{n}")
        .replace("app.ex", f"{n}.ex")
        + "#" * 20_000
    ).encode()
    for n in range(2)
}


async def test_small_manifest_is_not_blocked_by_stalled_large_one(reader):
    await reader.start()
    pid = reader.child_pid
    os.kill(pid, signal.SIGSTOP)  # simulate a manifest that uses its whole time limit
    try:
        pending = asyncio.create_task(reader.parse_manifest(LARGE_MANIFEST))
        await asyncio.sleep(0)
        assert (await reader.parse_manifest(SMALL_MANIFEST)).problems == ()
        assert not pending.done()
    finally:
        os.kill(pid, signal.SIGCONT)
    assert len((await pending).require_valid().services) == 4


async def test_cancelled_reads_are_dropped_and_busy_child_is_replaced(reader):
    await reader.start()
    pid = reader.child_pid
    os.kill(pid, signal.SIGSTOP)
    abandoned = [
        asyncio.create_task(reader.parse_manifest({**LARGE_MANIFEST, "x.mill": b"#%d" % n}))
        for n in range(8)
    ]
    await asyncio.sleep(0)
    for task in abandoned:
        task.cancel()
    await asyncio.gather(*abandoned, return_exceptions=True)
    assert len((await reader.parse_manifest(LARGE_MANIFEST)).require_valid().services) == 4
    assert reader.child_pid != pid  # the child was killed to abort the read in progress


async def test_concurrent_reads_each_get_their_own_result():
    reader = ParserPool()
    try:
        texts = [SAMPLE_MANIFEST.replace("web", f"web-{n}").encode() for n in range(8)]
        results = await asyncio.gather(*(reader.parse_manifest({"a.mill": text}) for text in texts))
        assert [result.manifest.services[1].name for result in results] == [
            f"web-{n}" for n in range(8)
        ]
    finally:
        await reader.close()


async def test_closed_pool_stops_child_and_rejects_reads():
    reader = ParserPool()
    await reader.start()
    pid = reader.child_pid
    assert pid is not None
    await reader.close()
    with pytest.raises(ProcessLookupError):
        os.kill(pid, 0)
    with pytest.raises(Unavailable):
        await reader.parse_manifest(SMALL_MANIFEST)


async def test_child_exits_when_parent_closes_pipe(reader):
    await reader.start()
    child = reader._parsers[MAX_MANIFEST_BYTES]._child
    assert child is not None
    child.stdin.close()
    assert await asyncio.wait_for(child.wait(), 60) == 0


async def test_idle_parser_stops_and_the_next_manifest_starts_another():
    pool = ParserPool(idle_s=0.01)
    try:
        for files in (SMALL_MANIFEST, {"a.mill": b"a ="}):
            assert await pool.parse_manifest(files) == read_manifest(files)
            process = Path(f"/proc/{pool.child_pid}")
            assert (process / "oom_score_adj").read_text() == "1000\n"
            await wait_until(lambda process=process: not process.exists(), "the parser exits")
    finally:
        await pool.close()

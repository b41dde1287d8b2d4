"""The log process loses no lines if the agent dies, and recovers from its own death."""

import asyncio
import os
import signal
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import aclosing
from pathlib import Path

import pytest

from reconciler.executor.agent.logfile import parse_log_lines
from reconciler.executor.agent.logs import LogProcessError, LogStore
from reconciler.executor.agent.logwriter import PIPE_BYTES
from tests.edge.companions import (
    command_line,
    companion_pids,
    long_node_dir,
    read_first_line_and_kill,
)
from tests.executor.agent.logs.writers import (
    AGENT_SCRIPT,
    ALLOC,
    TIMEOUT_S,
    read_lines,
    read_texts,
    start_continuous_writer,
    stop_continuous_writer,
    wait_until_logged,
    write_fifo,
)
from tests.support.wait import wait_until

# Writes COUNT numbered lines to the FIFO in uneven chunks, and exits with 1 on a broken pipe.
WRITER_SCRIPT = """
import os, sys
path, first, count, dots = sys.argv[1], int(sys.argv[2]), int(sys.argv[3]), sys.argv[4].encode()
data = memoryview(b"".join(b"line %d%s\\n" % (n, dots) for n in range(first, first + count)))
fifo = os.open(path, os.O_WRONLY)
while data:
    data = data[os.write(fifo, data[:4099]):]
"""


@pytest.fixture(scope="module")
def logs_dir(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """A log directory whose process all tests share. If a test stops it, the next request restarts
    it.
    """
    directory = long_node_dir(tmp_path_factory.mktemp("logs")) / "logs"
    yield directory
    asyncio.run(LogStore(directory).stop())
    assert companion_pids(directory) == []


@pytest.fixture
async def logs(logs_dir: Path) -> AsyncIterator[LogStore]:
    store = LogStore(logs_dir)
    yield store
    for alloc_dir in list(logs_dir.glob("[a-z]*/")):
        await store.remove(alloc_dir.name)


async def start_writer(
    path: str, first: int, count: int, dots: str = ""
) -> asyncio.subprocess.Process:
    arguments = (path, str(first), str(count), dots)
    return await asyncio.create_subprocess_exec(
        sys.executable, "-IS", "-c", WRITER_SCRIPT, *arguments
    )


async def test_stdout_and_stderr_are_labelled(logs: LogStore) -> None:
    stdout, stderr = await logs.start_capturing_output(ALLOC)
    write_fifo(stdout, b"hello\n")
    await wait_until_logged(logs, ALLOC, "hello")
    write_fifo(stderr, b"oh no\n")
    lines = await wait_until_logged(logs, ALLOC, "oh no")
    assert [(line.stream, line.line) for line in lines] == [
        ("stdout", "hello"),
        ("stderr", "oh no"),
    ]


@pytest.mark.slow
async def test_concurrent_starts_create_one_log_process(logs: LogStore, logs_dir: Path) -> None:
    await logs.stop()
    others = [LogStore(logs_dir) for _ in range(4)]
    await asyncio.gather(*(store.ensure_log_writer_running() for store in (logs, *others)))
    await logs.ensure_log_writer_running()
    (pid,) = companion_pids(logs_dir)
    assert "node-1" not in command_line(pid)


async def test_log_process_command_line_shows_node_label(tmp_path: Path) -> None:
    directory = long_node_dir(tmp_path)
    store = LogStore(directory, "mill-0a1b2c3d-n1")
    try:
        await store.ensure_log_writer_running()
        (pid,) = companion_pids(directory)
        assert command_line(pid).split("\0")[-2] == "mill-0a1b2c3d-n1"
    finally:
        await store.stop()


@pytest.mark.slow
async def test_no_line_is_lost_while_agents_are_killed(logs: LogStore, logs_dir: Path) -> None:
    await logs.stop()  # it must be started by an agent that is then killed
    stdout, _ = (await read_first_line_and_kill(AGENT_SCRIPT, logs_dir, ALLOC)).split()
    writer_process = await start_continuous_writer(stdout, "torn")
    for _ in range(2):
        await read_first_line_and_kill(AGENT_SCRIPT, logs_dir, ALLOC)
    count = await stop_continuous_writer(writer_process)
    await logs.stop_capturing_output(ALLOC)
    assert await read_texts(logs) == [f"line {number} is whole" for number in range(count)]


@pytest.mark.slow
async def test_killed_log_process_restarts_and_resumes(logs: LogStore, logs_dir: Path) -> None:
    stdout, stderr = await logs.start_capturing_output(ALLOC)
    await logs.start_capturing_output("api-bbbbbb")
    dots = "." * 200
    await (await start_writer(stdout, 0, 1000, dots)).wait()
    await wait_until_logged(logs, ALLOC, f"line 999{dots}")
    (pid,) = companion_pids(logs_dir)
    os.kill(pid, signal.SIGKILL)
    await wait_until(lambda: not companion_pids(logs_dir))
    # Write more than a pipe holds while there is no reader: the writer blocks but does not fail.
    count = 3 * PIPE_BYTES // len(dots)
    writer = await start_writer(stdout, 1000, count, dots)
    await logs.ensure_log_writer_running()
    assert await writer.wait() == 0
    write_fifo(stderr, b"and on\n")
    await logs.stop_capturing_output(ALLOC)
    lines = await read_lines(logs)
    out = [line.line for line in lines if line.stream == "stdout"]
    assert out == [f"line {number}{dots}" for number in range(1000 + count)]
    assert "and on" in [line.line for line in lines if line.stream == "stderr"]
    stamps = [line.ts for line in lines]
    assert stamps == sorted(set(stamps))


async def test_output_written_while_log_process_is_down_is_kept(
    logs: LogStore, logs_dir: Path
) -> None:
    stdout, _ = await logs.start_capturing_output(ALLOC)
    (pid,) = companion_pids(logs_dir)
    os.kill(pid, signal.SIGKILL)
    await wait_until(lambda: not companion_pids(logs_dir))
    assert (
        await (await start_writer(stdout, 0, 10)).wait() == 0
    )  # it has exited; its output is in the pipe
    await logs.stop_capturing_output(ALLOC)
    assert [line.line for line in await logs.tail(ALLOC, 100)] == [f"line {n}" for n in range(10)]


async def test_detach_drains_output_and_finishes_partial_line(logs: LogStore) -> None:
    for _ in range(2):  # an allocation can be attached again
        stdout, stderr = await logs.start_capturing_output(ALLOC)
        write_fifo(stdout, b"x" * 50_000 + b"\nwhole\ntorn")
        write_fifo(stderr, b"also torn")
        await logs.stop_capturing_output(ALLOC)
        await logs.stop_capturing_output(ALLOC)
    lines = await logs.tail(ALLOC, 100)
    out = [line.line for line in lines if line.stream == "stdout"]
    assert out[-2:] == ["whole", "torn"]
    assert "".join(out[:-2]) == "x" * 50_000 + "wholetorn" + "x" * 50_000
    assert [line.line for line in lines if line.stream == "stderr"] == ["also torn"] * 2


async def test_stop_finishes_partial_lines_and_keeps_logs(logs: LogStore, logs_dir: Path) -> None:
    stdout, _ = await logs.start_capturing_output(ALLOC)
    write_fifo(stdout, b"whole\ntorn")
    await wait_until_logged(logs, ALLOC, "whole")
    await logs.stop()
    assert companion_pids(logs_dir) == []
    assert [line.line for line in await logs.tail(ALLOC, 9)] == ["whole", "torn"]
    await logs.stop()


async def test_attach_works_again_after_stop(logs: LogStore) -> None:
    await logs.start_capturing_output(ALLOC)
    await logs.stop()
    stdout, _ = await logs.start_capturing_output(ALLOC)
    write_fifo(stdout, b"hello\n")
    assert len(await wait_until_logged(logs, ALLOC, "hello")) == 1


@pytest.mark.slow
async def test_follow_crosses_rotations_and_ends_on_detach(logs: LogStore) -> None:
    count, dots = 25_000, "." * 900  # 24 MB in the files: two rotations
    stdout, _ = await logs.start_capturing_output(ALLOC)
    follow_task = asyncio.create_task(read_texts(logs))
    assert await (await start_writer(stdout, 0, count, dots)).wait() == 0
    assert not follow_task.done()
    await logs.stop_capturing_output(ALLOC)
    seen = await asyncio.wait_for(follow_task, TIMEOUT_S)
    assert seen == [f"line {number}{dots}" for number in range(count)]


async def test_follow_starts_after_given_timestamp(logs: LogStore) -> None:
    stdout, _ = await logs.start_capturing_output(ALLOC)
    write_fifo(stdout, b"one\ntwo\nthree\n")
    lines = await wait_until_logged(logs, ALLOC, "three")
    await logs.stop_capturing_output(ALLOC)
    assert await read_texts(logs, lines[0].ts) == ["two", "three"]


async def test_remove_deletes_log_and_is_idempotent(logs: LogStore, logs_dir: Path) -> None:
    stdout, _ = await logs.start_capturing_output(ALLOC)
    write_fifo(stdout, b"hello\n")
    await wait_until_logged(logs, ALLOC, "hello")
    await logs.remove(ALLOC)
    await logs.remove(ALLOC)
    assert await logs.tail(ALLOC, 5) == []
    assert await read_texts(logs) == []
    assert ALLOC not in os.listdir(logs_dir)


async def test_noisy_allocation_does_not_starve_another(logs: LogStore) -> None:
    loud, _ = await logs.start_capturing_output("loud-aaaaaa")
    quiet, _ = await logs.start_capturing_output("quiet-bbbbbb")
    endless = "import os,sys\nfd=os.open(sys.argv[1],1)\nwhile 1: os.write(fd, b'x' * 99 + b'\\n')"
    writer = await asyncio.create_subprocess_exec(sys.executable, "-c", endless, loud)
    try:
        await wait_until_logged(logs, "loud-aaaaaa", "x" * 99)
        write_fifo(quiet, b"hello\n")
        assert await wait_until_logged(logs, "quiet-bbbbbb", "hello")
        assert writer.returncode is None
        await logs.stop_capturing_output("loud-aaaaaa")  # returns although the writer continues
    finally:
        writer.kill()
        await writer.wait()


async def test_log_files_are_accessible_only_to_root(logs: LogStore, logs_dir: Path) -> None:
    stdout, _ = await logs.start_capturing_output(ALLOC)
    write_fifo(stdout, b"hello\n")
    await wait_until_logged(logs, ALLOC, "hello")
    assert find_non_private_paths(logs_dir) == []


def find_non_private_paths(root: Path) -> list[Path]:
    """Return the paths that other users can access. The socket is protected by its directory."""
    return [
        path
        for path in (root, *root.rglob("*"))
        if path.stat().st_mode & 0o077 and not path.is_socket()
    ]


@pytest.mark.parametrize("alloc", ["", ".lock", "../x", "a/b"])
async def test_unsafe_alloc_id_is_rejected(logs: LogStore, alloc: str) -> None:
    with pytest.raises(ValueError, match="allocation"):
        await logs.start_capturing_output(alloc)


async def test_uncreatable_log_directory_is_reported(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(LogProcessError, match="Not a directory") as caught:
        await LogStore(tmp_path / "file" / "logs").ensure_log_writer_running()
    assert caught.value.at == str(tmp_path / "file" / "logs")


@pytest.mark.slow
async def test_log_process_responds_with_sixty_attached_allocations(logs: LogStore) -> None:
    await asyncio.gather(*(logs.start_capturing_output(f"web-{number:06}") for number in range(60)))
    for number in range(60):
        write_fifo(str((await logs.start_capturing_output(f"web-{number:06}"))[0]), b"hello\n")
    for number in range(60):
        assert len(await wait_until_logged(logs, f"web-{number:06}", "hello")) == 1


async def test_run_boundaries_keep_last_output_with_its_run(logs: LogStore) -> None:
    """This includes unfinished lines, and output that was still unread when the next
    run started.
    """
    assert await logs.read_container_restart_times(ALLOC) == []
    stdout, _ = await logs.start_capturing_output(ALLOC)
    for run in range(3):
        await logs.mark_container_restart(ALLOC)
        write_fifo(stdout, f"run {run} begins\nrun {run} brea".encode())
    await logs.mark_container_restart(ALLOC)
    start, end = await logs.read_container_restart_times(ALLOC)
    assert [line.line for line in await logs.tail(ALLOC, 100, start, end)] == [
        "run 2 begins",
        "run 2 brea",
    ]
    assert await logs.tail(ALLOC, 100, end) == []
    assert [line.line for line in await logs.tail(ALLOC, 1, start, end)] == ["run 2 brea"]


@pytest.mark.slow
async def test_read_since_timestamp_has_no_line_limit(logs: LogStore) -> None:
    stdout, _ = await logs.start_capturing_output(ALLOC)
    assert await (await start_writer(stdout, 0, 30_000)).wait() == 0
    lines = await wait_until_logged(logs, ALLOC, "line 29999", 30_000)
    output = await read_texts(logs, lines[9_999].ts, follow=False)
    assert output == [f"line {n}" for n in range(10_000, 30_000)]


async def test_tap_receives_every_byte_with_backpressure(logs: LogStore, tmp_path: Path) -> None:
    stdout, _ = await logs.start_capturing_output(ALLOC)
    noise = os.urandom(3_000_000)  # more than all pipes in between hold
    fifos = [tmp_path / name for name in ("out", "err")]
    for fifo in fifos:
        os.mkfifo(fifo)
    pipes = [os.open(fifo, os.O_RDONLY | os.O_NONBLOCK) for fifo in fifos]
    await logs.copy_output_to_fifos(ALLOC, *fifos)
    for pipe in pipes:
        os.set_blocking(pipe, True)
    writer = asyncio.create_task(asyncio.to_thread(write_fifo, stdout, noise))

    def read(pipe: int, count: int) -> bytes:
        output = bytearray()
        while len(output) < count and (data := os.read(pipe, count - len(output))):
            output += data
        return bytes(output)

    assert await asyncio.to_thread(read, pipes[0], len(noise) - 5) == noise[:-5]
    await writer
    await logs.flush_output_to_attached_client(ALLOC)
    assert await asyncio.to_thread(read, pipes[0], 100) == noise[-5:]
    assert await asyncio.to_thread(read, pipes[1], 100) == b""

    pipes += [os.open(fifo, os.O_RDONLY | os.O_NONBLOCK) for fifo in fifos]
    await logs.copy_output_to_fifos(ALLOC, *fifos)
    for pipe in pipes:
        os.close(pipe)
    write_fifo(stdout, b"\nnobody reads along\n")
    await wait_until_logged(logs, ALLOC, "nobody reads along")


async def test_lagging_follower_gets_notice(
    logs: LogStore, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("reconciler.executor.agent.logs.LAG_NOTICE_THRESHOLD_S", 0.0)
    stdout, _ = await logs.start_capturing_output(ALLOC)
    write_fifo(stdout, b"history\n")
    await wait_until_logged(logs, ALLOC, "history")
    async with asyncio.timeout(TIMEOUT_S), aclosing(logs.read(ALLOC)) as blocks:
        lines = parse_log_lines(await anext(blocks))
        while lines[0].stream != "mill":  # a reader can only lag after it has caught up once
            upcoming = asyncio.ensure_future(anext(blocks))
            await asyncio.to_thread(write_fifo, stdout, b"news\n")
            lines = parse_log_lines(await upcoming)
        assert lines[0].line.endswith(
            " s behind: the container writes logs faster than this client reads them"
        )
        assert [line.line for line in parse_log_lines(await anext(blocks))] == ["news"]

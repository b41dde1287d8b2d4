"""Splitting output into lines, writing log files, and reading them back."""

import itertools
import re
import subprocess
import tracemalloc
from collections.abc import Iterator
from datetime import datetime
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from reconciler.executor.agent.logfile import (
    BLOCK_BYTES,
    DECODE_CHUNK_BYTES,
    LOG_FILE_NAMES,
    MAX_LINE_BYTES,
    REMOVED_FILE,
    LineSplitter,
    LogFile,
    LogFollower,
    LogLine,
    find_start_of_last_lines,
    parse_log_lines,
    read_last_lines,
    split_log_block_into_chunks,
)


def append_lines(directory: Path, lines: list[bytes], stream: bytes = b"stdout") -> None:
    file = LogFile(directory)
    file.append(stream, lines)
    file.close()


def line_texts(lines: list[LogLine]) -> list[str]:
    return [line.line for line in lines]


@pytest.mark.slow
@settings(deadline=None)
@given(st.binary(max_size=200), st.lists(st.integers(0, 200), max_size=8))
def test_splitter_result_is_independent_of_chunk_boundaries(data: bytes, cuts: list[int]) -> None:
    splitter = LineSplitter()
    offsets = [0, *sorted(min(cut, len(data)) for cut in cuts), len(data)]
    lines = [
        line
        for start, end in itertools.pairwise(offsets)
        for line in splitter.feed(data[start:end])
    ]
    expected = data.split(b"\n")
    assert lines + splitter.flush() == (expected if expected[-1] else expected[:-1])
    assert splitter.flush() == []


@settings(max_examples=30, deadline=None)
@given(
    st.lists(st.tuples(st.sampled_from(["a", "ä", "€", "😀"]), st.integers(1, 40_000)), max_size=4),
    st.integers(1, 70_000),
)
def test_long_lines_are_split_between_characters(runs: list[tuple[str, int]], step: int) -> None:
    text = "".join(char * count for char, count in runs)
    data = text.encode() + b"\n"
    step += len(data) // 500  # smaller steps would only make the test slower
    splitter = LineSplitter()
    chunks = [
        chunk
        for start in range(0, len(data), step)
        for chunk in splitter.feed(data[start : start + step])
    ]
    assert "".join(chunk.decode() for chunk in chunks) == text
    assert all(len(chunk) <= MAX_LINE_BYTES for chunk in chunks)
    assert len(chunks) <= len(data) // (MAX_LINE_BYTES - 3) + 1


@pytest.mark.slow
@given(st.lists(st.integers(0, 2 * DECODE_CHUNK_BYTES), max_size=20), st.booleans())
def test_split_block_yields_chunks_of_complete_lines(
    lengths: list[int], has_partial_line: bool
) -> None:
    lines = [b"x" * length + b"\n" for length in lengths] + [b"torn"] * has_partial_line
    chunks = list(split_log_block_into_chunks(b"".join(lines)))
    assert b"".join(chunks) == b"".join(lines)
    for part in chunks:
        assert part.endswith(b"\n") or part is chunks[-1]
        assert len(part) <= DECODE_CHUNK_BYTES or part.count(b"\n", 0, -1) == 0


def test_long_non_utf8_line_is_split() -> None:
    splitter = LineSplitter()
    chunks = splitter.feed(b"\x80" * (MAX_LINE_BYTES * 2) + b"\n")
    assert b"".join(chunks) == b"\x80" * (MAX_LINE_BYTES * 2)
    assert all(len(chunk) <= MAX_LINE_BYTES for chunk in chunks)


def test_each_line_has_unique_rfc3339_utc_timestamp(tmp_path: Path) -> None:
    append_lines(tmp_path, [b"one", b"two"])
    append_lines(tmp_path, [b"three"], b"stderr")  # reopened: continues after the last timestamp
    lines = read_last_lines(tmp_path, 10)
    assert [(line.stream, line.line) for line in lines] == [
        ("stdout", "one"),
        ("stdout", "two"),
        ("stderr", "three"),
    ]
    stamps = [line.ts for line in lines]
    assert stamps == sorted(set(stamps))
    assert all(re.fullmatch(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{6}Z", stamp) for stamp in stamps)
    assert all(datetime.fromisoformat(stamp).tzname() == "UTC" for stamp in stamps)


def test_timestamps_stay_ordered_across_second_boundary(tmp_path: Path) -> None:
    """As after the clock was set back, each timestamp is a microsecond after the previous one."""
    (tmp_path / "current").write_bytes(b"2999-12-31T23:59:59.999997Z stdout one\n")
    append_lines(tmp_path, [b"two", b"three", b"four"])
    assert [line.ts[19:] for line in read_last_lines(tmp_path, 4)] == [
        ".999997Z",
        ".999998Z",
        ".999999Z",
        ".000000Z",
    ]
    assert read_last_lines(tmp_path, 1) == [
        LogLine("3000-01-01T00:00:00.000000Z", "stdout", "four")
    ]


def test_text_round_trips_with_invalid_utf8_replaced(tmp_path: Path) -> None:
    append_lines(
        tmp_path, [b"", b" two  spaces ", b"cr\rlf\x0b\x0c\x85", b"\xff\xfe", "ä€".encode()]
    )
    assert line_texts(read_last_lines(tmp_path, 9)) == [
        "",
        " two  spaces ",
        "cr\rlf\x0b\x0c\ufffd",
        "\ufffd\ufffd",
        "ä€",
    ]


def test_rotation_keeps_three_files_of_bounded_size(tmp_path: Path) -> None:
    file = LogFile(tmp_path, file_bytes=1000)
    for number in range(100):
        file.append(b"stdout", [b"%03d" % number])
    file.close()
    assert {path.name for path in tmp_path.iterdir()} == {*LOG_FILE_NAMES, REMOVED_FILE}
    assert all(path.stat().st_size <= 1000 for path in tmp_path.iterdir())
    retained = line_texts(read_last_lines(tmp_path, 1000))
    assert retained == [f"{number:03}" for number in range(100 - len(retained), 100)]
    assert len(retained) > 2 * (1000 // 40)
    assert line_texts(read_last_lines(tmp_path, 30)) == retained[-30:]


def test_line_truncated_by_kill_is_skipped(tmp_path: Path) -> None:
    append_lines(tmp_path, [b"one"])
    with (tmp_path / "current").open("ab") as file:
        file.write(b"2026-01-01T00:00:0")
    append_lines(tmp_path, [b"two"])
    assert line_texts(read_last_lines(tmp_path, 10)) == ["one", "two"]


@pytest.mark.slow
@settings(deadline=None)
@given(st.binary(max_size=60))
def test_garbage_in_log_file_never_raises(garbage: bytes) -> None:
    parse_log_lines(garbage)
    with TemporaryDirectory() as name:
        directory = Path(name)
        (directory / "current").write_bytes(garbage)
        append_lines(directory, [b"after"])
        assert line_texts(read_last_lines(directory, 100))[-1:] == ["after"]


def test_tail_of_missing_log_is_empty(tmp_path: Path) -> None:
    assert read_last_lines(tmp_path / "none", 5) == []
    assert read_last_lines(tmp_path, 0) == []


@pytest.mark.slow
@settings(max_examples=40, deadline=None)
@given(
    bursts=st.lists(st.tuples(st.integers(0, 30), st.booleans()), max_size=12),
    file_bytes=st.integers(200, 1500),
)
def test_follower_reads_every_line_once_across_rotations(
    bursts: list[tuple[int, bool]], file_bytes: int
) -> None:
    with TemporaryDirectory() as name:
        directory, seen, numbers = Path(name), [], itertools.count()
        file = LogFile(directory, file_bytes)
        follower = LogFollower(directory, "")
        for size, catch_up in bursts:
            # Write at most one file between reads: beyond three files, lines are rotated away.
            burst = [b"%d" % next(numbers) for _ in range(min(size, file_bytes // 40))]
            for line in burst:
                file.append(b"stdout", [line])
            while catch_up or burst:
                block = follower.read()
                seen += line_texts(parse_log_lines(block))
                if not block:
                    break
        seen += line_texts(parse_log_lines(follower.read()))
        follower.close()
        file.close()
        assert seen == [str(number) for number in range(next(numbers))]


def test_follower_starts_after_given_timestamp(tmp_path: Path) -> None:
    file = LogFile(tmp_path, file_bytes=1000)
    for number in range(60):
        file.append(b"stdout", [b"%d" % number])
    lines = read_last_lines(tmp_path, 60)
    for start in (0, 10, len(lines) - 1):
        follower = LogFollower(tmp_path, lines[start].ts)
        seen: list[LogLine] = []
        while block := follower.read():
            seen += parse_log_lines(block)
        follower.close()
        assert seen == lines[start + 1 :]
    file.close()


def test_long_log_is_read_with_bounded_memory(tmp_path: Path) -> None:
    """Otherwise ten readers of a 30 MB log would cost a node 300 MB."""
    file = LogFile(tmp_path)
    for _ in range(10):
        file.append(b"stdout", [b"x" * 2000] * 200)
    file.close()
    tracemalloc.start()
    try:
        follower, count = LogFollower(tmp_path, find_start_of_last_lines(tmp_path, 1_900)), 0
        while block := follower.read():
            count += block.count(b"\n")
        follower.close()
        assert tracemalloc.get_traced_memory()[1] < 16 * BLOCK_BYTES
    finally:
        tracemalloc.stop()
    assert count == 1_900


@pytest.fixture
def small_disk(tmp_path: Path) -> Iterator[Path]:
    disk = tmp_path / "disk"
    disk.mkdir()
    subprocess.run(["mount", "-t", "tmpfs", "-o", "size=64k", "mill-test", disk], check=True)
    yield disk
    subprocess.run(["umount", disk], check=True)


@pytest.mark.containers
def test_full_disk_drops_lines_and_logs_their_count(small_disk: Path) -> None:
    directory = small_disk / "log"
    directory.mkdir()
    file = LogFile(directory)
    file.append(b"stdout", [b"before"])
    ballast = small_disk / "ballast"
    with ballast.open("wb", buffering=0) as ballast_file:
        try:
            while ballast_file.write(b"x" * 512):
                pass
        except OSError:
            pass
    for _ in range(5):
        file.append(b"stdout", [b"y" * 3000] * 2)
    ballast.unlink()
    file.append(b"stdout", [b"after"])
    file.close()
    lines = line_texts(read_last_lines(directory, 100))
    notices = [line for line in lines if line.startswith("mill: ")]
    assert lines[0] == "before"
    assert lines[-1] == "after"
    assert len(notices) == 1
    lost = int(notices[0].split()[1])
    assert lost > 0
    assert lost + len(lines) - 3 == 10

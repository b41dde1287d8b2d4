"""After a clock was ahead, a log gets true timestamps again, and its readers miss no line."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from reconciler.executor.agent.logfile import (
    LogFile,
    LogFollower,
    LogPosition,
    parse_log_lines,
    parse_timestamp_s,
    read_container_restart_times,
    read_last_lines,
)
from reconciler.log_export.cursors import ChunkReader


@pytest.mark.parametrize("file_bytes", [100, 1 << 20])
def test_lines_from_the_future_move_back_and_are_read_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, file_bytes: int
) -> None:
    file, follower = LogFile(tmp_path, file_bytes), LogFollower(tmp_path, "")
    file.append(b"stdout", [b"before"])
    (before,) = read_last_lines(tmp_path, 1)
    with monkeypatch.context() as patch:
        patch.setattr(time, "time_ns", lambda real=time.time_ns: real() + 30 * 86_400 * 10**9)
        file.append(b"stdout", [b"ahead 1", b"ahead 2"])
        file.mark_container_restart()
        while follower.read():
            pass
        exported = ChunkReader(tmp_path).read(LogPosition(), 1 << 20).end
    file.append(b"stdout", [b"stuck"])
    file.correct_future_timestamps()
    file.append(b"stdout", [b"after"])

    lines = read_last_lines(tmp_path, 10)
    assert [line.line for line in lines] == ["before", "ahead 1", "ahead 2", "stuck", "after"]
    assert lines[0] == before
    assert parse_timestamp_s(lines[-1].ts) <= time.time()
    assert read_container_restart_times(tmp_path) == [lines[2].ts]
    assert parse_log_lines(b"".join(iter(follower.read, b""))) == lines[3:]
    assert parse_log_lines(ChunkReader(tmp_path).read(exported, 1 << 20).block) == lines[3:]

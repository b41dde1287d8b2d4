"""The last lines of a failed container always include the end of its stderr."""

from pathlib import Path

import pytest

from reconciler.executor.agent.logfile import LogFile, read_last_lines_including_stderr
from reconciler.executor.agent.logs import LogStore


def numbered_lines(count: int) -> list[bytes]:
    return [b"line %d" % number for number in range(count)]


def last_lines(directory: Path) -> list[str]:
    return [line.line for line in read_last_lines_including_stderr(directory, 20)]


@pytest.mark.parametrize("count", [30, 20_000])
def test_error_is_kept_however_much_stdout_follows(tmp_path: Path, count: int) -> None:
    file = LogFile(tmp_path, file_bytes=500_000)
    file.append(b"stderr", [b"fatal"])
    file.append(b"stdout", numbered_lines(count))
    file.close()
    assert last_lines(tmp_path) == ["fatal", *(f"line {n}" for n in range(count - 19, count))]


def test_stderr_displaces_at_most_half_of_the_last_lines(tmp_path: Path) -> None:
    file = LogFile(tmp_path)
    file.append(b"stderr", numbered_lines(30))
    file.append(b"stdout", [b"output"] * 30)
    file.close()
    assert last_lines(tmp_path) == [*(f"line {n}" for n in range(20, 30)), *["output"] * 10]


def test_error_of_an_earlier_run_is_not_brought_back(tmp_path: Path) -> None:
    file = LogFile(tmp_path)
    file.append(b"stderr", [b"fatal"])
    file.mark_container_restart()
    file.append(b"stdout", numbered_lines(20))
    file.close()
    assert last_lines(tmp_path) == [f"line {n}" for n in range(20)]


@pytest.mark.slow
async def test_error_without_a_newline_is_logged_at_the_exit(tmp_path: Path) -> None:
    store = LogStore(tmp_path / "logs")
    try:
        _, stderr = await store.start_capturing_output("web-1")
        write_fifo(stderr, "fatal")
        await store.wait_until_output_logged("web-1")
        assert [line.line for line in await store.tail_including_stderr("web-1", 20)] == ["fatal"]
    finally:
        await store.stop()


def write_fifo(fifo: str, text: str) -> None:
    Path(fifo).write_text(text)

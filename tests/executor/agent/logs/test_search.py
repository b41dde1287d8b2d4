"""Searching a log on its node: patterns, tails of matches, and the limits of a search."""

import asyncio
import random
from asyncio.subprocess import PIPE
from contextlib import aclosing, closing
from pathlib import Path

import pytest

from reconciler.executor.agent.logfile import LogFile, parse_log_lines, read_last_lines
from reconciler.executor.agent.logs import LogStore
from reconciler.executor.agent.logsearch import (
    TOO_EXPENSIVE,
    LogLineFilter,
    MatchContext,
    PatternError,
)

ALLOC = "web-aaaaaa"
PREFIX = b"2026-01-01T00:00:00.000000Z stdout "


async def select(pattern: str, message: bytes) -> bytes:
    with closing(LogLineFilter(pattern)) as matcher:
        return await matcher.select(PREFIX + message + b"\n")


@pytest.mark.parametrize(
    ("pattern", "matches"),
    [
        ("500 caf", True),
        ("^GET", True),
        ("(?i)CAFÉ .$", True),
        (r"\b5\d\d\b", True),
        ("stdout", False),
        ("2026", False),
        ("std.ut", False),
        ("get", False),
    ],
)
async def test_pattern_is_matched_against_the_message_only(pattern: str, matches: bool) -> None:
    assert bool(await select(pattern, "GET / 500 café ".encode() + b"\xff")) == matches


@pytest.mark.parametrize(
    "line",
    [
        b"\x1b[31mERROR\x1b[0m payment \x1b[38;2;0;9;9mstatus\x1b[m=502",
        b"\x1b[01;31m\x1b[KERROR\x1b[m\x1b[K payment status=502",
        b"\x1b[1mERROR\x1b(B\x1b[m payment status=502\r",
        b"ERROR \x1b]8;;http://x.test/31m\x1b\\payment\x1b]8;;\x07 status=502\r\r",
    ],
)
async def test_pattern_is_matched_against_the_visible_text(line: bytes) -> None:
    for pattern in ("ERROR payment status=502", r"^ERROR\b.* status=5[0-9]+$"):
        assert await select(pattern, line) == PREFIX + line + b"\n"
    for pattern in ("31m", r"\d+m"):
        assert not await select(pattern, line)


@pytest.mark.parametrize("pattern", ["(", "a{99999999999999999999}", "(" * 499, "a" * 501])
async def test_invalid_pattern_is_rejected(pattern: str) -> None:
    with pytest.raises(PatternError, match=r"invalid regular expression|500 characters"):
        await select(pattern, b"a")


@pytest.mark.slow
@pytest.mark.parametrize("pattern", ["(a+)+$", "(?:(b?)(c?)){2000000000}x"])
async def test_expensive_pattern_is_stopped_and_other_searches_continue(pattern: str) -> None:
    expensive = asyncio.create_task(select(pattern, b"a" * 60 + b"!"))
    queued = asyncio.create_task(select("o.", b"ok"))
    assert await asyncio.create_task(select("plain", b"plain"))
    assert not expensive.done()
    with pytest.raises(PatternError, match=TOO_EXPENSIVE):
        await expensive
    assert await queued == PREFIX + b"ok\n"


@pytest.mark.slow
@pytest.mark.parametrize("grep", ["000 ", r"\d000 "])
async def test_tail_counts_matches_across_rotated_files(tmp_path: Path, grep: str) -> None:
    (tmp_path / ALLOC).mkdir()
    with closing(LogFile(tmp_path / ALLOC, file_bytes=200_000)) as file:
        for first in range(1, 10_000, 500):
            file.append(b"stdout", [b"%d done" % n for n in range(first, first + 500)])
    timestamps = {
        int(line.line.split()[0]): line.ts for line in read_last_lines(tmp_path / ALLOC, 10_000)
    }
    logs = LogStore(tmp_path)

    async def search(count: int, after: str = "", until: str = "~") -> list[int]:
        start = await logs.find_start_of_last_matching_lines(ALLOC, count, after, until, grep)
        return [
            int(line.line.split()[0])
            async for block in logs.read(ALLOC, start, until, follow=False, grep=grep)
            for line in parse_log_lines(block)
        ]

    assert await search(0) == []
    assert await search(2) == [9000, 10_000]
    assert await search(99) == list(range(1000, 10_001, 1000))
    assert await search(2, until=timestamps[3500]) == [2000, 3000]
    assert await search(2, timestamps[2001], timestamps[3500]) == [3000]


@pytest.mark.parametrize("seed", range(30))
async def test_context_equals_that_of_grep_across_blocks(seed: int) -> None:
    rng = random.Random(seed)
    before, after = rng.randrange(4), rng.randrange(1, 4)
    messages = [b"%d %b\n" % (n, rng.choice([b"hit", *[b"other"] * 6])) for n in range(60)]
    context, output, rest = MatchContext(before, after), b"", messages
    with closing(LogLineFilter("hit")) as matcher:
        while rest:
            size = rng.randrange(1, 9)
            block, rest = b"".join(PREFIX + message for message in rest[:size]), rest[size:]
            output += context.expand(block, await matcher.select(block))
    grep = await asyncio.create_subprocess_exec(
        "grep", f"-B{before}", f"-A{after}", "hit", stdin=PIPE, stdout=PIPE
    )
    expected, _ = await grep.communicate(b"".join(messages))
    assert [line.line for line in parse_log_lines(output)] == expected.decode().splitlines()


async def test_followed_match_gets_lines_that_are_written_later(tmp_path: Path) -> None:
    (tmp_path / ALLOC).mkdir()
    logs = LogStore(tmp_path)
    Path(logs.output_fifo_paths(ALLOC)[0]).touch()  # the container still runs
    with closing(LogFile(tmp_path / ALLOC)) as file:
        file.append(b"stdout", [b"old", b"request", b"Traceback"])
        reader = logs.read(ALLOC, grep="Traceback", lines_before=1, lines_after=1)
        async with aclosing(reader):
            first = await anext(reader)
            file.append(b"stderr", [b"KeyError", b"unrelated"])
            lines = parse_log_lines(first + await anext(reader))
    assert [line.line for line in lines] == ["request", "Traceback", "KeyError"]

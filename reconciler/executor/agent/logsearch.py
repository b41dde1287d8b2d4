"""Filters log lines by a user's pattern, in bounded time and memory.

Python's `re` backtracks while it holds the GIL, so a regular expression never runs in the node's
process. All searches share one child (`log_regex_worker.py`), a block at a time and in order of
arrival. The child exists only while a search is open. Plain text is matched without it.
"""

from __future__ import annotations

import asyncio
import re
import subprocess
import sys
from collections import deque
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from reconciler.errors import Unprocessable
from reconciler.executor.agent import log_regex_worker
from reconciler.executor.agent.log_regex_worker import (
    REQUEST_HEADER,
    RESPONSE_HEADER,
    extract_log_message,
    remove_styles,
)
from reconciler.executor.agent.logfile import GAP_STREAM, TIMESTAMP_BYTES
from reconciler.util.disposable_processes import mark_disposable
from reconciler.util.terminal_styles import STYLE_PATTERN

MAX_PATTERN_CHARS = 500
MAX_BUDGET_S = 1.0
"""The CPU time that a search starts with, and the most that it can spend on one block."""
BUDGET_PER_BYTE_S, BUDGET_PER_BLOCK_S = 1e-6, 1e-3
"""Each block adds to the budget, so a search may take about 1 s per MB, however long it follows."""
TOO_EXPENSIVE = "the pattern exceeds the time or memory limit of a search"
"""The API recognizes this text in an agent's error, and does not retry."""
_METACHARACTERS = frozenset(".^$*+?{}[]\\|()")
_STYLE_RE = re.compile(STYLE_PATTERN.encode())


class PatternError(Unprocessable):
    """A pattern is invalid, or too expensive to match."""

    problem_type = "pattern-error"


class _GrepProcess:
    """The child process that matches log lines against regular expressions.

    Only `thread` uses it, so a cancelled search cannot interrupt a request halfway.
    """

    def __init__(self) -> None:
        self.thread = ThreadPoolExecutor(1, "grep")
        self._child: subprocess.Popen[bytes] | None = None
        self._searches = 0

    def acquire(self) -> None:
        self._searches += 1

    def release(self) -> None:
        self._searches -= 1
        if not self._searches:
            self._stop()

    def match(self, pattern: bytes, block: bytes, limit_s: float) -> tuple[bytes, float]:
        """Return the matching lines and the CPU seconds used."""
        if self._child is None or self._child.poll() is not None:
            self._stop()
            self._child = subprocess.Popen(
                [sys.executable, "-I", "-S", log_regex_worker.__file__, STYLE_PATTERN],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=subprocess.DEVNULL,
            )
            mark_disposable(self._child.pid)
        requests = self._child.stdin
        responses = self._child.stdout
        assert requests is not None, "opened as a pipe"
        assert responses is not None, "opened as a pipe"
        with suppress(BrokenPipeError):  # then the response is missing too
            requests.write(REQUEST_HEADER.pack(limit_s, len(pattern), len(block)) + pattern + block)
            requests.flush()
        header = responses.read(RESPONSE_HEADER.size)
        if len(header) < RESPONSE_HEADER.size:
            self._stop()
            raise PatternError(
                TOO_EXPENSIVE, hint="remove any leading .* and nested repetition such as (a+)+"
            )
        is_valid, used_s, size = RESPONSE_HEADER.unpack(header)
        body = responses.read(size)
        if not is_valid:
            raise PatternError(
                f"invalid regular expression: {body.decode()}",
                hint="put a backslash before a special character to match it",
            )
        return body, used_s

    def _stop(self) -> None:
        child = self._child
        self._child = None
        if child is not None:
            with suppress(BrokenPipeError), child:  # closes the pipes and waits
                child.kill()


_worker = _GrepProcess()


class LogLineFilter:
    """A filter that selects the lines of one log that match a user's search pattern.

    Close it after use. An empty pattern matches every line.
    """

    def __init__(self, pattern: str) -> None:
        if len(pattern) > MAX_PATTERN_CHARS:
            raise PatternError(
                f"cannot search the logs: the pattern exceeds the limit of {MAX_PATTERN_CHARS} "
                "characters",
                hint="search for a part of the text",
            )
        self._pattern = pattern.encode(errors="replace")
        self._is_plain = _METACHARACTERS.isdisjoint(pattern)
        self._budget_s = MAX_BUDGET_S
        if not self._is_plain:
            _worker.thread.submit(_worker.acquire)

    async def select(self, block: bytes) -> bytes:
        """Return the lines of a log file's block whose visible text matches.

        Raises PatternError.
        """
        if not self._pattern:
            return block
        if self._is_plain:
            visible_block = remove_styles(block, _STYLE_RE)
            if self._pattern not in visible_block:
                return b""
            lines = zip(block.split(b"\n")[:-1], visible_block.split(b"\n"), strict=False)
            return b"".join(
                [
                    line + b"\n"
                    for line, visible in lines
                    if self._pattern in extract_log_message(visible)
                ]
            )
        earned_s = BUDGET_PER_BLOCK_S + BUDGET_PER_BYTE_S * len(block)
        limit_s = min(MAX_BUDGET_S, max(self._budget_s, 0.0) + earned_s)
        matches, used_s = await asyncio.wrap_future(
            _worker.thread.submit(_worker.match, self._pattern, block, limit_s)
        )
        self._budget_s = limit_s - used_s
        return matches

    def close(self) -> None:
        """Tell the regular expression worker process that this filter no longer needs it."""
        if not self._is_plain:
            _worker.thread.submit(_worker.release)


class MatchContext:
    """Adds the surrounding lines to the matches in consecutive blocks of one log, as `grep -B` and
    `grep -A` do.
    """

    def __init__(self, before: int, after: int) -> None:
        self._before = before
        self._after = after
        self._preceding: deque[bytes] = deque(maxlen=before)
        self._unselected_count = self._remaining_after = 0
        self._last_timestamp = b""

    def expand(self, block: bytes, matches: bytes) -> bytes:
        """Return `matches`, which are lines of `block`, with their context. No line is repeated."""
        if not self._before and not self._after:
            return matches
        matching = set(matches.split(b"\n"))
        selected = []
        for line in block.split(b"\n")[:-1]:
            if line and line in matching:
                if self._last_timestamp and self._unselected_count > self._before:
                    # With a later timestamp, a reader that resumes here would skip a line.
                    selected.append(b"%b %b --" % (self._last_timestamp, GAP_STREAM.encode()))
                selected += self._preceding
                self._preceding.clear()
                self._unselected_count, self._remaining_after = 0, self._after
            elif self._remaining_after:
                self._remaining_after -= 1
            else:
                self._preceding.append(line)
                self._unselected_count += 1
                continue
            selected.append(line)
            self._last_timestamp = line[:TIMESTAMP_BYTES]
        return b"".join([line + b"\n" for line in selected])

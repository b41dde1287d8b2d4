"""Convert the lines of a log file to the records that an export sends. Pure."""

from __future__ import annotations

import calendar
import re
import time
from collections.abc import Mapping, Sequence
from typing import NamedTuple

LogRecord = tuple[int, str, str, bool]
"""A line's time in nanoseconds, its stream, its text, and whether the stream's next record
continues it. A plain tuple, because one is made for every line.
"""
_LINE_RE = re.compile(
    r"^(\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d)\.(\d{6})Z (stdout|stderr)([ +])(.*)$",
    re.MULTILINE | re.ASCII,
)


class ResourceLogs(NamedTuple):
    """Records of one log, with its resource attributes."""

    attributes: Mapping[str, str]
    records: Sequence[LogRecord]


def parse_records(block: bytes) -> list[LogRecord]:
    """Return the records of a block, with the parts of each long line joined.

    Invalid UTF-8 becomes U+FFFD, as it does in `mill logs`.
    """
    records: list[LogRecord] = []
    unfinished: dict[str, int] = {}  # the index of each stream's record that is continued
    last_second = ""
    second_ns = 0
    for second, us, stream, mark, text in _LINE_RE.findall(block.decode(errors="replace")):
        if second != last_second:
            last_second = second
            second_ns = calendar.timegm(time.strptime(second, "%Y-%m-%dT%H:%M:%S")) * 10**9
        is_partial = mark == "+"
        index = unfinished.pop(stream, len(records))
        if index < len(records):
            time_ns, _, start, _ = records[index]
            records[index] = time_ns, stream, start + text, is_partial
        else:
            records.append((second_ns + int(us) * 1000, stream, text, is_partial))
        if is_partial:
            unfinished[stream] = index
    return records

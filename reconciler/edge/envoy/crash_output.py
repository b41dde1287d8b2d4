"""Turn the output of a failed Envoy into a reason that fits into an alarm."""

from __future__ import annotations

import re

MAX_LINES = 4
MAX_LINE_CHARS = 300
_LOG_PREFIX_RE = re.compile(r"^(\[[^\]]*\] ?)+")
"""Matches a line's time, thread, level and source. They are removed, so that a repeated crash gives
the same message.
"""
_BACKTRACE_RE = re.compile(r"#\d+: |Backtrace \(|Envoy version: |Address mapping: |\s*$")
_DEPRECATION_SOURCE = "message_validator_impl.cc"
"""The source file of Envoy's warnings about deprecated and experimental settings, which it prints
at every start.
"""
_ADDRESS_SPACE_HINT = (
    "Envoy cannot reserve its memory. It needs a kernel with 48-bit virtual addresses, which "
    "Raspberry Pi OS lacks on the Pi 4 and older models, and no limit by `ulimit -v`"
)


def describe_envoy_output(output: str) -> str:
    """Return the last messages in `output` as one line, without stack frames."""
    distinct = dict.fromkeys(reversed(_list_messages(output)))
    last = " | ".join(reversed(list(distinct)[:MAX_LINES]))
    if "MmapAligned() failed" in last:
        return _ADDRESS_SPACE_HINT
    return f"Envoy's last output: {last}" if last else "Envoy printed no reason"


def _list_messages(output: str) -> list[str]:
    """Return the log's messages. After a backtrace, Envoy dumps the connection that it was serving
    in lines without a prefix. They are left out, because they can contain a visitor's headers.
    """
    messages = []
    is_after_backtrace = False
    for line in output.splitlines():
        if prefix := _LOG_PREFIX_RE.match(line):
            is_after_backtrace = "[backtrace]" in prefix[0]
        elif is_after_backtrace:
            continue
        message = line[prefix.end() :] if prefix else line
        if not _BACKTRACE_RE.match(message) and _DEPRECATION_SOURCE not in line:
            messages.append(message[:MAX_LINE_CHARS])
    return messages

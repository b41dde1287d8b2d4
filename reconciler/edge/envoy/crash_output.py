"""Turn the output of a failed Envoy into a reason that fits into an alarm."""

from __future__ import annotations

import re

MAX_LINES = 4
MAX_LINE_CHARS = 300
_LOG_PREFIX_RE = re.compile(r"^(\[[^\]]*\] ?)+")
"""The time, thread, level and source. Without them, a repeated crash gives the same message."""
_BACKTRACE_RE = re.compile(r"#\d+: |Backtrace \(|Envoy version: |Address mapping: |\s*$")
_ADDRESS_SPACE_HINT = (
    "Envoy cannot reserve its memory. It needs a kernel with 48-bit virtual addresses, which "
    "Raspberry Pi OS lacks on the Pi 4 and older models, and no limit by `ulimit -v`"
)


def describe_envoy_output(output: str) -> str:
    """Return the last messages in `output` as one line, without stack frames."""
    messages = [_LOG_PREFIX_RE.sub("", line) for line in output.splitlines()[-100:]]
    distinct = dict.fromkeys(
        message[:MAX_LINE_CHARS]
        for message in reversed(messages)
        if not _BACKTRACE_RE.match(message)
    )
    last = " | ".join(reversed(list(distinct)[:MAX_LINES]))
    if "MmapAligned() failed" in last:
        return _ADDRESS_SPACE_HINT
    return f"Envoy's last output: {last}" if last else "Envoy printed no reason"

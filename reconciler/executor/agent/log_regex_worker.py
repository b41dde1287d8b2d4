"""The child process in which users' regular expressions are compiled and matched.

It runs as a script and imports only the standard library, so it starts fast. The kernel kills it
if a request exceeds its CPU time. `logsearch.py` is the parent. Its argument is a pattern for the
parts of a line that are not searched.
"""

from __future__ import annotations

import re
import resource
import signal
import struct
import sys
import time

REQUEST_HEADER = struct.Struct("!dII")
"""The CPU seconds allowed and the sizes of the pattern and the block, which both follow."""
RESPONSE_HEADER = struct.Struct("!?dI")
"""Whether the pattern is valid, the CPU seconds used, and the size of the lines or the error."""
MAX_MEMORY_BYTES = 256 << 20


def extract_log_message(line: bytes) -> bytes:
    """Return a line of a log file without its timestamp and stream."""
    return line.split(b" ", 2)[-1]


def remove_styles(block: bytes, styles: re.Pattern[bytes]) -> bytes:
    """Return the same lines without `styles`. Most logs have none, and skip the slower regex."""
    return styles.sub(b"", block) if b"\x1b" in block or b"\r" in block else block


def _match(pattern: str, block: bytes, styles: re.Pattern[bytes]) -> tuple[bool, bytes]:
    try:
        search = re.compile(pattern).search
    except (re.error, OverflowError, RecursionError, ValueError) as error:
        return False, str(error).encode()
    visible_block = remove_styles(block, styles)
    return True, b"".join(
        [
            line + b"\n"
            for line, visible in zip(
                block.split(b"\n")[:-1], visible_block.split(b"\n"), strict=False
            )
            if search(extract_log_message(visible).decode(errors="replace"))
        ]
    )


def main() -> None:
    """Match log lines against the regular expressions that the parent process sends, until standard
    input is closed.
    """
    resource.setrlimit(resource.RLIMIT_AS, (MAX_MEMORY_BYTES, MAX_MEMORY_BYTES))
    signal.signal(signal.SIGPROF, signal.SIG_DFL)
    styles = re.compile(sys.argv[1].encode())
    requests = sys.stdin.buffer
    responses = sys.stdout.buffer
    while header := requests.read(REQUEST_HEADER.size):
        limit_s, pattern_bytes, block_bytes = REQUEST_HEADER.unpack(header)
        pattern = requests.read(pattern_bytes).decode()
        block = requests.read(block_bytes)
        started_s = time.thread_time()
        signal.setitimer(signal.ITIMER_PROF, limit_s)
        is_valid, body = _match(pattern, block, styles)
        signal.setitimer(signal.ITIMER_PROF, 0)
        responses.write(
            RESPONSE_HEADER.pack(is_valid, time.thread_time() - started_s, len(body)) + body
        )
        responses.flush()


if __name__ == "__main__":
    main()

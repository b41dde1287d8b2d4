"""Read a backup store's key or password from a file."""

from __future__ import annotations

import sys
from pathlib import Path

from reconciler.errors import Malformed, NotFound
from reconciler.util.text import decode_text

MAX_KEY_BYTES = 64 * 1024


def read_secret_file(file: Path | None) -> str | None:
    """Read a secret from a file or standard input, without the trailing newline that
    editors add.
    """
    if file is None:
        return None
    try:
        data = (
            sys.stdin.buffer.read(MAX_KEY_BYTES + 1)
            if str(file) == "-"
            else file.read_bytes()[: MAX_KEY_BYTES + 1]
        )
    except OSError as error:
        raise NotFound(f"cannot read {file}: {error.strerror}", hint="check the path") from error
    text = decode_text(data[:MAX_KEY_BYTES], str(file)).replace("\r\n", "\n").strip()
    if not text or len(data) > MAX_KEY_BYTES:
        raise Malformed(
            "the file is empty" if not text else "the file exceeds the limit of 64 KiB",
            at=str(file),
            hint="check that this is the right file",
        )
    return text

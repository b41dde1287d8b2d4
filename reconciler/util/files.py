"""Write private files atomically, and decode text files saved by users' editors."""

from __future__ import annotations

import os
import re
import stat
from pathlib import Path


def write_private_file(path: Path, data: bytes) -> None:
    """Atomically replace a file, make it readable only by its owner and sync it to disk."""
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    path.parent.chmod(stat.S_IRWXU)
    temporary = path.with_name(f".{path.name}.{os.getpid()}")
    descriptor = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
    with os.fdopen(descriptor, "wb") as file:
        file.write(data)
        file.flush()
        os.fsync(file.fileno())
    temporary.replace(path)


def sync_directory(path: Path) -> None:
    """Fsync a directory, so that renames into it survive a power failure."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def is_same_file(path: str, other: str | Path) -> bool:
    """Return True if the paths are the same file or have equal contents. Follows symlinks,
    including /proc/PID/exe.
    """
    import filecmp  # every command imports this module

    return os.path.samefile(path, other) or filecmp.cmp(path, other, shallow=False)


def owner_only_file_opener(path: str, flags: int) -> int:
    """Open a file that is created with mode 0600. For use as the `opener` of `open`."""
    return os.open(path, flags, 0o600)


# -- text saved by editors and shells, including on Windows ----------------------------------------

_BYTE_ORDER_MARKS = (
    (b"\xef\xbb\xbf", "utf-8"),
    (b"\xff\xfe", "utf-16-le"),
    (b"\xfe\xff", "utf-16-be"),
)
_CONTROL_CHAR_RE = re.compile("[\x00-\x08\x0b\x0c\x0e-\x1f]")


def decode_text(data: bytes) -> str:
    """Decode text according to its byte-order mark, or as UTF-8 if it has none. Raises
    UnicodeDecodeError.
    """
    for bom, encoding in _BYTE_ORDER_MARKS:
        if data.startswith(bom):
            return data[len(bom) :].decode(encoding)
    return data.decode()


def parse_value_file(data: bytes) -> tuple[str, tuple[str, ...]]:
    """Decode the bytes of a file that holds one value, such as a secret. Return the value, and a
    description of each removed part that the user may not expect.

    Removes a byte-order mark and the newline after a single line. Multi-line values keep their
    final newline, because ssh rejects a key without it. Binary data is left unchanged. Raises
    UnicodeDecodeError.
    """
    text = decode_text(data)
    if _CONTROL_CHAR_RE.search(text):
        return data.decode(), ()
    removed = (
        ("its byte-order mark",) if data[:2] in (b"\xef\xbb", b"\xff\xfe", b"\xfe\xff") else ()
    )
    if is_multiline(text):
        return text, removed
    if text.endswith("\r\n"):
        return text[:-2], (*removed, "its trailing newline (CRLF)")
    return text.removesuffix("\n"), removed


def is_multiline(text: str) -> bool:
    """Return True if a value has several lines, in which case its final newline is part of it."""
    return "\n" in text.rstrip("\r\n")


def read_kernel_file(path: str) -> str:
    """Return the first 16 KiB of a file in /proc or /sys. Raises OSError.

    This takes three system calls, and a fraction of the time of `Path.read_text`.
    """
    descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        return os.read(descriptor, 16 << 10).decode()
    finally:
        os.close(descriptor)

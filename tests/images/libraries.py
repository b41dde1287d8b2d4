"""Find the shared libraries that an image needs for this machine's programs."""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

_DYNAMIC_EXIT_CODES = (0, 2)
"""What `ld.so --verify` returns for a dynamic program, and for a library."""


def list_libraries(*files: Path) -> set[Path]:
    """Return the loader and the libraries of those files that are dynamically linked.

    `ldd` also uses the loader's cache, which an image lacks. That may name libraries outside the
    default directories, such as those of a newer compiler.
    """
    listing = "".join(
        _run_loader("--inhibit-cache", "--list", file.absolute()).stdout
        for file in files
        if _run_loader("--verify", file.absolute()).returncode in _DYNAMIC_EXIT_CODES
    )
    return set(map(Path, re.findall(r"(/\S+)(?: => ld\.so)? \(0x", listing)))


def _run_loader(*arguments: str | Path) -> subprocess.CompletedProcess[str]:
    return subprocess.run(["ld.so", *arguments], capture_output=True, text=True, check=False)

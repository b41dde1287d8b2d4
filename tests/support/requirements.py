"""Skip the tests for which this machine lacks privileges or programs.

Mark a test that needs root with `containers`. Any other test is skipped if it cannot start one of
`OPTIONAL_PROGRAMS`; use the marker `programs` if mill starts the program, and handles the error.
"""

from __future__ import annotations

import contextlib
import functools
import os
import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

NO_PRIVILEGES = "cannot run containers without "
NO_PROGRAM = "not installed: "
"""The beginnings of the reasons for such skips, by which the runner counts them."""
OPTIONAL_PROGRAMS = (
    *("apt-ftparchive", "curl", "dig", "docker-registry", "gpg", "gpgconf", "ip", "pebble", "ps"),
    *("pebble-challtestsrv", "restic", "ssh", "ssh-keygen", "tcc"),
)
"""Programs that `make test` installs only if it runs as root."""
_SCRIPT = Path(__file__).parents[2] / "scripts/missing-privileges.sh"
_ORIGINAL_PATH = os.environ.get("PATH", os.defpath)


@functools.cache
def privilege_skip_reason() -> str:
    """Return the reason why this process may not run containers, or "" if it may."""
    missing = subprocess.check_output(
        ["bash", _SCRIPT], env={"PATH": _ORIGINAL_PATH}, text=True
    ).strip()
    return missing and NO_PRIVILEGES + missing


def program_skip_reason(*programs: str) -> str:
    """Return a reason that names the first missing program, or "" if all are installed."""
    for program in programs:
        if shutil.which(program, path=_ORIGINAL_PATH) is None:
            return NO_PROGRAM + program
    return ""


def require_privileges() -> None:
    """Skip the calling test or fixture if this process may not run containers."""
    if reason := privilege_skip_reason():
        pytest.skip(reason)


def require_programs(*programs: str) -> None:
    """Skip the calling test or fixture if a program is missing."""
    if reason := program_skip_reason(*programs):
        pytest.skip(reason)


@contextlib.contextmanager
def skip_if_program_is_missing() -> Iterator[None]:
    """Turn the error for an optional program that is not installed into a skip."""
    try:
        yield
    except FileNotFoundError as error:
        if error.filename in OPTIONAL_PROGRAMS and (reason := program_skip_reason(error.filename)):
            pytest.skip(reason)
        raise


def find_skip_reason(item: pytest.Item) -> str:
    """Return the first requirement in a test's markers that is not met, or ""."""
    if item.get_closest_marker("containers") and privilege_skip_reason():
        return privilege_skip_reason()
    programs = [name for marker in item.iter_markers("programs") for name in marker.args]
    if item.get_closest_marker("browser"):
        programs.append("chromium")
    return program_skip_reason(*programs)

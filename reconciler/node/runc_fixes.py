"""Detect a runc that lacks the fixes for known container escapes."""

from __future__ import annotations

import contextlib
import gzip
import re
import shutil
import subprocess
from functools import lru_cache
from pathlib import Path

from reconciler.executor.rpc.messages import MachineFault

ESCAPES = ("CVE-2025-31133", "CVE-2025-52565", "CVE-2025-52881")
FIRST_FIXED_VERSIONS = ((1, 2, 8), (1, 3, 3), (1, 4, 0))
"""The first release of each series that fixes all of `ESCAPES`. Later series have the fixes."""
UNFIXED_PRERELEASE_RE = re.compile(r"1\.4\.0[-~]rc\.?[12]\b")
PACKAGE_CHANGELOG = Path("/usr/share/doc/runc/changelog.Debian.gz")
"""Distributions backport fixes without raising the version, and name them in this file."""
VERSION_TIMEOUT_S = 5.0


def check_runc(changelog: Path = PACKAGE_CHANGELOG) -> MachineFault | None:
    """Return an advisory unless the installed runc is known to have all fixes. This blocks."""
    program = shutil.which("runc")
    if program is None:
        return None  # no advisory is needed: a node refuses to start without runc
    try:
        output = _read_version_output(program, Path(program).stat().st_ctime_ns)
    except OSError, subprocess.SubprocessError:
        output = ""
    match = re.search(r"runc version ((\d+)\.(\d+)\.(\d+)\S*)", output)
    if match is None:
        return MachineFault(
            "runc",
            "cannot tell whether runc has its security fixes: it does not report a version",
            "runc --version",
        )
    version = (int(match[2]), int(match[3]), int(match[4]))
    first_fixed = next((v for v in FIRST_FIXED_VERSIONS if v[:2] >= version[:2]), version)
    if version >= first_fixed and not UNFIXED_PRERELEASE_RE.match(match[1]):
        return None
    backports = _read_changelog(changelog, match[1])
    if not (missing := [name for name in ESCAPES if name not in backports]):
        return None
    return MachineFault(
        "runc",
        f"runc {match[1]} has no known fix for {', '.join(missing)}, by which an image or a build "
        "can escape its container: upgrade runc, or replace it with Docker's package containerd.io",
        "apt-get update && apt-get install --only-upgrade runc",
    )


@lru_cache(maxsize=1)
def _read_version_output(program: str, _changed_ns: int) -> str:
    """Run `runc --version`. The result is cached until the program is replaced."""
    return subprocess.check_output(
        [program, "--version"], text=True, errors="replace", timeout=VERSION_TIMEOUT_S
    )


def _read_changelog(path: Path, version: str) -> str:
    """Return the package's changelog, or "" if it is missing or belongs to another runc."""
    with contextlib.suppress(OSError, EOFError):
        text = gzip.decompress(path.read_bytes()).decode(errors="replace")
        if text.startswith(f"runc ({version}"):
            return text
    return ""

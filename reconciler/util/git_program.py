"""Run the user's git in a checkout."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Sequence
from pathlib import Path

GIT_TIMEOUT_S = 10.0
"""A hotfix is urgent, so it continues without git's result after this timeout."""


def run_git(directory: str | Path, arguments: Sequence[str], stdin: bytes = b"") -> bytes:
    return subprocess.run(
        ["git", *arguments],
        cwd=directory,
        env=os.environ | {"GIT_ALLOW_PROTOCOL": ""},  # a partial clone must not start a fetch
        input=stdin,
        capture_output=True,
        timeout=GIT_TIMEOUT_S,
        check=True,
    ).stdout

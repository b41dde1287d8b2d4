"""Output and error reporting for the demo."""

from __future__ import annotations

import os
import subprocess
import traceback
from pathlib import Path


class DemoError(Exception):
    """A demo step failed. The demo stops, cleans up and prints the error."""


def print_line(text: str = "") -> None:
    print(text, flush=True)


def describe_failure(error: BaseException) -> str:
    """Return the reason for a failed step, with the output of the program that failed."""
    if isinstance(error, BaseExceptionGroup):
        return describe_failure(error.exceptions[0])
    if isinstance(error, DemoError):
        return str(error)
    frames = traceback.extract_tb(error.__traceback__)
    steps = [frame.name for frame in frames if Path(frame.filename).parent == Path(__file__).parent]
    lines = [f"the step {steps[-1]} failed: {str(error) or type(error).__name__}"]
    if isinstance(error, subprocess.CalledProcessError | subprocess.TimeoutExpired):
        lines += [os.fsdecode(output).strip() for output in (error.output, error.stderr) if output]
    return "\n".join(lines)

"""Whether a program handles its stop signal is read from /proc, also behind an init process."""

from __future__ import annotations

import shutil
import signal
import subprocess

import pytest

from reconciler.executor.containerd.containers import _handles_signal, _program_catches_signal


@pytest.mark.parametrize(
    ("program", "trap", "has_init", "catches"),
    [
        ("app", ":", False, True),
        ("app", "-", False, False),
        ("app", ":", True, True),
        ("app", "-", True, False),
        ("node", ":", True, False),
    ],
)
def test_only_the_programs_own_handler_counts(tmp_path, program, trap, has_init, catches):
    command = [shutil.copy("/bin/sh", tmp_path / program), "-c", f"trap {trap} TERM; echo; read a"]
    if has_init:
        command = ["sh", "-c", '"$@"; exit', "init", *command]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        process.stdout.readline()
        assert _program_catches_signal(process.pid, signal.SIGTERM) == catches
        if not has_init:  # a shell blocks all signals for a moment while it starts its child
            assert _handles_signal(process.pid, signal.SIGTERM, False) == catches
    assert _handles_signal(process.pid, signal.SIGTERM, False), "a stop must not wait for it"

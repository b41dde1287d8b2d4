"""Input that a user types or pastes while `mill exec` is still connecting."""

from __future__ import annotations

import os
import select

from reconciler.cli.terminal import _raw_terminal_mode


def test_raw_mode_keeps_input_that_was_typed_earlier() -> None:
    keyboard, terminal = os.openpty()
    try:
        os.write(keyboard, b"ls\n")
        assert select.select([terminal], [], [], 30)[0]
        with _raw_terminal_mode(terminal):
            assert select.select([terminal], [], [], 0)[0]
            assert os.read(terminal, 100) == b"ls\n"
    finally:
        os.close(keyboard)
        os.close(terminal)

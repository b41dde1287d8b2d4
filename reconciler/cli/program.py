"""The entry point of the `mill` executable. Ctrl-C during start-up imports exits without a
traceback.
"""

from __future__ import annotations

import os
import signal

EXIT_INTERRUPTED = 130


def main() -> None:
    """Import the CLI and run the command line."""
    signal.signal(signal.SIGINT, _exit_interrupted)
    import reconciler.cli.main

    signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        reconciler.cli.main.main()
    finally:
        # No traceback during interpreter shutdown either.
        signal.signal(signal.SIGINT, _exit_interrupted)


def _exit_interrupted(_signal: int, _frame: object) -> None:
    os._exit(EXIT_INTERRUPTED)

"""`python -m reconciler.node CONFIG NAME` runs one node of `mill dev` until SIGTERM."""

from __future__ import annotations

import gc
import sys

gc.disable()  # until everything is imported; see `run_node_until_stopped`

from reconciler.util.optional_imports import TERMINAL_LIBRARIES, hide_modules  # noqa: E402  # imports create no garbage

with hide_modules(*TERMINAL_LIBRARIES):
    from reconciler.node.process_lifecycle import main

raise SystemExit(main(sys.argv[1:]))

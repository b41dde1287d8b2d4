"""Run a companion (the DNS server or log writer process): `python -m reconciler.companion MODULE
[LABEL]`.

The agent finds a running companion by the MODULE argument in its command line.
"""

from __future__ import annotations

import importlib
import sys

from reconciler.util.optional_imports import hide_modules, stub_module

# asyncio, msgspec and hashlib work without these modules, which saves 2 MB per companion. dnspython
# would load another 2 MB of modules to check the versions of optional dependencies that are not
# used here.
with hide_modules("ssl", "_hashlib", "typing_extensions"), stub_module("importlib.metadata"):
    program = importlib.import_module(sys.argv[1])

raise SystemExit(program.main())

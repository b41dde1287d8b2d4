"""Hide optional dependencies during an import, to save start-up time and memory."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from types import ModuleType

TERMINAL_LIBRARIES = ("click", "rich", "pygments", "watchfiles")
"""Optional imports of structlog, httpx and uvicorn, for colours, command lines and auto-reload.
They cost each node 6 MB and 50 ms at startup.
"""


@contextmanager
def stub_module(library: str, **names: object) -> Iterator[None]:
    """Temporarily replace `library` with a stub that has only `names`, unless it is already
    imported.
    """
    if library in sys.modules:
        yield
        return
    sys.modules[library] = module = ModuleType(library)
    vars(module).update(names)
    try:
        yield
    finally:
        del sys.modules[library]


@contextmanager
def hide_modules(*libraries: str) -> Iterator[None]:
    """Temporarily make importing `libraries` fail as if they were not installed.

    Works by setting None in `sys.modules` (Python language reference, 5.3.1).
    """
    hidden = [name for name in libraries if name not in sys.modules]
    sys.modules.update(dict.fromkeys(hidden))  # type: ignore[arg-type]  # None is intentional
    try:
        yield
    finally:
        for name in hidden:
            del sys.modules[name]

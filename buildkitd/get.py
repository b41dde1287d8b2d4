"""`python3 -m buildkitd.get`: print the path of BuildKit's daemon, compiling it if necessary.

For `make install` and `make package`, which run before mill's dependencies are installed or for
another architecture. Users run `mill buildkit install`.
"""

from __future__ import annotations

import argparse
import signal
import sys
from pathlib import Path

from reconciler.buildkitd.compiler import (
    HOST_ARCHITECTURE,
    compiled_program_cache_path,
    create_buildkitd_symlink,
    ensure_compiled,
    find_go,
)
from reconciler.errors import MillError

__all__ = ["ensure_compiled", "find_go"]


def main() -> int:
    """Print the path and return 0, or print the error and return 1."""
    parser = argparse.ArgumentParser(description="BuildKit's daemon")
    parser.add_argument("--arch", default=HOST_ARCHITECTURE, help="amd64 or arm64")
    parser.add_argument("--into", type=Path, help="a directory that gets a link to it")
    parser.add_argument("--kept", action="store_true", help="only check whether it is cached")
    options = parser.parse_args()
    if options.kept and not compiled_program_cache_path(options.arch).exists():
        return 1
    try:
        program = ensure_compiled("buildkitd", options.arch)
    except MillError as error:
        print(f"error: {error}; {error.hint}", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        return 128 + signal.SIGINT
    if options.into:
        create_buildkitd_symlink(program, options.into)
    print(program)
    return 0


if __name__ == "__main__":
    sys.exit(main())

"""Find a statically linked busybox for test images."""

from __future__ import annotations

import functools
import subprocess
import tempfile
from pathlib import Path

from tests.images.compile import IMAGE_CACHE_DIR
from tests.images.system_packages import run_apt, run_package_tool


@functools.cache
def find_busybox() -> Path:
    """Return the installed busybox if it is static, or else a downloaded one.

    Most Debian systems have the package `busybox`, which installing `busybox-static` would remove.
    """
    installed, cached = Path("/bin/busybox"), IMAGE_CACHE_DIR / "busybox"
    is_dynamic = not subprocess.run(["ldd", installed], capture_output=True, check=False).returncode
    if installed.exists() and not is_dynamic:
        return installed
    if not cached.exists():
        IMAGE_CACHE_DIR.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=IMAGE_CACHE_DIR) as name:
            directory = Path(name)
            run_apt("apt-get", "download", "-q", "busybox-static", directory=directory)
            run_package_tool("dpkg-deb", "-x", str(next(directory.glob("*.deb"))), name)
            next(directory.rglob("bin/busybox")).replace(cached)
    return cached

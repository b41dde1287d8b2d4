"""Compile the static test server with the tools available on Debian 12.

tcc cannot link glibc statically ("Unknown relocation type for got: 23"), but it can link musl.
Installing musl-dev would pull in gcc, so the package is only downloaded and unpacked. The
executable is cached under `.venv` across test runs.
"""

from __future__ import annotations

import errno
import fcntl
import functools
import hashlib
import shutil
import subprocess
import tempfile
from pathlib import Path

from reconciler.oci.image import detect_host_platform

HOST_ARCH = detect_host_platform().architecture
"""This machine's architecture, as named by OCI images and Debian."""
_GCC_ARCH_NAMES = {"amd64": "x86_64", "arm64": "aarch64"}
SOURCE = Path(__file__).with_name("server.c")
IMAGE_CACHE_DIR = Path(__file__).parents[2] / ".venv/images"
_COMMAND_TIMEOUT_S = 120


@functools.cache
def compile_server(arch: str = HOST_ARCH) -> bytes:
    """Return the server executable, built with gcc and glibc (1 MB) or else tcc and musl (84 KB).

    Needs Debian's `tcc`, or `gcc` and `libc6-dev`; raises FileNotFoundError otherwise. For
    cross-compiling, Debian has `gcc-aarch64-linux-gnu` and `libc6-dev-arm64-cross`.
    """
    key = hashlib.sha256(SOURCE.read_bytes() + Path(__file__).read_bytes()).hexdigest()[:16]
    cached_path = IMAGE_CACHE_DIR / f"server-{arch}-{key}"
    IMAGE_CACHE_DIR.mkdir(parents=True, exist_ok=True)
    with cached_path.with_suffix(".lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # several lanes need it at their start
        if not cached_path.exists():
            temp_path = cached_path.with_suffix(".new")
            temp_path.write_bytes(_compile(arch))
            temp_path.replace(cached_path)
    return cached_path.read_bytes()


def _compile(arch: str) -> bytes:
    if arch != HOST_ARCH:
        return compile_with_gcc(f"{_GCC_ARCH_NAMES[arch]}-linux-gnu-gcc")
    reasons = []
    for compiler in (compile_with_gcc, compile_with_tcc):  # tcc needs a download
        try:
            return compiler()
        except (OSError, subprocess.SubprocessError) as error:
            stderr = getattr(error, "stderr", None) or b""
            reasons.append(f"{compiler.__name__}: {error} {stderr.decode(errors='replace')[-300:]}")
    message = "no static C compiler: apt-get install tcc. " + "; ".join(reasons)
    raise FileNotFoundError(errno.ENOENT, message, "tcc")


def compile_with_tcc() -> bytes:
    """Compile the server with tcc against Debian's musl."""
    if shutil.which("tcc") is None:
        raise FileNotFoundError("tcc is not installed")
    with tempfile.TemporaryDirectory() as name:
        directory = Path(name)
        _run("apt-get", "download", "-q", "musl-dev", directory=directory)
        (package,) = directory.glob("musl-dev_*.deb")
        _run("dpkg-deb", "-x", str(package), "musl", directory=directory)
        (libc,) = directory.glob("musl/usr/lib/*/libc.a")
        lib, include = libc.parent, directory / "musl/usr/include" / libc.parent.name
        start, end = [str(lib / "crt1.o"), str(lib / "crti.o")], [str(libc), str(lib / "crtn.o")]
        flags = ["-nostdinc", "-nostdlib", "-static", f"-I{include}"]
        _run("tcc", *flags, "-o", "server", *start, str(SOURCE), *end, directory=directory)
        return (directory / "server").read_bytes()


def compile_with_gcc(gcc: str = "gcc") -> bytes:
    """Compile the server with gcc against glibc."""
    with tempfile.TemporaryDirectory() as name:
        flags = ["-static", "-O2", "-s", "-Wall", "-Wextra", "-Werror"]
        _run(gcc, *flags, "-o", "server", str(SOURCE), directory=Path(name))
        return (Path(name) / "server").read_bytes()


def _run(*command: str, directory: Path) -> None:
    subprocess.run(
        command, cwd=directory, check=True, capture_output=True, timeout=_COMMAND_TIMEOUT_S
    )

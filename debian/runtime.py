"""Assemble /usr/lib/mill: the Python of `python.lock`, the packages of `requirements.lock`, mill
and BuildKit. Nothing that goes into it is run, so it can be for another architecture and system.
"""

from __future__ import annotations

import os
import re
import shutil
import struct
import sys
from pathlib import Path

from debian.bytecode import compile_package
from debian.tools import ROOT, BuildTools, list_server_packages, run_step, show_progress
from reconciler.buildkitd.compiler import compiled_program_cache_path, ensure_compiled
from reconciler.errors import MillError

PREFIX = Path("/usr/lib/mill")
PYTHON_VERSION = (ROOT / ".python-version").read_text().strip()
PYTHON = f"python{PYTHON_VERSION}"
GLIBC_MINOR = 36
"""The glibc of Debian 12, which is the oldest of the supported systems."""
CONDA_PACKAGES = (
    *("python", "openssl", "bzip2", "libexpat", "libffi", "liblzma", "libmpdec", "libzlib", "zstd"),
)
"""The rest of `python.lock` serves only `OMITTED_MODULES`."""
OMITTED_MODULES = (
    *("curses", "ensurepip", "idlelib", "pydoc_data", "readline", "sqlite3", "test", "tkinter"),
    *("turtle", "xx"),
)
"""The prefixes of the standard library's modules that only developers need."""
_CONDA_BUILD_DIR_RE = re.compile(rb"/home/conda(/feedstock_root/build_artifacts/[\w.-]+)?")
_CONDA_PLACEHOLDER = b"_placehold_placehold"


def assemble_runtime(tools: BuildTools, directory: Path, architecture: str, wheel: Path) -> None:
    """Write the files that the package installs in `PREFIX` to `directory`."""
    library = directory / "lib" / PYTHON
    site = library / "site-packages"
    show_progress(f"fetching Python {PYTHON_VERSION} for {architecture}")
    _install_python(tools, directory, architecture)
    show_progress("fetching the Python packages")
    _install_packages(tools, site, architecture, wheel)
    show_progress("compiling the Python modules")
    run_step(
        "compile the Python modules",
        *(sys.executable, "-I", "-m", "compileall", "-q", "-j0", "-s", directory, "-p", PREFIX),
        *("--invalidation-mode=unchecked-hash", "-x", "/site-packages/reconciler/", library),
    )
    compile_package(site / "reconciler", PREFIX / site.relative_to(directory) / "reconciler")
    shutil.copy(_compile_buildkit(tools, architecture), directory / "bin/buildkitd")
    (directory / "bin/mill").write_text(
        f"#!{PREFIX}/bin/python3\nfrom reconciler.cli.program import main\nmain()\n"
    )
    (directory / "bin/mill").chmod(0o755)


def _install_python(tools: BuildTools, directory: Path, architecture: str) -> None:
    unpacked = tools.work_dir / "python"
    tools.fetch_from_conda(
        *("python", unpacked, "--prefix", PREFIX, "--architecture", architecture),
        *("--only", *CONDA_PACKAGES),
    )
    library = unpacked / "lib" / PYTHON
    for path in [*library.iterdir(), *library.glob("lib-dynload/*")]:
        if path.name.lstrip("_").startswith((*OMITTED_MODULES, "config-")):
            _remove(path)
    for pattern in ("**/__pycache__", "*.orig", "_sysconfigdata_*_conda_*"):
        for path in list(library.glob(pattern)):
            _remove(path)
    for pattern in (f"bin/{PYTHON}", f"lib/{PYTHON}", "lib/*.so.*", "share/licenses", "ssl"):
        for path in list(unpacked.glob(pattern)):
            target = directory / path.relative_to(unpacked)
            target.parent.mkdir(parents=True, exist_ok=True)
            path.rename(target)
    shutil.rmtree(unpacked)
    for path in directory.rglob("*"):
        if path.is_file(follow_symlinks=False):
            _remove_build_paths(path)
    for alias in ("python", "python3"):
        (directory / "bin" / alias).symlink_to(PYTHON)
    # This file keeps the packages in a user's home directory out of the search path.
    (directory / "pyvenv.cfg").write_text("include-system-site-packages = false\n")


def _remove_build_paths(path: Path) -> None:
    """Take the directories of conda-forge's build machine out of one of its files.

    They are below /home, where a user of the server could create them. Raises MillError if the file
    still names the prefix that it was built for, from which it could load code.
    """
    data = bytearray(path.read_bytes())
    if _CONDA_PLACEHOLDER in data:
        raise MillError(
            f"cannot relocate {path.name}: it names a directory of its build machine",
            hint="lock another build of its package in python.lock",
        )
    if data.startswith(b"\x7fELF"):
        _blank_debug_sections(data)
    # Slashes keep the length, and thereby the offsets in a binary.
    path.write_bytes(_CONDA_BUILD_DIR_RE.sub(lambda m: b"/usr/src".rjust(len(m[0]), b"/"), data))


def _blank_debug_sections(elf: bytearray) -> None:
    """Zero the debug information of a 64-bit ELF file, a tenth of the compressed package."""
    (table,) = struct.unpack_from("<Q", elf, 0x28)
    entry_size, count, names_index = struct.unpack_from("<HHH", elf, 0x3A)
    (names,) = struct.unpack_from("<Q", elf, table + names_index * entry_size + 0x18)
    for entry in range(table, table + count * entry_size, entry_size):
        name, offset, size = struct.unpack_from("<I20xQQ", elf, entry)
        if elf.startswith(b".debug_", names + name):
            elf[offset : offset + size] = bytes(size)
            struct.pack_into("<Q", elf, entry + 0x20, 0)  # the section's size


def _install_packages(tools: BuildTools, site: Path, architecture: str, wheel: Path) -> None:
    machine = {"amd64": "x86_64", "arm64": "aarch64"}[architecture]
    tags = [*(f"manylinux_2_{minor}" for minor in range(GLIBC_MINOR, 16, -1)), "manylinux2014"]
    options = [
        *("--target", site, "--python-version", PYTHON_VERSION, "--implementation=cp"),
        f"--abi=cp{PYTHON_VERSION.replace('.', '')}",
        *(f"--platform={tag}_{machine}" for tag in tags),
    ]
    # pip would compile any other package that lacks a wheel for this machine, not for the server.
    tools.install_locked(
        list_server_packages(), *options, "--only-binary=:all:", "--no-binary=pysyncobj"
    )
    shutil.rmtree(site / "bin")
    tools.run_pip("install", "--no-compile", *options, wheel)
    # These files name this machine's directories.
    for pattern in ("bin", "*.dist-info/RECORD", "*.dist-info/direct_url.json"):
        for path in list(site.glob(pattern)):
            _remove(path)


def _compile_buildkit(tools: BuildTools, architecture: str) -> Path:
    if not compiled_program_cache_path(architecture).exists() and not shutil.which("go"):
        show_progress("fetching Go")
        tools.fetch_from_conda("go", tools.work_dir / "go")
        os.environ["PATH"] = f"{tools.work_dir}/go/bin:{os.environ.get('PATH', os.defpath)}"
    return ensure_compiled("buildkitd", architecture)


def _remove(path: Path) -> None:
    if path.is_dir():
        shutil.rmtree(path)
    else:
        path.unlink()

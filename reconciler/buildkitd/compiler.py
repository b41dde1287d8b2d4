"""Compiles BuildKit's programs, once for each version, into a cache outside of the installation.

`go.mod` and `go.sum` in this directory pin every module, so Go accepts nothing else from a proxy.
"""

from __future__ import annotations

import contextlib
import fcntl
import hashlib
import json
import os
import platform
import re
import shutil
import subprocess
import sys
import tempfile
from collections import deque
from collections.abc import Iterator
from pathlib import Path

from reconciler.errors import MillError

PACKAGE_DIR = Path(__file__).resolve().parent
BUILDKIT_GO_MODULE = "github.com/moby/buildkit"
ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64", "arm64": "arm64"}
"""Go's name for each name that Linux or macOS has for a processor."""
HOST_ARCHITECTURE = ARCHITECTURES.get(platform.machine(), "")
MIN_GO_WITH_TOOLCHAIN_SWITCHING = (1, 21)
"""From this version on, Go itself downloads the newer toolchain that a `go.mod` requires."""
STEPS_PER_DOT = 50
_GO_STEP_RE = re.compile(r"go: downloading .*|[\w./~-]+")
"""A line of `go build -v` that reports a download or a compiled package."""


class BuildKitCompileError(MillError):
    """BuildKit cannot be compiled on this machine."""

    problem_type = "compile-error"


def ensure_compiled(name: str, architecture: str = HOST_ARCHITECTURE) -> Path:
    """Return the path of a BuildKit program, compiling it if necessary. Raises BuildKitCompileError
    on failure.
    """
    if not architecture:
        raise BuildKitCompileError(
            f"cannot compile BuildKit for {platform.machine()}",
            hint="build images on an amd64 or arm64 node",
        )
    program = compiled_program_cache_path(architecture, name)
    if not program.exists():
        with _compile_lock(program):
            if not program.exists():
                _show_progress(f"compiling {name} {buildkit_version()} (some minutes, once) ")
                try:
                    _compile(program)
                finally:
                    _show_progress("\n")
    return program


@contextlib.contextmanager
def announce_installation() -> Iterator[None]:
    """Make this machine's builds wait for BuildKit, until the block or the process ends."""
    path = _get_announcement_path()
    path.parent.mkdir(parents=True, exist_ok=True)
    with path.open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_SH)
        yield


def is_being_installed() -> bool:
    try:
        with _get_announcement_path().open() as lock:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        return isinstance(error, BlockingIOError)
    return False


def _get_announcement_path() -> Path:
    return compiled_program_cache_path(HOST_ARCHITECTURE).with_name("installation.lock")


def create_buildkitd_symlink(program: Path, directory: Path) -> None:
    """Create the symlink `buildkitd` in a directory, pointing to `program`."""
    path = directory / "buildkitd"
    path.unlink(missing_ok=True)
    path.symlink_to(program)


def compiled_program_cache_path(architecture: str, name: str = "buildkitd") -> Path:
    """Return the cache path of a compiled BuildKit program, for the pinned version and the given
    CPU architecture.
    """
    module_files = (PACKAGE_DIR / "go.mod").read_bytes() + (PACKAGE_DIR / "go.sum").read_bytes()
    digest = hashlib.sha256(module_files).hexdigest()[:8]
    directory = (
        Path("/var/cache")
        if os.geteuid() == 0
        else Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    )
    return directory / "mill" / f"{name}-{buildkit_version()}-{digest}-{architecture}"


def buildkit_version() -> str:
    """Return the BuildKit version that `go.mod` pins, such as v0.35.1."""
    match = re.search(rf"{BUILDKIT_GO_MODULE} (\S+)", (PACKAGE_DIR / "go.mod").read_text())
    assert match is not None, "that is what go.mod is for"
    return match[1]


def _go_version() -> str:
    match = re.search(r"(?m)^go (\S+)", (PACKAGE_DIR / "go.mod").read_text())
    assert match is not None, "go mod tidy writes it"
    return match[1]


@contextlib.contextmanager
def _compile_lock(program: Path) -> Iterator[None]:
    """Hold a file lock, so that concurrent installations compile a program only once."""
    program.parent.mkdir(parents=True, exist_ok=True)
    with Path(f"{program}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        yield


def _compile(program: Path) -> None:
    """Compile a BuildKit program with Go and move it to the path `program`.

    Go's caches, about a gigabyte, are discarded unless the environment sets their location.
    """
    with tempfile.TemporaryDirectory(prefix="compile-", dir=program.parent) as directory:
        env = {"GOCACHE": f"{directory}/made", "GOMODCACHE": f"{directory}/fetched", **os.environ}
        env |= {
            "CGO_ENABLED": "0",
            "GOTOOLCHAIN": f"go{_go_version()}",  # also if the installed Go is newer
            "GOOS": "linux",
            "GOARCH": program.name.rpartition("-")[2],
            "GOFLAGS": f"{os.environ.get('GOFLAGS', '')} -trimpath -modcacherw -buildvcs=false",
        }
        name = program.name.partition("-")[0]
        output_path = f"{directory}/{name}"
        _run_go_build(
            [
                find_go(env),
                "build",
                "-v",
                "-o",
                output_path,
                "-ldflags",
                f"-s -w -X {BUILDKIT_GO_MODULE}/version.Version={buildkit_version()}",
                f"{BUILDKIT_GO_MODULE}/cmd/{name}",
            ],
            env,
        )
        os.replace(output_path, program)


def find_go(env: dict[str, str]) -> str:
    """Return the path of a `go` executable that is recent enough to compile BuildKit.

    If the installed Go is too old, as Debian's is, it is used to download a newer toolchain as a
    module.
    """
    go = shutil.which("go")
    if go is None:
        raise BuildKitCompileError(
            "cannot compile BuildKit: Go is not installed",
            hint="install it, then try again: apt-get install golang-go",
        )
    version_output = subprocess.run(
        [go, "version"], check=True, stdout=subprocess.PIPE, text=True, cwd="/"
    ).stdout
    match = re.search(r"go(\d+)\.(\d+)", version_output)
    if match is None or (int(match[1]), int(match[2])) >= MIN_GO_WITH_TOOLCHAIN_SWITCHING:
        return go
    name = f"golang.org/toolchain@v0.0.1-go{_go_version()}.{sys.platform}-{HOST_ARCHITECTURE}"
    download = subprocess.run(
        [go, "mod", "download", "-json", name],
        check=False,
        text=True,
        stdout=subprocess.PIPE,
        env=env,
        cwd="/",
    )
    if download.returncode:
        raise BuildKitCompileError(
            f"cannot compile BuildKit: the download of Go {_go_version()} failed",
            hint="check that this machine reaches proxy.golang.org, or set GOPROXY",
        )
    toolchain_dir = Path(json.loads(download.stdout)["Dir"])
    for file in (*toolchain_dir.glob("bin/*"), *toolchain_dir.glob("pkg/tool/*/*")):
        file.chmod(0o755)  # files in a module are not executable
    return str(toolchain_dir / "bin/go")


def _show_progress(text: str) -> None:
    sys.stderr.write(text)
    sys.stderr.flush()


def _run_go_build(argv: list[str], env: dict[str, str]) -> None:
    """Run the compiler, and show its steps as dots. Its other output explains a failure."""
    errors = deque[str](maxlen=20)
    with subprocess.Popen(
        ["nice", *argv], cwd=PACKAGE_DIR, env=env, stderr=subprocess.PIPE, errors="replace"
    ) as go:
        for number, line in enumerate(go.stderr or ()):
            if not _GO_STEP_RE.fullmatch(line.rstrip()):
                errors.append(line)
            elif number % STEPS_PER_DOT == 0:
                _show_progress(".")
    if go.returncode:
        _show_progress("\n" + "".join(errors).rstrip())
        raise BuildKitCompileError(
            "cannot compile BuildKit: go build failed", hint="its output above has the reason"
        )

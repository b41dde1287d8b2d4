"""Build the Debian package of this source tree: `python -m debian.build [ARCH] [--out FILE]`.

That command is the builder's one entry point, for `make package` and for a client. Run it in the
root of the tree, with a Python that has the client's dependencies, on Linux or macOS. It needs no
root, no git history and no other program. Progress and errors go to standard error.

The lock files decide the contents: `python.lock`, `requirements.lock` and BuildKit's `go.sum`. All
other programs that a node needs come from its distribution.
"""

from __future__ import annotations

import argparse
import re
import shutil
import sys
import tempfile
from pathlib import Path

from click.shell_completion import ShellComplete, get_completion_class

from debian.archive import write_deb
from debian.manual import write_manual
from debian.runtime import GLIBC_MINOR, PREFIX, PYTHON_VERSION, assemble_runtime
from debian.tools import ROOT, BuildTools, run_step, show_progress
from reconciler.buildkitd.compiler import HOST_ARCHITECTURE
from reconciler.cli.main import cli
from reconciler.errors import MillError
from reconciler.version import VERSION

ARCHITECTURES = ("amd64", "arm64")
LOCAL_MAINTAINER = "Local build <root@localhost>"
DEPENDS = (
    f"libc6 (>= 2.{GLIBC_MINOR})",
    "libstdc++6",
    "containerd | containerd.io",
    "runc | containerd.io",
    "iproute2",
    "nftables",
    "wireguard-tools",
    "wireguard-go",
    "util-linux",
    "git",
    "openssh-client",
    "ca-certificates",
    "restic",
    "tini",
    "e2fsprogs",
)
NEEDRESTART_PATH = "etc/needrestart/conf.d/mill.conf"
COMPLETION_PATHS = {
    "bash": "usr/share/bash-completion/completions/mill",
    "zsh": "usr/share/zsh/vendor-completions/_mill",
    "fish": "usr/share/fish/vendor_completions.d/mill.fish",
}
CONTROL_TEMPLATE = """\
Package: mill
Version: {version}
Architecture: {architecture}
Maintainer: {maintainer}
Installed-Size: {size}
Depends: {depends}
Recommends: apparmor, slirp4netns
Section: admin
Priority: optional
Description: GitOps container orchestrator for small clusters
 Deploys services from .mill files in git. Uses a replicated log, containerd and Envoy,
 on one to twenty machines.
"""


def main(arguments: list[str]) -> int:
    """Build the package and print its path. Return the exit code."""
    parser = argparse.ArgumentParser(prog="make package", description="Build the Debian package.")
    parser.add_argument("architecture", nargs="?", choices=ARCHITECTURES, default=HOST_ARCHITECTURE)
    parser.add_argument("--out", type=Path, help="default: dist/mill_VERSION_ARCH.deb")
    options = parser.parse_args(arguments)
    deb_path = options.out or ROOT / "dist" / format_package_name(options.architecture)
    try:
        build_package(options.architecture, deb_path)
    except MillError as error:
        print(f"error: {error}\nhint: {error.hint}", file=sys.stderr)
        return 1
    except OSError as error:
        print(f"error: cannot build the package: {error}", file=sys.stderr)
        print(f"hint: it needs 2 GB in {tempfile.gettempdir()}, or set TMPDIR", file=sys.stderr)
        return 1
    except KeyboardInterrupt:
        return 130
    print(
        f"{deb_path}  ({deb_path.stat().st_size >> 20} MB); install it on a server with: "
        f"apt install ./{deb_path.name}"
    )
    return 0


def format_package_name(architecture: str) -> str:
    return f"mill_{VERSION}_{architecture}.deb"


def build_package(architecture: str, deb_path: Path, maintainer: str = LOCAL_MAINTAINER) -> None:
    """Write the Debian package to `deb_path`. Raises MillError if a step fails."""
    if not sys.version.startswith(f"{PYTHON_VERSION}."):
        raise MillError(
            f"cannot compile the package's modules with Python {sys.version.split()[0]}",
            hint=f"build the package with Python {PYTHON_VERSION}",
        )
    with tempfile.TemporaryDirectory(prefix="mill-package-") as directory:
        tools = BuildTools(Path(directory))
        staging_dir = tools.work_dir / "stage"
        wheel = build_wheel(tools.work_dir / "wheel", tools.python)
        assemble_runtime(tools, staging_dir / PREFIX.relative_to("/"), architecture, wheel)
        install_support_files(staging_dir)
        show_progress(f"writing {deb_path.name}")
        build_deb(staging_dir, architecture, deb_path, maintainer)


def build_wheel(directory: Path, python: str | Path = sys.executable) -> Path:
    """Build mill's wheel in `directory`, with the setuptools of `python`, and return its path."""
    # Build from a copy: setuptools leaves a build directory that would bring deleted files back.
    with tempfile.TemporaryDirectory(prefix="mill-source-") as source:
        shutil.copytree(
            ROOT / "reconciler",
            Path(source) / "reconciler",
            ignore=shutil.ignore_patterns("__pycache__"),
        )
        shutil.copy(ROOT / "pyproject.toml", source)
        run_step(
            "build mill's wheel",
            *(python, "-I", "-m", "pip", "wheel", "--quiet", "--disable-pip-version-check"),
            *("--no-deps", "--no-build-isolation", "-w", directory, source),
        )
    (wheel,) = directory.glob("mill-*.whl")
    return wheel


def install_support_files(staging_dir: Path) -> None:
    """Install the `mill` symlink, systemd unit, shell completions, man page and docs."""
    unit = (ROOT / "reconciler/machine/mill.service").read_text()
    unit = re.sub(r"(?m)^ExecStart=.*", "ExecStart=/usr/bin/mill agent", unit)
    texts = {
        "lib/systemd/system/mill.service": unit.replace(
            "file:///opt/mill/docs", "man:mill(1) file:///usr/share/doc/mill"
        ),
        NEEDRESTART_PATH: (ROOT / "debian/needrestart.conf").read_text(),
    }
    for shell, path in COMPLETION_PATHS.items():
        completer = get_completion_class(shell)(cli, {}, "mill", "_MILL_COMPLETE")
        texts[path] = ShellComplete.source(completer)  # without a warning about a Mac's old bash
    for path, text in texts.items():
        (staging_dir / path).parent.mkdir(parents=True)
        (staging_dir / path).write_text(text)
    (staging_dir / "usr/bin").mkdir()
    (staging_dir / "usr/bin/mill").symlink_to(PREFIX / "bin/mill")
    doc_dir = staging_dir / "usr/share/doc/mill"
    hidden = shutil.ignore_patterns(".*")  # such as the .DS_Store of macOS
    shutil.copytree(ROOT / "docs", doc_dir, copy_function=shutil.copyfile, ignore=hidden)
    for name in ("README.md", "UPGRADE-HISTORY.md"):
        shutil.copyfile(ROOT / name, doc_dir / name)
    write_manual(staging_dir / "usr/share/man/man1/mill.1.gz")


def build_deb(
    staging_dir: Path, architecture: str, deb_path: Path, maintainer: str = LOCAL_MAINTAINER
) -> None:
    """Pack the staged files with the control file and the maintainer scripts."""
    files = [path for path in staging_dir.rglob("*") if path.is_file(follow_symlinks=False)]
    control = CONTROL_TEMPLATE.format(
        version=VERSION,
        architecture=architecture,
        maintainer=maintainer,
        size=sum(path.stat().st_size for path in files) >> 10,
        depends=", ".join(DEPENDS),
    )
    with tempfile.TemporaryDirectory(prefix="mill-control-") as directory:
        Path(directory, "control").write_text(control)
        Path(directory, "conffiles").write_text(f"/{NEEDRESTART_PATH}\n")
        for script in ("preinst", "postinst", "prerm", "postrm"):
            shutil.copyfile(ROOT / "debian" / script, Path(directory, script))
            Path(directory, script).chmod(0o755)
        write_deb(Path(directory), staging_dir, deb_path)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))

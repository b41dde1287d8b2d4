"""Build `dist/mill_VERSION_ARCH.deb` from this checkout: `make package [ARCH=arm64]`.

`FOR_PYTHON=3.12` builds `dist/mill_VERSION_python3.12_ARCH.deb` for a system with another Python,
such as Ubuntu 24.04. That Python is not needed here: the package compiles its bytecode when it is
installed.

The package contains a virtual environment for Debian's Python in /usr/lib/mill, with the packages
in `requirements.lock`, and BuildKit. All other programs come from Debian. It needs a glibc at
least as new as this machine's. All compiled dependencies are wheels and none is run during a
cross-build, so it can also be built for another architecture.
"""

from __future__ import annotations

import argparse
import os
import platform
import re
import shutil
import subprocess
import sys
import tempfile
import tomllib
from collections.abc import Iterator
from dataclasses import dataclass
from importlib.metadata import PackageNotFoundError, requires
from pathlib import Path

from packaging.requirements import Requirement

from debian.manual import write_manual
from reconciler.buildkitd.compiler import ensure_compiled
from reconciler.errors import MillError
from reconciler.machine.installation import render_systemd_unit
from reconciler.version import VERSION

ROOT = Path(__file__).resolve().parents[1]
PYTHON = "/usr/bin/python3"
OLDEST_PYTHON_MINOR = 11
INSTALL_DIR = Path("usr/lib/mill")
WHEEL_ARCHITECTURES = {"amd64": "x86_64", "arm64": "aarch64"}
"""Maps Debian architecture names to the names used in wheel tags."""
DEPENDS = (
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
_PIP = (sys.executable, "-m", "pip", "--disable-pip-version-check", "-q")


@dataclass(frozen=True)
class PackageOptions:
    """The system that a package is built for, and the fields that differ between packages."""

    architecture: str
    python_version: str
    glibc_minor: int
    version_suffix: str = ""
    maintainer: str = "Local build <root@localhost>"


def main(arguments: list[str]) -> int:
    """Build the package, by default for this machine's architecture and Python, and print its path
    and install command.
    """
    parser = argparse.ArgumentParser(prog="make package", description="Build the Debian package.")
    parser.add_argument("architecture", nargs="?", help="amd64 or arm64")
    parser.add_argument("--python", type=_parse_python_version, help="the servers' Python version")
    options = parser.parse_args(arguments)
    os.umask(0o022)
    architecture = options.architecture or _capture_output("dpkg", "--print-architecture").strip()
    if architecture not in WHEEL_ARCHITECTURES:
        print(
            f"error: unsupported architecture {architecture}: expected "
            f"{' or '.join(WHEEL_ARCHITECTURES)}",
            file=sys.stderr,
        )
        return 2
    package = PackageOptions(
        architecture,
        options.python or _local_python_version(),
        int(platform.libc_ver()[1].split(".")[1]),
    )
    variant = f"_python{options.python}" if options.python else ""
    deb_path = ROOT / "dist" / f"mill_{VERSION}{variant}_{architecture}.deb"
    with tempfile.TemporaryDirectory(prefix="mill-wheel-") as wheel_dir:
        try:
            build_package(package, build_wheel(Path(wheel_dir)), deb_path)
        except MillError as error:
            print(f"error: {error}\nhint: {error.hint}", file=sys.stderr)
            return 1
    print(
        f"{deb_path.relative_to(ROOT)}  ({deb_path.stat().st_size >> 20} MB); install it on a "
        "server "
        f"with: apt install ./{deb_path.name}"
    )
    return 0


def build_wheel(directory: Path) -> Path:
    """Build mill's wheel in `directory` and return its path."""
    # Build from a copy: setuptools leaves a build directory that would bring deleted files back.
    with tempfile.TemporaryDirectory(prefix="mill-source-") as source:
        shutil.copytree(
            ROOT / "reconciler",
            Path(source) / "reconciler",
            ignore=shutil.ignore_patterns("__pycache__"),
        )
        shutil.copy(ROOT / "pyproject.toml", source)
        _run(*_PIP, "wheel", "--no-deps", "--no-build-isolation", "-w", str(directory), source)
    (wheel,) = directory.glob("mill-*.whl")
    return wheel


def build_package(options: PackageOptions, wheel: Path, deb_path: Path) -> None:
    """Write the Debian package of mill's `wheel` to `deb_path`."""
    with tempfile.TemporaryDirectory(prefix="mill-package-") as work_dir:
        staging_dir = Path(work_dir) / "stage"
        _build_virtualenv(staging_dir, Path(work_dir), options, wheel)
        install_support_files(staging_dir)
        build_deb(staging_dir, options, deb_path)


def _local_python_version() -> str:
    code = "import sysconfig; print(sysconfig.get_python_version())"
    return _capture_output(PYTHON, "-c", code).strip()


def _parse_python_version(text: str) -> str:
    match = re.fullmatch(r"3\.([1-9][0-9])", text)
    if match is None or int(match[1]) < OLDEST_PYTHON_MINOR:
        raise argparse.ArgumentTypeError(
            f"unsupported Python version {text!r}: expected 3.{OLDEST_PYTHON_MINOR} or newer, "
            "without a patch number, such as FOR_PYTHON=3.12"
        )
    return text


def create_empty_virtualenv(venv_dir: Path, python_version: str) -> Path:
    """Create a virtual environment (PEP 405) for the server's `PYTHON`, and return its
    site-packages directory. `python -m venv` could only create one for this machine's version.
    """
    site = venv_dir / f"lib/python{python_version}/site-packages"
    site.mkdir(parents=True)
    (venv_dir / "bin").mkdir()
    (venv_dir / "bin/python3").symlink_to(PYTHON)
    for alias in ("python", f"python{python_version}"):
        (venv_dir / "bin" / alias).symlink_to("python3")
    (venv_dir / "lib64").symlink_to("lib")
    (venv_dir / "pyvenv.cfg").write_text(
        f"home = {Path(PYTHON).parent}\ninclude-system-site-packages = false\n"
    )
    return site


def _build_virtualenv(
    staging_dir: Path, work_dir: Path, options: PackageOptions, wheel: Path
) -> None:
    """Create the virtual environment as it will be installed on the server, including buildkitd."""
    architecture, python_version = options.architecture, options.python_version
    machine = WHEEL_ARCHITECTURES[architecture]
    venv_dir = staging_dir / INSTALL_DIR
    site = create_empty_virtualenv(venv_dir, python_version)
    locked = work_dir / "requirements.txt"
    locked.write_text(_locked_requirements(python_version, machine))
    pip_install = (
        *_PIP,
        "install",
        "--no-deps",
        "--no-compile",
        "--no-build-isolation",
        "--use-pep517",
        "--target",
        str(site),
        "--python-version",
        python_version,
        *_pip_platform_args(machine, options.glibc_minor),
    )
    for packages in (("--require-hashes", "-r", str(locked)), (str(wheel),)):
        _run(*pip_install, *packages)
        shutil.rmtree(site / "bin")
    suffix = f".cpython-{python_version.replace('.', '')}-{machine}-linux-gnu.so"
    wrong_libraries = [
        file.name for file in site.rglob("*.cpython-*.so") if not file.name.endswith(suffix)
    ]
    assert not wrong_libraries, (
        f"no wheel for Python {python_version} on {machine}, but built for this machine: "
        f"{wrong_libraries}"
    )
    shutil.copy(ensure_compiled("buildkitd", architecture), venv_dir / "bin/buildkitd")
    (venv_dir / "bin/mill").write_text(
        f"#!/{INSTALL_DIR}/bin/python3\nfrom reconciler.cli.main import main\nmain()\n"
    )
    (venv_dir / "bin/mill").chmod(0o755)
    for cache in list(site.rglob("__pycache__")):
        shutil.rmtree(cache)
    if python_version != _local_python_version():
        (venv_dir / "compile-on-install").touch()  # read by postinst and prerm
        return
    _run(
        PYTHON,
        "-m",
        "compileall",
        "-q",
        "-s",
        str(staging_dir),
        "-p",
        "/",
        "--invalidation-mode",
        "unchecked-hash",
        str(site),
    )
    if machine == platform.machine():
        _run(str(venv_dir / "bin/python3"), str(venv_dir / "bin/mill"), "--version")


def _pip_platform_args(machine: str, glibc_minor: int) -> Iterator[str]:
    """Yield pip `--platform` arguments for wheels compatible with this glibc (PEP 600)."""
    for minor in range(glibc_minor, 16, -1):
        yield from ("--platform", f"manylinux_2_{minor}_{machine}")
    yield from ("--platform", f"manylinux2014_{machine}")


def _locked_requirements(python_version: str, machine: str) -> str:
    """Return the lock file entries, with hashes, of mill's runtime dependencies on a server."""
    environment = {
        "extra": "",
        "python_version": python_version,
        "python_full_version": f"{python_version}.0",
        "platform_machine": machine,
    }
    needed = set(_transitive_dependencies("mill", environment, set()))
    blocks = re.split(r"(?m)^(?=[a-z0-9])", (ROOT / "requirements.lock").read_text())
    locked = {_normalize_package_name(block.partition("==")[0]): block for block in blocks}
    missing = sorted(needed - locked.keys())
    assert not missing, f"requirements.lock lacks {missing}, needed by Python {python_version}"
    return "".join(locked[name] for name in sorted(needed))


def _transitive_dependencies(
    package: str, environment: dict[str, str], seen: set[str]
) -> Iterator[str]:
    """Yield the direct and indirect dependencies of a package, without extras."""
    for line in _direct_requirements(package):
        requirement = Requirement(line)
        name = _normalize_package_name(requirement.name)
        if name not in seen and (
            requirement.marker is None or requirement.marker.evaluate(environment)
        ):
            seen.add(name)
            yield name
            yield from _transitive_dependencies(name, environment, seen)


def _direct_requirements(package: str) -> list[str]:
    """Return the requirements of an installed package.

    mill runs from the checkout, so its requirements come from pyproject.toml. They include the
    `mcp` extra, because users cannot add packages to the packaged environment.
    """
    if package == "mill":
        project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
        return [*project["dependencies"], *project["optional-dependencies"]["mcp"]]
    try:
        return requires(package) or []
    except PackageNotFoundError:
        return []


def _normalize_package_name(name: str) -> str:
    return re.sub(r"[-_.]+", "-", name).lower()


def install_support_files(staging_dir: Path) -> None:
    """Install the `mill` symlink, systemd unit, shell completions, man page and docs.

    Generated files are produced by the mill in this checkout.
    """
    mill = Path(sys.executable).with_name("mill")
    (staging_dir / "usr/bin").mkdir(parents=True)
    (staging_dir / "usr/bin/mill").symlink_to(f"/{INSTALL_DIR}/bin/mill")
    unit = staging_dir / "lib/systemd/system/mill.service"
    unit.parent.mkdir(parents=True)
    unit.write_text(
        render_systemd_unit("/usr/bin/mill agent").replace(
            "file:///opt/mill/docs", "man:mill(1) file:///usr/share/doc/mill"
        )
    )
    (staging_dir / NEEDRESTART_PATH).parent.mkdir(parents=True)
    shutil.copyfile(ROOT / "debian/needrestart.conf", staging_dir / NEEDRESTART_PATH)
    for shell, path in COMPLETION_PATHS.items():
        (staging_dir / path).parent.mkdir(parents=True, exist_ok=True)
        (staging_dir / path).write_text(
            _capture_output(str(mill), _MILL_COMPLETE=f"{shell}_source")
        )
    doc_dir = staging_dir / "usr/share/doc/mill"
    shutil.copytree(ROOT / "docs", doc_dir, copy_function=shutil.copyfile)
    for name in ("README.md", "UPGRADE-HISTORY.md"):
        shutil.copyfile(ROOT / name, doc_dir / name)
    write_manual(staging_dir / "usr/share/man/man1/mill.1.gz")


def format_python_dependency(version: str) -> str:
    """Return the dependency on one minor version of Python, for which the wheels are compiled."""
    major, minor = map(int, version.split("."))
    return f"python3 (>= {major}.{minor}~), python3 (<< {major}.{minor + 1}~)"


def build_deb(staging_dir: Path, options: PackageOptions, deb_path: Path) -> None:
    """Add the control file and maintainer scripts, and build the .deb."""
    python = format_python_dependency(options.python_version)
    fields = {
        "version": VERSION + options.version_suffix,
        "architecture": options.architecture,
        "maintainer": options.maintainer,
        "size": str(sum(f.lstat().st_size for f in staging_dir.rglob("*")) >> 10),
        "depends": ", ".join((python, *DEPENDS)),
    }
    control = staging_dir / "DEBIAN"
    control.mkdir()
    (control / "control").write_text(CONTROL_TEMPLATE.format(**fields))
    (control / "conffiles").write_text(f"/{NEEDRESTART_PATH}\n")
    for script in ("preinst", "postinst", "prerm", "postrm"):
        shutil.copyfile(ROOT / "debian" / script, control / script)
        (control / script).chmod(0o755)
    deb_path.parent.mkdir(parents=True, exist_ok=True)
    _run("dpkg-deb", "--root-owner-group", "-Zzstd", "--build", str(staging_dir), str(deb_path))


def _run(*argv: str) -> None:
    subprocess.run(argv, check=True, stdout=subprocess.DEVNULL, cwd=ROOT)


def _capture_output(*argv: str, **env: str) -> str:
    return subprocess.run(
        argv, check=True, capture_output=True, text=True, cwd="/", env=os.environ | env
    ).stdout


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))

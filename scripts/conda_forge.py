"""Install mill's Python, or Go, from conda-forge, or renew `python.lock`.

This script fetches the Python that the rest of the project requires, so it must run on Debian 12's
Python 3.11. It runs nothing that it downloads, and can therefore unpack another architecture.
Mirrors and proxies come from rattler's configuration, such as `~/.config/rattler/config.toml`.
"""

from __future__ import annotations

import argparse
import asyncio
import os
import shutil
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

import rattler

ROOT = Path(__file__).resolve().parents[1]
LOCK = ROOT / "python.lock"
CHANNEL = rattler.Channel("conda-forge")
SUBDIRS = {"amd64": "linux-64", "arm64": "linux-aarch64"}
UNLOCKED_PACKAGES = (
    *("ca-certificates", "libuuid", "tzdata"),  # the system or a wheel provides these
    *("_openmp_mutex", "ld_impl_", "libgomp", "python_abi", "tk"),  # mill does not use these
)
"""The prefixes of the dependencies of conda-forge's Python that are left out."""
SYSTEM_CERTIFICATES = {"certs": "/etc/ssl/certs", "cert.pem": "/etc/ssl/certs/ca-certificates.crt"}
LOCK_HEADER = """\
# The Python of developers, CI and servers: the SHA-256 and the path of each package of conda-forge.
# To take the newest builds, run: .venv/bin/python scripts/conda_forge.py lock
"""
DOWNLOAD_TIMEOUT_S = 900


def create_client() -> rattler.Client:
    config = rattler.Config.load_from_default_locations("rattler")
    return rattler.Client.from_config(config, timeout=DOWNLOAD_TIMEOUT_S)


def read_locked_records(subdir: str) -> list[rattler.RepoDataRecord]:
    """Return the packages that `python.lock` lists for one of conda's platforms."""
    records = []
    for line in LOCK.read_text().splitlines():
        digest, _, path = line.partition(f"  {subdir}/")
        if path:
            name, version, build = path.removesuffix(".conda").rsplit("-", 2)
            package = rattler.PackageRecord(
                name, version, rattler.BuildString(build), 0, subdir, sha256=bytes.fromhex(digest)
            )
            url = f"{CHANNEL.base_url}{subdir}/{path}"
            records.append(rattler.RepoDataRecord(package, path, url, CHANNEL.base_url))
    return records


async def install_records(
    records: list[rattler.RepoDataRecord], directory: Path, prefix: Path
) -> None:
    """Unpack packages and their licenses into `directory`, for use at the path `prefix`."""
    with tempfile.TemporaryDirectory(prefix="mill-conda-") as cache:
        await rattler.install(
            records,
            directory,
            cache_dir=Path(cache),
            platform=rattler.Subdir(records[0].subdir),
            client=create_client(),
            show_progress=False,
            alternative_target_prefix=prefix,
        )
        for licenses in Path(cache).glob("*/info/licenses"):
            shutil.copytree(licenses, directory / "share/licenses" / licenses.parents[1].name)


async def install_python(
    directory: Path, prefix: Path, architecture: str | None, only: Sequence[str]
) -> None:
    """Unpack the locked Python, with an OpenSSL that trusts the system's CAs.

    That OpenSSL reads no configuration: the system's is written for another version of it.
    """
    subdir = SUBDIRS[architecture] if architecture else str(rattler.Subdir.current())
    records = read_locked_records(subdir)
    chosen = [record for record in records if not only or record.name.normalized in only]
    await install_records(chosen, directory, prefix)
    shutil.rmtree(directory / "ssl")
    (directory / "ssl").mkdir()
    for name, target in SYSTEM_CERTIFICATES.items():
        (directory / "ssl" / name).symlink_to(target)
    for path in list(directory.glob("lib/*/site-packages/conda-site.pth")):
        path.unlink(missing_ok=True)


async def solve(
    spec: str, subdir: str, system: Sequence[rattler.GenericVirtualPackage | rattler.VirtualPackage]
) -> list[rattler.RepoDataRecord]:
    """Return the newest package that matches `spec`, and its dependencies."""
    with tempfile.TemporaryDirectory(prefix="mill-conda-") as cache:
        gateway = rattler.Gateway(cache_dir=Path(cache), client=create_client())
        subdirs = [rattler.Subdir(subdir), rattler.Subdir("noarch")]
        return await rattler.solve([CHANNEL], [spec], gateway, subdirs, virtual_packages=system)


async def install_go(directory: Path) -> None:
    """Install any recent Go. It needs no lock, because it only fetches the Go of `go.mod`."""
    subdir = str(rattler.Subdir.current())
    records = await solve("go-nocgo >=1.21", subdir, rattler.VirtualPackage.detect())
    await install_records([r for r in records if r.subdir == subdir], directory, directory)


async def write_lock() -> None:
    """Lock the newest build of the Python of `.python-version` that runs on Debian 12."""
    version = (ROOT / ".python-version").read_text().strip()
    spec = f"python {version}.* *_cp{version.replace('.', '')}"  # not the free-threaded build
    debian_12 = [
        rattler.GenericVirtualPackage(
            rattler.PackageName(name), rattler.Version(number), rattler.BuildString("0")
        )
        for name, number in (("__unix", "0"), ("__linux", "6.1"), ("__glibc", "2.36"))
    ]
    lines = []
    for subdir in SUBDIRS.values():
        for record in sorted(await solve(spec, subdir, debian_12), key=lambda r: r.file_name):
            if not record.file_name.startswith(UNLOCKED_PACKAGES):
                assert record.sha256 is not None
                lines.append(f"{record.sha256.hex()}  {record.subdir}/{record.file_name}\n")
    LOCK.write_text(LOCK_HEADER + "".join(lines))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    commands = parser.add_subparsers(dest="command", required=True)
    commands.add_parser("lock")
    commands.add_parser("go").add_argument("directory", type=Path)
    python = commands.add_parser("python")
    python.add_argument("directory", type=Path)
    python.add_argument("--prefix", type=Path, help="the path at which it will run")
    python.add_argument("--architecture", choices=SUBDIRS, help="default: this machine's")
    python.add_argument("--only", nargs="+", default=(), help="some of the locked packages")
    options = parser.parse_args()
    if options.command == "lock":
        work = write_lock()
    elif options.command == "go":
        work = install_go(options.directory.absolute())
    else:
        prefix = (options.prefix or options.directory).absolute()
        work = install_python(options.directory, prefix, options.architecture, options.only)
    try:
        asyncio.run(work)
    except Exception as error:  # noqa: BLE001 (rattler's errors have no common class)
        print(f"error: cannot fetch from conda-forge: {error}", file=sys.stderr)
        print(
            f"hint: check that this machine reaches {CHANNEL.base_url}, or name a mirror: "
            "see docs/reference/install.md#build-behind-a-mirror",
            file=sys.stderr,
        )
        return 1
    return 0


if __name__ == "__main__":
    # rattler's threads can crash an interpreter that is shutting down.
    os._exit(main())

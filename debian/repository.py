"""Write a static, signed apt repository with one suite for each distribution, and the script that
installs from it.
"""

from __future__ import annotations

import gzip
import shlex
import shutil
import subprocess
from dataclasses import dataclass
from pathlib import Path

from debian.signing import SigningKey

ARCHITECTURES = ("amd64", "arm64")
APT_DIR = "apt"


@dataclass(frozen=True)
class Distribution:
    """A release of Debian or Ubuntu. `name` is ID and VERSION_ID of its os-release(5), and `suite`
    its code name.
    """

    name: str
    suite: str
    python_version: str
    glibc_minor: int

    @property
    def version_suffix(self) -> str:
        """The end of the package's version. It lets apt replace the package after an upgrade of
        the distribution, which changes Python.
        """
        return f"+{self.name}"

    def pool_dir(self, site: Path) -> Path:
        return site / APT_DIR / "pool" / self.suite


DISTRIBUTIONS = (
    Distribution("debian12", "bookworm", "3.11", 36),
    Distribution("debian13", "trixie", "3.13", 41),
    Distribution("ubuntu24.04", "noble", "3.12", 39),
    Distribution("ubuntu26.04", "resolute", "3.14", 43),
)
TARGETS = {
    f"{distribution.name}-{architecture}": (distribution, architecture)
    for distribution in DISTRIBUTIONS
    for architecture in ARCHITECTURES
}


def write_repository(site: Path, url: str, key: SigningKey) -> list[str]:
    """Index and sign all packages in the pools below `site`, and write the public key and the
    install script for a host that serves `site` at `url`. Return the targets that have a package.
    """
    targets = [
        name
        for name, (distribution, architecture) in TARGETS.items()
        if any(distribution.pool_dir(site).glob(f"*_{architecture}.deb"))
    ]
    shutil.rmtree(site / APT_DIR / "dists", ignore_errors=True)
    for distribution in dict.fromkeys(TARGETS[name][0] for name in targets):
        _write_suite(site / APT_DIR, distribution.suite, key)
    public_key = key.export_public_key()
    (site / "mill.asc").write_text(public_key)
    script = Path(__file__).with_name("install.sh.in").read_text()
    suites = " ".join(f"{name}:{TARGETS[name][0].suite}" for name in targets)
    for placeholder, value in (
        ("@TARGETS@", shlex.quote(suites)),
        ("@KEY@", shlex.quote(public_key)),
        ("@URL@", shlex.quote(f"{url}/{APT_DIR}")),
    ):
        script = script.replace(placeholder, value)
    (site / "install.sh").write_text(script)
    (site / "install.sh").chmod(0o755)
    return targets


def _write_suite(apt_dir: Path, suite: str, key: SigningKey) -> None:
    suite_dir = apt_dir / "dists" / suite
    for architecture in ARCHITECTURES:
        index = _run_ftparchive(apt_dir, "--arch", architecture, "packages", f"pool/{suite}")
        index_dir = suite_dir / "main" / f"binary-{architecture}"
        index_dir.mkdir(parents=True)
        (index_dir / "Packages").write_text(index)
        (index_dir / "Packages.gz").write_bytes(gzip.compress(index.encode(), mtime=0))
    fields = {
        "Origin": "mill",
        "Label": "mill",
        "Suite": suite,
        "Codename": suite,
        "Components": "main",
        "Architectures": " ".join(ARCHITECTURES),
    }
    options = [f"-oAPT::FTPArchive::Release::{name}={value}" for name, value in fields.items()]
    release = _run_ftparchive(suite_dir, *options, "release", ".")
    (suite_dir / "Release").write_text(release)
    (suite_dir / "Release.gpg").write_text(key.sign_detached(release))
    (suite_dir / "InRelease").write_text(key.sign_inline(release))


def _run_ftparchive(directory: Path, *args: str) -> str:
    return subprocess.run(
        ["apt-ftparchive", *args], cwd=directory, stdout=subprocess.PIPE, text=True, check=True
    ).stdout

"""Write a static, signed apt repository, and the script that installs from it.

Every suite offers the same packages. A suite also keeps those of versions before 0.23.0, which were
built for one distribution each.
"""

from __future__ import annotations

import gzip
import shlex
import shutil
import subprocess
from pathlib import Path

from debian.build import ARCHITECTURES
from debian.signing import SigningKey
from debian.tools import ROOT

APT_DIR = "apt"
POOL_DIR = Path(APT_DIR, "pool/main")
SUITES = {
    "bookworm": "debian:12",
    "trixie": "debian:13",
    "noble": "ubuntu:24.04",
    "resolute": "ubuntu:26.04",
}
"""The ID and VERSION_ID of each suite's os-release(5), the oldest first."""


def write_repository(site: Path, url: str, key: SigningKey) -> list[str]:
    """Index and sign all packages in the pools below `site`, and write the public key and the
    install script for a host that serves `site` at `url`. Return the architectures with a package.
    """
    architectures = [name for name in ARCHITECTURES if any(site.glob(f"*/pool/*/*_{name}.deb"))]
    shutil.rmtree(site / APT_DIR / "dists", ignore_errors=True)
    shared = {name: _index_pool(site / APT_DIR, POOL_DIR.name, name) for name in ARCHITECTURES}
    for suite in SUITES:
        _write_suite(site / APT_DIR, suite, shared, key)
    public_key = key.export_public_key()
    (site / "mill.asc").write_text(public_key)
    script = Path(__file__).with_name("install.sh.in").read_text()
    suites = " ".join(f"{system}:{suite}" for suite, system in SUITES.items())
    for placeholder, value in (
        ("@APT_FUNCTIONS@", (ROOT / "reconciler/cli/ssh/apt_functions.sh").read_text()),
        ("@SUITES@", shlex.quote(suites)),
        ("@ARCHITECTURES@", shlex.quote(" ".join(architectures))),
        ("@KEY@", shlex.quote(public_key)),
        ("@URL@", shlex.quote(f"{url}/{APT_DIR}")),
    ):
        script = script.replace(placeholder, value)
    (site / "install.sh").write_text(script)
    (site / "install.sh").chmod(0o755)
    return architectures


def _index_pool(apt_dir: Path, pool: str, architecture: str) -> str:
    if not (apt_dir / "pool" / pool).is_dir():
        return ""
    return _run_ftparchive(apt_dir, "--arch", architecture, "packages", f"pool/{pool}")


def _write_suite(apt_dir: Path, suite: str, shared: dict[str, str], key: SigningKey) -> None:
    suite_dir = apt_dir / "dists" / suite
    for architecture in ARCHITECTURES:
        index = shared[architecture] + _index_pool(apt_dir, suite, architecture)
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

"""Write everything that a static host needs to distribute mill: `make release URL=… KEY=…`.

Without a key, the result is a trial for this machine's loopback, signed with a temporary key.
Packages of earlier runs stay in the output directory and in its repository. Nothing is uploaded.
"""

from __future__ import annotations

import argparse
import contextlib
import hashlib
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path
from urllib.parse import urlsplit

from debian.build import ARCHITECTURES, build_package, build_wheel, format_package_name
from debian.repository import APT_DIR, POOL_DIR, write_repository
from debian.signing import SigningKey, create_trial_key, find_signing_key
from debian.tools import ROOT
from reconciler.errors import MillError
from reconciler.version import VERSION

TRIAL_URL = "http://127.0.0.1:8000"
CHECKSUMS_FILE = "SHA256SUMS"
_URL_RE = re.compile(r"https?://[A-Za-z0-9.-]+(:[0-9]{1,5})?(/[A-Za-z0-9._~%+/-]*)?")
_USAGE_HINT = "make release URL=https://packages.example.com KEY=FINGERPRINT"


def main(arguments: list[str]) -> int:
    """Write the release and return 0, or print the error and return 1."""
    parser = argparse.ArgumentParser(prog="make release", description=__doc__)
    parser.add_argument("--url", default="", help="the address at which the host serves the files")
    parser.add_argument("--key", default="", help="the fingerprint of a secret key of gpg")
    parser.add_argument("--architectures", default="", help="default: amd64 and arm64")
    parser.add_argument("--out", default="", help="default: dist/release or dist/trial-release")
    options = parser.parse_args(arguments)
    site = Path(options.out or ROOT / "dist" / ("release" if options.key else "trial-release"))
    try:
        url = resolve_url(options.url, has_key=bool(options.key))
        architectures = parse_architectures(options.architectures)
        _check_output_dir(site)
        with (
            contextlib.nullcontext(find_signing_key(options.key))
            if options.key
            else create_trial_key()
        ) as key:
            if not options.key:
                print("no KEY is set: making a local trial with a temporary key", flush=True)
            available = write_release(site.resolve(), url, key, architectures)
    except MillError as error:
        print(f"error: {error}\nhint: {error.hint}", file=sys.stderr)
        return 1
    except subprocess.CalledProcessError as error:
        command = " ".join(map(str, error.cmd))
        print(f"{error.stderr or ''}error: this command failed: {command}", file=sys.stderr)
        return 1
    print(f"wrote mill {VERSION} to {site}, with packages for {', '.join(available)}")
    if options.key:
        print(f"serve that directory at {url}")
    else:
        print(f"this trial must not be published; for a release, run: {_USAGE_HINT}")
        port = urlsplit(url).port or 80
        print(f"serve it with: python3 -m http.server -b 127.0.0.1 -d {site} {port}")
    print(f"install with: curl -fsSL {url}/install.sh | sudo sh")
    return 0


def resolve_url(url: str, *, has_key: bool) -> str:
    """Return the release's address without a final slash. Raises MillError if it is invalid, or if
    a temporary key would sign files for another machine.
    """
    if not url and has_key:
        raise MillError("KEY is set, but the host's URL is missing", hint=f"run: {_USAGE_HINT}")
    url = url or TRIAL_URL
    if not _URL_RE.fullmatch(url):
        raise MillError(
            "invalid URL: expected http:// or https://, a host, and optionally a path",
            hint=f"run: {_USAGE_HINT}",
        )
    if not has_key and urlsplit(url).hostname not in ("127.0.0.1", "localhost"):
        raise MillError(
            f"a release for {url} needs a signing key",
            hint="set KEY to a fingerprint from: gpg --list-secret-keys; or omit URL for a trial",
        )
    return url.rstrip("/")


def parse_architectures(text: str) -> list[str]:
    """Return the architectures in a list with spaces or commas, or all if it is empty."""
    names = list(dict.fromkeys(text.replace(",", " ").split()))
    if unknown := [name for name in names if name not in ARCHITECTURES]:
        raise MillError(
            f"unknown architecture {', '.join(unknown)}",
            hint=f"set ARCH to {' or '.join(ARCHITECTURES)}, or omit it for both",
        )
    return names or list(ARCHITECTURES)


def _check_output_dir(site: Path) -> None:
    is_empty = not site.exists() or (site.is_dir() and not any(site.iterdir()))
    if not is_empty and not (site / APT_DIR / "pool").is_dir():
        raise MillError(
            f"cannot write to {site}: it is neither an empty directory nor a release",
            hint="set OUT to another directory",
        )


def write_release(site: Path, url: str, key: SigningKey, architectures: Sequence[str]) -> list[str]:
    """Build the packages and add them to `site`. Return all architectures that have one there.

    `site` is changed only after every build has succeeded.
    """
    with tempfile.TemporaryDirectory(prefix="mill-release-") as directory:
        built = Path(directory)
        print("building the manual", flush=True)
        docs = ["bash", ROOT / "scripts/docs.sh", built / "docs"]
        subprocess.run(docs, check=True, stdout=subprocess.PIPE)
        print("building the client's wheel", flush=True)
        build_wheel(built / "client")
        for name in architectures:
            print(f"building the package for {name}", flush=True)
            build_package(name, built / POOL_DIR / format_package_name(name), key.user_id)
        shutil.rmtree(site / "docs", ignore_errors=True)  # it may have pages that were removed
        built.chmod(0o755)  # copytree gives this mode to `site`
        shutil.copytree(built, site, dirs_exist_ok=True)
    print("signing the repository and the checksums", flush=True)
    available = write_repository(site, url, key)
    write_checksums(site, key)
    return available


def write_checksums(site: Path, key: SigningKey) -> None:
    """Write the checksums of all files below `site` for `sha256sum -c`, and their signature."""
    lines = []
    for path in sorted(site.rglob("*")):
        name = path.relative_to(site).as_posix()
        if path.is_file() and not name.startswith((CHECKSUMS_FILE, ".")):
            with path.open("rb") as file:
                lines.append(f"{hashlib.file_digest(file, 'sha256').hexdigest()}  {name}\n")
    text = "".join(lines)
    (site / CHECKSUMS_FILE).write_text(text)
    (site / f"{CHECKSUMS_FILE}.asc").write_text(key.sign_detached(text))


if __name__ == "__main__":
    os.umask(0o022)
    sys.exit(main(sys.argv[1:]))

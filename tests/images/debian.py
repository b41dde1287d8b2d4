"""Build base images from Debian packages, to stand in for the official language images."""

from __future__ import annotations

import gzip
import io
import platform
import re
import subprocess
import tarfile
from collections.abc import Mapping, Sequence
from pathlib import Path

from tests.images.build import BuiltTestImage, LayerFile, build_image, build_layer, digest_of

SUITE = platform.freedesktop_os_release().get("VERSION_CODENAME", "")
_CA_BUNDLE = "/etc/ssl/certs/ca-certificates.crt"
_UNNEEDED_PATH_RE = re.compile(
    r"^\./usr/share/(doc|man|info|locale|lintian|zoneinfo/right|nodejs/@types|nodejs/@babel)/"
    r"|^\./usr/(share|lib/[\w-]+)/(perl|perl5|gconv)/|^\./usr/share/go-[\d.]+/(test|api|src/cmd)/"
    r"|/pkg/linux_\w+/(cmd|go|debug|testing|image)/|/pkg/tool/\w+/(?!compile|link|asm|cgo|buildid)."
    r"|/testdata/|_test\.go$|/EXTERNALLY-MANAGED$|/lto1$|lto-dump|/lib[a-z]*san\.|\.(map|d\.ts)$"
)


def build_debian_image(
    packages: Sequence[str],
    cache: Path,
    links: Mapping[str, str],
    env: Mapping[str, str],
    layers: Sequence[tuple[bytes, str]] = (),
    **config: object,
) -> BuiltTestImage:
    """Build an image with a shell, `packages` and their dependencies, and this machine's CAs.

    The packages are unpacked, not configured, so `links` supplies the symbolic links that their
    scripts would create. Downloads are kept in `cache`.
    """
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as layer:
        paths: set[str] = set()
        for package in _download_packages(["dash", "coreutils", "netbase", *packages], cache):
            _copy_package(package, layer, paths)
        for path, target in links.items():
            link = tarfile.TarInfo(f".{path}")
            link.type, link.linkname = tarfile.SYMTYPE, target
            layer.addfile(link)
        temp_dir = tarfile.TarInfo("./tmp")
        temp_dir.type, temp_dir.mode = tarfile.DIRTYPE, 0o1777
        layer.addfile(temp_dir)
    settings = build_layer(
        [
            LayerFile("etc/passwd", b"root:x:0:0::/root:/bin/sh\n"),
            LayerFile("etc/group", b"root:x:0:\n"),
            LayerFile(_CA_BUNDLE[1:], Path(_CA_BUNDLE).read_bytes()),
        ]
    )
    variables = {
        "PATH": "/usr/local/bin:/usr/bin:/bin",
        "LANG": "C.UTF-8",
        **dict.fromkeys(("SSL_CERT_FILE", "PIP_CERT", "NODE_EXTRA_CA_CERTS"), _CA_BUNDLE),
        **env,
    }
    data = buffer.getvalue()
    return build_image(
        [(gzip.compress(data, 1), digest_of(data)), settings, *layers],
        {"Env": [f"{name}={value}" for name, value in variables.items()], **config},
    )


def _download_packages(packages: Sequence[str], cache: Path) -> list[Path]:
    """Download packages and their dependencies as for an empty system, and return their files."""
    (cache / "partial").mkdir(parents=True, exist_ok=True)
    install = ["apt-get", "install", "-yqq", "--no-install-recommends", "-t", SUITE, *packages]
    install += ["-o", "Dir::State::status=/dev/null", "-o", "Debug::NoLocking=1"]
    listing = subprocess.check_output(
        [*install, "--print-uris", "-o", f"Dir::Cache::archives={cache / 'partial'}"], text=True
    )
    subprocess.run(
        [*install, "--download-only", "-o", f"Dir::Cache::archives={cache}"],
        check=True,
        stdout=subprocess.DEVNULL,
    )
    return [cache / line.split()[1] for line in listing.splitlines() if line.startswith("'")]


def _copy_package(package: Path, layer: tarfile.TarFile, paths: set[str]) -> None:
    """Add a package's files to a layer, except those that are in `paths` already."""
    data = subprocess.check_output(["dpkg-deb", "--fsys-tarfile", package])
    with tarfile.open(fileobj=io.BytesIO(data)) as archive:
        for member in archive:
            is_dangling = member.islnk() and member.linkname not in paths
            if member.name in paths or is_dangling or _UNNEEDED_PATH_RE.search(member.name):
                continue
            paths.add(member.name)
            layer.addfile(member, archive.extractfile(member) if member.isfile() else None)

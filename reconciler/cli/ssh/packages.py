"""Provide mill's package for a server: the user's file, or a build of this client's source."""

from __future__ import annotations

import contextlib
import hashlib
import io
import os
import re
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Iterator, Sequence
from importlib import metadata
from pathlib import Path
from typing import NamedTuple

import msgspec

from reconciler import IMPORT_ROOT
from reconciler.cli.output import print_notice
from reconciler.cli.settings import CliSettings
from reconciler.errors import Conflict, Malformed, MillError, NotFound
from reconciler.version import VERSION

SOURCE_DIRECTORIES = ("debian", "docs", "reconciler", "scripts")
"""The directories that a package is built from, besides the files in the tree's root."""
MAX_CONTROL_BYTES = 1 << 20
_FILE_HINT = "run make package in a checkout of mill, and pass the file from dist/ with --package"


class Package(NamedTuple):
    """A Debian package of mill on this computer."""

    path: Path
    version: str
    architecture: str


class _VcsInfo(msgspec.Struct):
    commit_id: str


class _DirectUrl(msgspec.Struct):
    """The origin of an installed Python distribution, as its `direct_url.json` records it."""

    url: str = ""
    vcs_info: _VcsInfo | None = None


class GitSource(NamedTuple):
    """The commit from which this client was installed."""

    url: str
    commit: str


def parse_version(text: str) -> tuple[int, ...]:
    """Return the numbers of a version, without a suffix such as +debian12."""
    return tuple(map(int, re.findall(r"\d+", re.split(r"[^\d.]", text)[0])))


def read_package(path: Path) -> Package:
    """Read a package's control file, as deb(5) describes it. Raises Malformed for another file."""
    fields = {}
    with path.open("rb") as file, contextlib.suppress(ValueError, KeyError, tarfile.TarError):
        file.seek(len("!<arch>\n"))
        for _ in ("debian-binary", "control.tar"):
            size = int(file.read(60)[48:58])
            member = file.read(min(size + size % 2, MAX_CONTROL_BYTES))[:size]
        with tarfile.open(fileobj=io.BytesIO(member)) as archive:
            control = archive.extractfile("./control")
            fields = dict(
                re.findall(r"(?m)^(\w+): (\S+)", control.read().decode() if control else "")
            )
    if fields.get("Package") != "mill":
        raise Malformed(f"{path} is not a Debian package of mill", hint=_FILE_HINT)
    return Package(path, fields.get("Version", ""), fields.get("Architecture", ""))


class PackageProvider:
    """Provides the package of one version for each architecture.

    `owner` names whose version that is, for errors. Raises MillError if a file has another version.
    """

    def __init__(
        self, settings: CliSettings, paths: Sequence[Path], version: str, owner: str
    ) -> None:
        self._settings = settings
        self._owner = owner
        self.version = version
        self._given = [self._read(path) for path in paths]

    def check_can_provide(self, architecture: str) -> None:
        """Raise the errors of `provide` that need no build."""
        if self._given:
            self.provide(architecture)
        elif self.version != VERSION:
            raise Conflict(
                f"{self._owner} has version {self.version}, but this client builds {VERSION}",
                hint=f"pass the package of {self.version} with --package, or give the cluster and "
                "the client the same version, as with: mill upgrade",
            )
        else:
            find_source()

    def provide(self, architecture: str) -> Package:
        """Return the given package, or else build one, unless the cache has it."""
        if not self._given:
            self.check_can_provide(architecture)
            return self._read(build_package(self._settings, find_source(), architecture))
        for package in self._given:
            if package.architecture == architecture:
                return package
        raise Malformed(
            f"no --package is for the server's architecture, {architecture}",
            hint=f"build one with: make package ARCH={architecture}",
        )

    def _read(self, path: Path) -> Package:
        package = read_package(path)
        if parse_version(package.version) != parse_version(self.version):
            raise Conflict(
                f"{path} has version {package.version}, but {self._owner} has {self.version}",
                hint=f"pass the package of {self.version} with --package",
            )
        return package


def find_source() -> Path | GitSource:
    """Return the checkout or the commit that this client runs, or was installed from."""
    origin = _DirectUrl()
    trees = [Path(IMPORT_ROOT)]
    for distribution in metadata.distributions(name="mill", path=[IMPORT_ROOT]):
        origin = msgspec.json.decode(
            distribution.read_text("direct_url.json") or "{}", type=_DirectUrl
        )
    if origin.vcs_info:
        return GitSource(origin.url, origin.vcs_info.commit_id)
    if origin.url.startswith("file:"):
        trees.append(Path.from_uri(origin.url))
    for tree in trees:
        if (tree / "debian/build.py").exists():
            return tree
    raise NotFound(
        "cannot build the server's package: this client was installed without its source, as from "
        "a wheel",
        hint=f"{_FILE_HINT}; or install the client from mill's git repository",
    )


def build_package(settings: CliSettings, source: Path | GitSource, architecture: str) -> Path:
    """Return the path of the source's package in the cache, and build it if it is missing."""
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache").absolute() / "mill"
    key = _hash_tree(source) if isinstance(source, Path) else source.commit
    path = cache / f"mill_{VERSION}_{key[:12]}_{architecture}.deb"
    if path.exists():
        return path
    print_notice(settings, f"  building the package for {architecture} (some minutes, once)")
    with _check_out(source) as tree:
        code = subprocess.run(
            [sys.executable, "-m", "debian.build", architecture, "--out", path],
            cwd=tree,
            env={**os.environ, "PYTHONPATH": str(tree)},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            check=False,
        ).returncode
    if code:
        raise MillError(
            f"cannot build the package for {architecture}: the builder exited with {code}",
            hint=f"correct the error above, or {_FILE_HINT}",
        )
    # The packages of earlier versions stay, for the way back.
    for outdated in set(cache.glob(f"mill_{VERSION}_*_{architecture}.deb")) - {path}:
        outdated.unlink(missing_ok=True)
    return path


def _hash_tree(tree: Path) -> str:
    """Return a digest of a checkout's files, with their uncommitted changes."""
    paths = [path for name in SOURCE_DIRECTORIES for path in (tree / name).rglob("*")]
    digest = hashlib.sha256()
    for path in sorted([*tree.iterdir(), *paths]):
        if path.is_file() and path.parent.name != "__pycache__":
            digest.update(os.fsencode(path.relative_to(tree)))
            digest.update(hashlib.sha256(path.read_bytes()).digest())
    return digest.hexdigest()


@contextlib.contextmanager
def _check_out(source: Path | GitSource) -> Iterator[Path]:
    if isinstance(source, Path):
        yield source
        return
    with tempfile.TemporaryDirectory(prefix="mill-source-") as directory:
        for arguments in (
            ("init", "--quiet"),
            ("fetch", "--quiet", "--depth=1", "--", source.url, source.commit),
            ("-c", "core.autocrlf=false", "checkout", "--quiet", "FETCH_HEAD"),
        ):
            git = ["git", f"--git-dir={directory}/.git", f"--work-tree={directory}", *arguments]
            if subprocess.run(
                git, cwd=directory, stdout=subprocess.DEVNULL, check=False
            ).returncode:
                raise MillError(
                    f"cannot fetch this client's source, commit {source.commit[:12]}",
                    at=source.url,
                    hint=f"check your access to that repository, or {_FILE_HINT}",
                )
        yield Path(directory)

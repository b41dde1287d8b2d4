"""Find the manifests that a git source reads below a directory, but `mill deploy` does not."""

from __future__ import annotations

import os
from collections.abc import Collection, Iterator, Sequence
from itertools import islice
from pathlib import Path
from typing import NamedTuple

from reconciler.cli.manifest_files import is_manifest_file, read_manifest_file
lazy from reconciler.git.local_build_context import load_git_ignore_check

MAX_DIRECTORIES = 50_000
"""A source refuses a larger tree. The limit also ends the search in a home directory."""


class ManifestTree(NamedTuple):
    """The further manifests by path, and the links to manifests, which no source follows."""

    files: dict[str, bytes]
    links: list[str]


def read_manifest_tree(paths: Sequence[str], known: Collection[str]) -> ManifestTree:
    """Search those of `paths` that are directories, or else the current one, for manifests other
    than the `known` ones.
    """
    tree = ManifestTree({}, [])
    seen = set(map(os.path.realpath, known))
    for root in map(Path, paths or ["."]):
        for path in _walk_committable(root):
            if path.is_symlink():
                if path.suffix == ".mill" or any(map(is_manifest_file, path.glob("*.mill"))):
                    tree.links.append(str(path))
            elif os.path.realpath(path) not in seen and is_manifest_file(path):
                seen.add(os.path.realpath(path))
                tree.files[str(path)] = read_manifest_file(path)
    return tree


def _walk_committable(root: Path) -> Iterator[Path]:
    """Yield the `*.mill` files and the linked directories that a commit of `root` would have."""
    if not any(map(os.path.isdir, root.glob("*"))):  # this saves importing the git library
        yield from sorted(root.glob("*.mill"))
        return
    is_ignored = load_git_ignore_check(root)
    for parent, directories, files in islice(os.walk(root), MAX_DIRECTORIES):
        directories[:] = [
            name
            for name in sorted(directories)
            if name != ".git"
            and not os.path.lexists(Path(parent, name, ".git"))  # a submodule
            and not is_ignored(Path(parent, name))
        ]
        yield from filter(os.path.islink, (Path(parent, name) for name in directories))
        for path in (Path(parent, name) for name in sorted(files) if name.endswith(".mill")):
            if path.parent == root or not is_ignored(path):
                yield path

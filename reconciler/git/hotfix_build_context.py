"""Read a hotfix's files as git would commit them.

A checkout can differ from its commit in ways that `git status` does not show: files may be absent,
and line endings converted.
"""

from __future__ import annotations

import os
import shlex
import stat
import subprocess
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from dulwich.index import FLAG_VALID, IndexEntry
from dulwich.objects import S_ISGITLINK
from dulwich.repo import Repo

from reconciler.errors import Unprocessable, printable
from reconciler.git.local_build_context import (
    BuildContextListing,
    LocalBuildContext,
    repository_root,
)
from reconciler.oci.build_context import (
    GIT_OBJECT_FORMATS,
    BuildContextEntry,
    ContextFileContent,
    new_git_blob_hasher,
    read_file_chunks,
)
from reconciler.util.git_program import run_git

MAX_NAMED_PATHS = 5


class _TrackedPath(NamedTuple):
    """An entry of git's index. `is_unwatched`: git does not report changes to this path."""

    mode: int
    blob: str
    is_unwatched: bool


class HotfixBuildContext(LocalBuildContext):
    """A build context with the line endings that git stores. `git_ids` maps paths to blob ids."""

    def _hash_files(self) -> list[BuildContextEntry]:
        entries = super()._hash_files()
        self.git_ids = _find_git_ids(self._root, [entry.path for entry in entries])
        self._converted: dict[str, bytes] = {}
        return _restore_file_modes(self._root, list(map(self._convert_entry, entries)))

    def _convert_entry(self, entry: BuildContextEntry) -> BuildContextEntry:
        git_id = self.git_ids.get(entry.path, entry.blob)
        path = Path(self._root, entry.path)
        if git_id == entry.blob or not stat.S_ISREG(entry.mode):
            return entry
        if b"\0" in next(read_file_chunks(str(path)), b""):
            return entry  # a binary file in Git LFS may not fit in memory
        data = _convert_line_endings(path.read_bytes(), git_id)
        if data is None:
            return entry
        self._converted[entry.path] = data
        return entry._replace(blob=_hash_blob(data))

    def _open_entry(self, entry: BuildContextEntry) -> ContextFileContent:
        if data := self._converted.get(entry.path):
            return ContextFileContent(len(data), iter([data]))
        return super()._open_entry(entry)


def _restore_file_modes(
    directory: str, entries: list[BuildContextEntry]
) -> list[BuildContextEntry]:
    """Give tracked files the executable bits of the index, if git ignores those on the disk."""
    root = repository_root(Path(directory))
    modes: dict[str, int] = {}
    with suppress(OSError, subprocess.SubprocessError):
        if root and run_git(root, ["config", "--bool", "core.fileMode"]) == b"false\n":
            for name, tracked in _read_index(root).items():
                if stat.S_ISREG(tracked.mode):
                    modes[os.path.relpath(root / name, directory)] = tracked.mode
    return [
        entry._replace(mode=modes.get(entry.path, entry.mode))
        if stat.S_ISREG(entry.mode)
        else entry
        for entry in entries
    ]


def restore_line_endings(path: str, data: bytes) -> bytes:
    """Return a file's `data` with the line endings that git would store."""
    directory, name = os.path.split(os.path.realpath(path))
    return _convert_line_endings(data, _find_git_ids(directory, [name]).get(name, "")) or data


def _convert_line_endings(data: bytes, git_id: str) -> bytes | None:
    """Return `data` with CRLF converted to LF if the result has the id `git_id`, or else None."""
    converted = data.replace(b"\r\n", b"\n")
    ids = (_hash_blob(converted, name) for name in GIT_OBJECT_FORMATS)
    return converted if converted != data and git_id in ids else None


def _hash_blob(data: bytes, object_format: str = GIT_OBJECT_FORMATS[0]) -> str:
    hasher = new_git_blob_hasher(len(data), object_format)
    hasher.update(data)
    return hasher.hexdigest()


def _find_git_ids(directory: str, paths: Iterable[str]) -> dict[str, str]:
    """Return the blob id that git would give each file, omitting files that git cannot hash.

    With Git LFS, converted line endings or SHA-256, the id is not the usual hash of the file.
    """
    root = repository_root(Path(directory))
    ids: dict[str, str] = {}
    if root is not None:
        names = {os.path.relpath(os.path.join(directory, path), root): path for path in paths}
        with suppress(OSError, subprocess.SubprocessError):
            ids.update((names[name], blob) for name, blob in _iter_git_ids(root, set(names)))
    return ids


def _iter_git_ids(root: Path, names: set[str]) -> Iterator[tuple[str, str]]:
    modified = _list_files(root, "--modified", "--eol")
    for name, entry in _read_index(root).items():
        if S_ISGITLINK(entry.mode) and repository_root(root / name) == root / name:
            inner = {path for path in names if path.startswith(f"{name}/")}
            names -= inner
            paths = [path.removeprefix(f"{name}/") for path in inner]
            for path, blob in _find_git_ids(str(root / name), paths).items():
                yield f"{name}/{path}", blob
        elif name in names and name not in modified and not entry.is_unwatched:
            names.remove(name)
            yield name, entry.blob
    names = {name for name in names if "\n" not in name and not (root / name).is_symlink()}
    names = {name for name in names if not name.endswith("\r")}  # git would read that as CRLF
    # Git does not auto-convert a file that was committed with CRLF, but hash-object would.
    spared = {
        name
        for name, (stored, _, attribute, *_) in modified.items()
        if stored in ("i/crlf", "i/mixed") and attribute != "attr/text"
    }
    for group, options in ((names - spared, []), (names & spared, ["--no-filters"])):
        if group:
            lines = os.fsencode("".join(f"./{name}\n" for name in group))
            ids = run_git(root, ["hash-object", "--stdin-paths", *options], lines)
            yield from zip(group, ids.decode().split(), strict=True)


def _list_files(root: Path, *options: str) -> dict[str, list[str]]:
    """Return the columns that `git ls-files` prints before each path."""
    lines = os.fsdecode(run_git(root, ["ls-files", "-z", *options])).split("\0")
    rows = (line.split("\t", 1) for line in lines if line)
    return {path: columns.split() for columns, path in rows}


def _read_index(root: Path) -> dict[str, _TrackedPath]:
    """Read the index with git, which supports all of its formats, or else with dulwich."""
    with suppress(OSError, subprocess.SubprocessError):
        return {
            path: _TrackedPath(int(mode, 8), blob, tag != "H")
            for path, (tag, mode, blob, _) in _list_files(root, "-v", "--stage").items()
        }
    try:
        with Repo(root) as repo:
            return {
                os.fsdecode(path): _TrackedPath(
                    item.mode,
                    item.sha.decode(),
                    item.skip_worktree or bool(item.flags & FLAG_VALID),
                )
                for path, item in repo.open_index().items()
                if isinstance(item, IndexEntry)
            }
    except Exception as error:  # dulwich's index errors have no common type
        raise Unprocessable(
            f"cannot read the git index of {root}: {error}", hint="check it with: git status"
        ) from error


def check_context_is_complete(directory: Path, dockerfiles: Collection[str]) -> None:
    """Raise Unprocessable if a context lacks tracked files that git does not report as deleted."""
    root = repository_root(directory)
    if root is None:
        return
    missing = dict(_iter_missing_paths(root, BuildContextListing(directory, dockerfiles)))
    if not missing:
        return
    names = ", ".join(list(missing)[:MAX_NAMED_PATHS])
    if len(missing) > MAX_NAMED_PATHS:
        names += f" and {len(missing) - MAX_NAMED_PATHS} more"
    commands = " && ".join(list(dict.fromkeys(missing.values()))[:MAX_NAMED_PATHS])
    raise Unprocessable(
        printable(f"cannot build this hotfix: the checkout lacks files that git tracks: {names}"),
        hint=f"to fetch them, run: {printable(commands)}; without the forge, copy them from "
        "another checkout, or list them in .dockerignore if the image does not need them",
    )


def _iter_missing_paths(root: Path, context: BuildContextListing) -> Iterator[tuple[str, str]]:
    """Yield each missing path, with the command that fetches it."""
    git = ["git"]
    start = Path.cwd()
    if repository_root(start) != root:
        git += ["-C", os.path.relpath(root)]
        start = root
    is_sparse = False
    with suppress(OSError, subprocess.SubprocessError):
        is_sparse = run_git(root, ["config", "--bool", "core.sparseCheckout"]) == b"true\n"
    for name, entry in _read_index(root).items():
        is_directory = S_ISGITLINK(entry.mode) or stat.S_ISDIR(entry.mode)
        if not is_directory and not entry.is_unwatched:
            continue
        path = root / name
        if not context.would_include(path, is_directory=is_directory):
            continue
        pathspec = ["--", os.path.relpath(path, start)]
        if is_directory and path.is_dir():
            if set(os.listdir(path)) - {".git"}:
                if repository_root(path) == path:
                    yield from _iter_missing_paths(path, context)
                continue
            # --force overwrites nothing here, and completes an interrupted update.
            command = ["submodule", "update", "--init", "--recursive", "--checkout", "--force"]
            command += pathspec
        elif os.path.lexists(path) or not entry.is_unwatched:
            continue
        elif is_sparse:
            command = ["sparse-checkout", "disable"]
        else:
            command = ["checkout", "--ignore-skip-worktree-bits", *pathspec]
        yield os.path.relpath(path) + ("/" if is_directory else ""), shlex.join([*git, *command])

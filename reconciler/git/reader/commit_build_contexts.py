"""Read the files and build contexts that a commit's manifests reference, from the same tree and
within the same limits.

A poll needs only tree objects to hash a build context, because git's object ids show whether a file
has changed. File contents are read only when an image is built.
"""

from __future__ import annotations

import hashlib
import os
import posixpath
import re
import stat
from collections import Counter, defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

import msgspec
from dulwich.objects import S_ISGITLINK, Blob, Commit, ObjectID, ShaFile, Tree

from reconciler.errors import Unprocessable
from reconciler.git.local_build_context import (
    BuildContextListing,
    LocalBuildContext,
    check_context_inside_root,
)
from reconciler.git.reader.commit_tree_reader import (
    MANIFEST_SUFFIX,
    CommitCheckout,
    TreeRejectedError,
    check_manifest_totals,
    read_tree,
)
from reconciler.git.reader.reader_messages import GitReadLimits
from reconciler.git.reader.repositories import ObjectLookup, expect_file
from reconciler.language.env_file import describe_missing_file
from reconciler.language.source_text_and_errors import may_manifest_reference_other_files
from reconciler.language.top_level_blocks import ReferencedFile, find_referenced_files
from reconciler.oci.build_context import (
    MAX_CONTEXT_BYTES,
    MAX_CONTEXT_FILES,
    SYMLINK_MODE,
    BuildContextEntry,
    ContextFileContent,
    compute_context_hash,
    is_manifest_path,
    is_outside_context,
)
from reconciler.oci.build_context_archive import omit_known_entries, pack_build_context
from reconciler.oci.dockerignore import DOCKERIGNORE, CombinedDockerignore
from reconciler.util.text import transcode_to_utf8
from reconciler.version import VERSION

MAX_SYMLINK_DEPTH = 8

last_hashed_contexts: dict[str, tuple[list[BuildContextEntry], list[str]]] = {}
"""The entries and markers of the contexts of this reader's last commit, by hash. Admission lists
them next, and walking the trees again would slow down each push."""


def add_referenced_files(
    checkout: CommitCheckout, files: dict[str, bytes], variables: Mapping[str, str]
) -> dict[str, bytes]:
    """Return the manifests plus the files that they reference and the hashes of their build
    contexts.

    A symlink is followed as long as it stays in its manifest's directory. Raises TreeRejectedError,
    with the position of the reference, if a file cannot be read.
    """
    references = _find_references(checkout, files, variables)
    lookup = checkout.lookup
    commit = checkout.commit
    limits = checkout.cache.limits
    for reference in references:
        path = posixpath.normpath(reference.path + (DOCKERIGNORE if reference.dockerfile else ""))
        if (entry := _find_tree_entry(lookup, commit.tree, path)) and stat.S_ISREG(entry[0]):
            expect_file(lookup, entry[1], path)
    all_files = files | CommitBuildContexts(checkout).compute_build_context_hashes(references)
    for reference in references:
        if reference.path in all_files:
            continue
        position = f"{reference.file}:{reference.line}:{reference.column}"
        path = _resolve_symlinks(
            lookup, commit.tree, reference.path, posixpath.dirname(reference.file), position
        )
        entry = _find_tree_entry(lookup, commit.tree, path)
        if entry is None:
            diagnostic = describe_missing_file(
                reference.path, _list_sibling_paths(lookup, commit.tree, path)
            )
            raise TreeRejectedError(f"{position}: {diagnostic.message}; {diagnostic.hint}")
        if stat.S_ISDIR(entry[0]):
            raise TreeRejectedError(
                f"{position}: `{reference.path}` is a directory; expected a file"
            )
        all_files[reference.path] = checkout.read_file(path.encode(), *entry, limits)
        check_manifest_totals(path, len(all_files), sum(map(len, all_files.values())), limits)
    return dict(sorted(all_files.items()))


def _find_references(
    checkout: CommitCheckout, manifests: Mapping[str, bytes], variables: Mapping[str, str]
) -> tuple[ReferencedFile, ...]:
    """Return the files that the manifests reference. Only changed manifests are parsed, because
    loading the grammar takes longer than the rest of reading a small commit.
    """
    if not any(map(may_manifest_reference_other_files, manifests.values())):
        return ()
    result = checkout.cache.remember_result(
        msgspec.msgpack.encode((VERSION, manifests, variables), order="sorted"),
        lambda: msgspec.msgpack.encode(find_referenced_files(manifests, variables)),
    )
    return msgspec.msgpack.decode(result, type=tuple[ReferencedFile, ...])


def _find_tree_entry(
    lookup: ObjectLookup, root: ObjectID, path: str
) -> tuple[int, ObjectID] | None:
    """Return the mode and object id at a path, or None if it is missing or a parent is a file."""
    mode = stat.S_IFDIR
    sha = root
    for segment in filter(None, path.split("/")):
        if not stat.S_ISDIR(mode):
            return None
        try:
            mode, sha = read_tree(lookup, sha)[segment.encode()]
        except KeyError:
            return None
    return mode, sha


def _resolve_symlinks(
    lookup: ObjectLookup, root: ObjectID, path: str, directory: str, position: str
) -> str:
    """Resolve the file and directory symlinks in a path, which must stay inside `directory`."""
    for _ in range(MAX_SYMLINK_DEPTH):
        parts = path.split("/")
        for depth in range(1, len(parts) + 1):
            prefix = "/".join(parts[:depth])
            entry = _find_tree_entry(lookup, root, prefix)
            if entry is not None and stat.S_ISLNK(entry[0]):
                expect_file(lookup, entry[1], prefix)
                target = lookup(entry[1]).as_raw_string().decode(errors="replace")
                rest = "/".join(parts[depth:])
                path = posixpath.normpath(posixpath.join(posixpath.dirname(prefix), target, rest))
                break
        else:
            return path
        if (
            target.startswith("/")
            or not f"{path}/".startswith(f"{directory}/" if directory else "")
            or path.startswith("..")
        ):
            raise TreeRejectedError(
                f"{position}: `{prefix}` is a symlink that points outside the manifest's "
                "directory; replace it with the file itself"
            )
    raise TreeRejectedError(
        f"{position}: cannot resolve `{path}`: more than {MAX_SYMLINK_DEPTH} levels of symlinks"
    )


def _list_sibling_paths(lookup: ObjectLookup, root: ObjectID, path: str) -> list[str]:
    """Return the paths of all entries in the parent directory of `path`."""
    directory = posixpath.dirname(path)
    entry = _find_tree_entry(lookup, root, directory)
    if entry is None or not stat.S_ISDIR(entry[0]):
        return []
    return [
        posixpath.join(directory, name.decode(errors="replace"))
        for name in read_tree(lookup, entry[1])
    ]


class _TreeDirectory(NamedTuple):
    """A directory in a commit. `path` is relative to its repository and ends in a slash, or
    is "".
    """

    checkout: CommitCheckout
    tree: ObjectID
    path: str = ""

    def find_subdirectory(self, name: str) -> _TreeDirectory | None:
        """Return the subdirectory with this name, or None if there is none."""
        try:
            mode, sha = self.checkout.read_tree(self.tree)[name.encode()]
        except KeyError:
            return None
        return self.enter_directory(name.encode(), mode, sha)

    def enter_directory(self, name: bytes, mode: int, sha: ObjectID) -> _TreeDirectory | None:
        """Return the directory that a tree entry points to, or None for a file. A submodule entry
        yields the root of another repository.
        """
        path = self.path + name.decode("utf-8", "surrogateescape")
        if stat.S_ISDIR(mode):
            return _TreeDirectory(self.checkout, sha, f"{path}/")
        if S_ISGITLINK(mode):
            submodule = self.checkout.fetch_submodule(path, sha)
            return _TreeDirectory(submodule, submodule.commit.tree)
        return None


class _TreeEntry(NamedTuple):
    checkout: CommitCheckout
    mode: int
    sha: ObjectID


class FoundBuildContext(NamedTuple):
    """The files and markers of a build context.

    `stream_chunks` fetches and packs them, except the files whose fingerprints it is given.
    """

    entries: list[BuildContextEntry]
    markers: list[str]
    stream_chunks: Callable[[bytes], Iterator[bytes]]


class CommitBuildContexts:
    """The build contexts that a commit's manifests declare, identified by content hash.

    A context includes the contents of its submodules, which are fetched through `checkout`.
    """

    def __init__(self, checkout: CommitCheckout) -> None:
        self._checkout = checkout
        self._commit = checkout.commit
        self._limits = checkout.cache.limits
        location = checkout.target.location
        self._source_dir = Path(location.path) if location.kind == "folder" else None
        self._checkout_by_path: dict[str, CommitCheckout] = {}
        """The repository or submodule that each file comes from."""
        self._sent_bytes = 0

    def compute_build_context_hashes(
        self, references: Sequence[ReferencedFile]
    ) -> dict[str, bytes]:
        """Return the content hash of each build context, by path. Raises TreeRejectedError if a
        Dockerfile is missing.
        """
        hashes = {}
        last_hashed_contexts.clear()
        for path, builds in _group_builds_by_context(references).items():
            context = self._read_context(path, builds)
            hashes[path] = compute_context_hash(context.entries, context.markers).encode()
            if sum(len(files) for files, _ in last_hashed_contexts.values()) < MAX_CONTEXT_FILES:
                last_hashed_contexts[hashes[path].decode()] = context.entries, context.markers
        return hashes

    def find_context(
        self, files: Mapping[str, bytes], variables: Mapping[str, str], context_hash: str
    ) -> FoundBuildContext | None:
        """Return the build context with this hash, or None if the commit has no such context."""
        references = _find_references(self._checkout, files, variables)
        for path, builds in _group_builds_by_context(references).items():
            context = self._read_context(path, builds)
            if compute_context_hash(context.entries, context.markers) == context_hash:
                return context
            if context.markers and compute_context_hash(context.entries) == context_hash:
                context.markers.clear()  # an older version has computed the hash
                return context
        return None

    def _read_context(self, path: str, builds: Sequence[ReferencedFile]) -> FoundBuildContext:
        try:
            if self._source_dir is not None:
                on_disk = self._load_disk_context(path, builds)
                return FoundBuildContext(on_disk.entries, on_disk.markers, on_disk.stream_chunks)
            entries, markers = self._list_context(path, builds)
        except Unprocessable as error:
            position = f"{builds[0].file}:{builds[0].line}:{builds[0].column}"
            raise TreeRejectedError(f"{position}: {error}; {error.hint}") from error
        return FoundBuildContext(entries, markers, partial(self._pack, path, entries, markers))

    def _pack(
        self, path: str, entries: list[BuildContextEntry], markers: list[str], known: bytes
    ) -> Iterator[bytes]:
        entries, omitted = omit_known_entries(entries, known)
        for entry in sorted(entries):
            lookup = self._checkout_by_path[entry.path].lookup
            expect_file(lookup, ObjectID(entry.blob.encode()), _format_path(path, entry.path))
        return pack_build_context(entries, partial(self._open_within_limit, path), markers, omitted)

    def _load_disk_context(self, path: str, builds: Sequence[ReferencedFile]) -> LocalBuildContext:
        assert self._source_dir is not None
        directory = self._source_dir / path
        for reference in builds:
            try:
                check_context_inside_root(self._source_dir, directory, [reference.dockerfile])
            except Unprocessable as error:
                raise TreeRejectedError(
                    f"{reference.file}:{reference.line}:{reference.column}: {error}"
                ) from error
            if not (directory / reference.dockerfile).is_file():
                raise _missing_build_input_error(
                    reference, "Dockerfile" if directory.is_dir() else "folder"
                )
        return LocalBuildContext(directory, [reference.dockerfile for reference in builds])

    def _list_context(
        self, path: str, builds: Sequence[ReferencedFile]
    ) -> tuple[list[BuildContextEntry], list[str]]:
        """Return the files and the markers of the build context in the directory `path`."""
        for reference in builds:
            for name in (path, posixpath.normpath(path + reference.dockerfile)):
                if is_outside_context(name):
                    raise TreeRejectedError(
                        f"{reference.file}:{reference.line}:{reference.column}: {name} is outside "
                        "the repository; a build can only use paths inside it"
                    )
        tree_dir = self._find_directory(path)
        if tree_dir is None:
            raise _missing_build_input_error(builds[0], "folder")
        ignored = CombinedDockerignore(
            [reference.dockerfile for reference in builds],
            lambda name: self._read_text(path + name),
        )
        entries = list[BuildContextEntry]()
        files = list[str]()
        directories = list[str]()
        for entry in self._walk(tree_dir, ignored, path):
            if stat.S_ISDIR(entry.mode):
                directories.append(entry.path)
                continue
            files.append(entry.path)
            if not is_manifest_path(entry.path):
                entries.append(entry)
            if len(entries) > MAX_CONTEXT_FILES:
                counts = Counter("".join(entry.path.split("/")[:-1][:1]) for entry in entries)
                raise _context_limit_error(
                    path, f"{MAX_CONTEXT_FILES:,} files", counts.most_common(1)[0][0]
                )
        for name in ignored.outside_files:
            file = self._find_file(path + name)
            if file is not None and stat.S_ISREG(file.mode):
                self._checkout_by_path[name] = file.checkout
                entries.append(
                    BuildContextEntry(name, _normalize_file_mode(file.mode), file.sha.decode())
                )
        paths = {entry.path for entry in entries}
        for reference in builds:
            if reference.dockerfile not in paths:
                raise _missing_build_input_error(reference, "Dockerfile")
        return entries, ignored.list_markers(files, directories)

    def _find_directory(self, path: str) -> _TreeDirectory | None:
        """Return the directory at a path, which may be inside a submodule, or None."""
        directory = _TreeDirectory(self._checkout, self._commit.tree)
        for name in path.split("/"):
            if name in ("", "."):
                continue
            subdirectory = directory.find_subdirectory(name)
            if subdirectory is None:
                return None
            directory = subdirectory
        return directory

    def _find_file(self, path: str) -> _TreeEntry | None:
        """Return the entry at a path of the repository, or None if there is none."""
        directory, name = posixpath.split(posixpath.normpath(path))
        tree_dir = self._find_directory(directory)
        if tree_dir is None:
            return None
        try:
            return _TreeEntry(
                tree_dir.checkout,
                *tree_dir.checkout.read_tree(tree_dir.tree)[name.encode()],
            )
        except KeyError:
            return None

    def _read_text(self, path: str) -> str | None:
        """Return the text of a file of the repository, or None if there is none."""
        file = self._find_file(path)
        if file is None:
            return None
        name = posixpath.normpath(path).encode()
        text = file.checkout.read_file(name, file.mode, file.sha, self._limits)
        return transcode_to_utf8(text).decode(errors="replace")

    def _walk(
        self, root: _TreeDirectory, ignored: CombinedDockerignore, context: str
    ) -> Iterator[BuildContextEntry]:
        """Yield the files, symlinks and directories below `root` that are not ignored."""
        pending = [(root, "")]
        seen = 0
        while pending:
            tree_dir, prefix = pending.pop()
            tree = tree_dir.checkout.read_tree(tree_dir.tree)
            for name, mode, sha in tree.iteritems(name_order=True):
                seen += 1
                if seen > self._limits.entries:
                    limit = f"{self._limits.entries:,} searched files and directories"
                    raise _context_limit_error(context, limit, prefix)
                path = prefix + name.decode("utf-8", "surrogateescape")
                if stat.S_ISREG(mode) or stat.S_ISLNK(mode):
                    if not ignored(path):
                        self._checkout_by_path[path] = tree_dir.checkout
                        yield BuildContextEntry(path, _normalize_file_mode(mode), sha.decode())
                elif not ignored.can_skip_directory(path) and (
                    inner := tree_dir.enter_directory(name, mode, sha)
                ):
                    pending.append((inner, f"{path}/"))
                    if not ignored(path):
                        yield BuildContextEntry(path, stat.S_IFDIR, "")

    def _open_within_limit(self, context: str, entry: BuildContextEntry) -> ContextFileContent:
        content = self._open_entry(entry)
        self._sent_bytes += content.size
        if self._sent_bytes > MAX_CONTEXT_BYTES:
            raise _context_limit_error(context, f"{MAX_CONTEXT_BYTES >> 20} MiB", entry.path)
        return content

    def _open_entry(self, entry: BuildContextEntry) -> ContextFileContent:
        checkout = self._checkout_by_path[entry.path]
        try:
            return checkout.open_file(entry.path, ObjectID(entry.blob.encode()))
        except KeyError as error:
            raise TreeRejectedError(
                f"{entry.path} exceeds the limit of "
                f"{self._limits.file_bytes >> 20} MiB for a file in a build context"
            ) from error


def _context_limit_error(context: str, limit: str, path: str) -> TreeRejectedError:
    return TreeRejectedError(
        f"the build context {context} exceeds the limit of {limit} at "
        f"{_format_path(context, path)}; list the files that the image does not need in "
        f"{DOCKERIGNORE}"
    )


def _format_path(context: str, path: str) -> str:
    """Return the path of a context's file in the repository, as printable text."""
    return posixpath.normpath(context + (path if path.isprintable() else ascii(path)[1:-1]))


def _group_builds_by_context(
    references: Sequence[ReferencedFile],
) -> dict[str, list[ReferencedFile]]:
    by_context = defaultdict(list)
    for reference in references:
        if reference.dockerfile:
            by_context[reference.path].append(reference)
    return dict(by_context)


def _normalize_file_mode(mode: int) -> int:
    """Map a file mode to one of the three that git writes today; old commits have others."""
    return SYMLINK_MODE if stat.S_ISLNK(mode) else stat.S_IFREG | (0o755 if mode & 0o100 else 0o644)


def _missing_build_input_error(reference: ReferencedFile, missing_kind: str) -> TreeRejectedError:
    position = f"{reference.file}:{reference.line}:{reference.column}"
    if missing_kind == "folder":
        return TreeRejectedError(f"{position}: directory {reference.path} not found")
    return TreeRejectedError(f"{position}: {reference.dockerfile} not found in {reference.path}")


# A plain directory, presented as a repository with one commit: its current contents.
#
# The code that reads commits can then read it too, within the same limits. The commit id depends on
# the manifests and the files that they mention, so other changes do not trigger a deploy.


_VARIABLE_RE = re.compile(rb"\$\{\s*var\.[\w-]+\s*\}")
_STRING_WITH_VARIABLE_RE = re.compile(rb'"([^"\n]{0,200}\$\{\s*var\.[^"\n]{1,200})"')
_BUILD_BLOCK_RE = re.compile(rb"\bbuild\s*\{")
_SKIPPED_DIRECTORIES = frozenset({"node_modules", "__pycache__"})


class LocalDirectoryAsGitCommit:
    """A plain directory, exposed as the git objects of a single commit."""

    def __init__(self, root: str, limits: GitReadLimits, variables: Mapping[str, str]) -> None:
        self._variables = variables
        self._root = root
        self._limits = limits
        self._paths: dict[ObjectID, str] = {}
        self._head = ObjectID(b"")

    def compute_synthetic_commit_id(self) -> ObjectID:
        """Return a commit id for the directory's current contents.

        Raises NotADirectoryError, FileNotFoundError or TreeRejectedError.
        """
        digest = hashlib.sha1(usedforsecurity=False)
        texts = dict[str, bytes]()
        others = []
        for entry, path in self._iter_files():
            if entry.name.endswith(MANIFEST_SUFFIX):
                with open(entry.path, "rb") as file:
                    texts[path] = file.read(self._limits.file_bytes + 1)
                digest.update(f"{path}\0{len(texts[path])}\0".encode() + texts[path])
            else:
                others.append((entry, path))
        manifest_text = b"\n".join(texts.values())
        patterns = _variable_filename_pattern(manifest_text)
        builds = _BUILD_BLOCK_RE.search(manifest_text) is not None
        for entry, path in others:
            name = os.fsencode(entry.name)
            if builds or name in manifest_text or (patterns and patterns.fullmatch(name)):
                file_stat = entry.stat()
                digest.update(f"{path}\0{file_stat.st_size}\0{file_stat.st_mtime_ns}\0".encode())
        for stamp in self._context_stamps(texts) if builds else ():
            digest.update(os.fsencode(stamp))
        self._head = ObjectID(digest.hexdigest().encode())
        return self._head

    def _context_stamps(self, manifests: Mapping[str, bytes]) -> Iterator[str]:
        """Return stamps that change whenever a build context's files do, including its links, file
        modes and hidden directories.
        """
        for path, builds in _group_builds_by_context(
            find_referenced_files(manifests, self._variables)
        ).items():
            context = Path(self._root, path)
            dockerfiles = [build.dockerfile for build in builds]
            with suppress(Unprocessable, OSError):  # reading the commit reports these
                check_context_inside_root(Path(self._root), context, dockerfiles)
                yield from BuildContextListing(context, dockerfiles).file_change_fingerprints()

    def get_git_object(self, sha: ObjectID) -> ShaFile:
        """Return an object of the synthetic commit.

        Raises KeyError if it is missing or too large.
        """
        if sha == self._head:
            commit = Commit()
            commit.tree = self._register_path("")
            commit.author = commit.committer = b""
            commit.author_time = commit.commit_time = 0
            commit.author_timezone = commit.commit_timezone = 0
            commit.message = b"as it is saved"
            return commit
        path = self._paths[sha]
        full_path = os.path.join(self._root, path)
        try:
            if os.path.islink(full_path):
                return Blob.from_string(os.fsencode(os.readlink(full_path)))
            if os.path.isdir(full_path):
                return self._build_tree(path)
            if os.path.getsize(full_path) > self._limits.file_bytes:
                raise KeyError(sha)
            with open(full_path, "rb") as file:
                return Blob.from_string(file.read())
        except OSError as error:  # it was deleted a moment ago
            raise KeyError(sha) from error

    def _build_tree(self, path: str) -> Tree:
        tree = Tree()
        for entry in _list_directory(os.path.join(self._root, path)):
            child_path = f"{path}/{entry.name}" if path else entry.name
            mode = stat.S_IFREG | 0o644
            if entry.is_symlink():
                mode = stat.S_IFLNK
            elif entry.is_dir():
                mode = stat.S_IFDIR
            tree.add(os.fsencode(entry.name), mode, self._register_path(child_path))
        return tree

    def _register_path(self, path: str) -> ObjectID:
        """Return an object id derived from the path, not the content, so that files are read
        lazily.
        """
        sha = ObjectID(hashlib.sha1(os.fsencode(path), usedforsecurity=False).hexdigest().encode())
        self._paths[sha] = path
        return sha

    def _iter_files(self) -> Iterator[tuple[os.DirEntry[str], str]]:
        """Yield each regular file with its relative path."""
        pending = [""]
        visited = 0
        while pending:
            directory = pending.pop()
            for entry in _list_directory(os.path.join(self._root, directory)):
                visited += 1
                if visited > self._limits.entries:
                    raise TreeRejectedError(
                        f"{self._root} has more than {self._limits.entries:,} files; "
                        "point the source at the directory with the manifests"
                    )
                path = f"{directory}/{entry.name}" if directory else entry.name
                if entry.is_dir(follow_symlinks=False):
                    pending.append(path)
                elif entry.is_file(follow_symlinks=False):
                    yield entry, path


def _variable_filename_pattern(manifest_text: bytes) -> re.Pattern[bytes] | None:
    """Return a pattern for file names that contain variables: `${var.env}.env` matches `*.env`."""
    names = {
        literal.rpartition(b"/")[2] for literal in _STRING_WITH_VARIABLE_RE.findall(manifest_text)
    }
    patterns = [
        b".*".join(map(re.escape, _VARIABLE_RE.split(name)))
        for name in sorted(names)
        if _VARIABLE_RE.sub(b"", name)
    ]
    return re.compile(b"|".join(patterns)) if patterns else None


def _list_directory(directory: str) -> list[os.DirEntry[str]]:
    """Return a directory's entries sorted by name, without hidden directories and those
    of tools.
    """
    with os.scandir(directory) as scanner:
        entries = [
            entry
            for entry in scanner
            if not (
                entry.is_dir(follow_symlinks=False)
                and (entry.name.startswith(".") or entry.name in _SKIPPED_DIRECTORIES)
            )
        ]
    return sorted(entries, key=lambda entry: entry.name)

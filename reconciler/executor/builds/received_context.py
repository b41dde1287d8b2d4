"""Verify a build context that a builder has received, and select the files of one Dockerfile."""

from __future__ import annotations

import hashlib
import os
import posixpath
import time
from collections.abc import Iterator
from itertools import filterfalse
from typing import IO, NamedTuple

from reconciler.errors import MillError
from reconciler.executor.builds.kept_files import KeptCopy, KeptFile
from reconciler.fsm.image_build_inputs import hash_build_settings
from reconciler.fsm.images import BuildReads
from reconciler.language.spec import ImageBuildSpec
from reconciler.oci.build_context import (
    EMPTY_DIRECTORY_MARKER,
    GIT_OBJECT_FORMATS,
    HIDDEN_FILE_MARKER,
    MAX_CONTEXT_BYTES,
    READ_CHUNK_BYTES,
    SYMLINK_MODE,
    BuildContextChangedError,
    BuildContextEntry,
    LfsPointer,
    compute_context_hash,
    list_parent_directories,
    new_git_blob_hasher,
)
from reconciler.oci.build_context_archive import (
    OMITTED_FILES_MEMBER,
    compute_fingerprint,
    read_archive_members,
    split_fingerprints,
)
from reconciler.oci.build_reads import (
    MAX_FOLLOWED_LINKS,
    WHOLE_CONTEXT,
    ContextTree,
    list_context_paths,
)
from reconciler.oci.dockerignore import DOCKERIGNORE, DockerignoreMatcher, dockerfile_ignore_path
from reconciler.util.text import transcode_to_utf8

MAX_RECORDED_CHARS = 16_000
"""Limits a build's recorded paths and ignore rules, which are part of every snapshot."""
_MARKERS = (EMPTY_DIRECTORY_MARKER, HIDDEN_FILE_MARKER)


class FileNotKeptError(MillError):
    """A build needs a file that was omitted from its context, but the node no longer has it."""

    problem_type = "build-file-not-kept"

    def __init__(self) -> None:
        super().__init__("the files of the last build cannot be reused")


class _SpooledFile(NamedTuple):
    mode: int
    offset: int
    size: int
    is_lfs: bool


class ReceivedContext:
    """The verified build context of `build`, from the archive `packed`.

    Contents are written to `spool`. If `is_partial`, the archive may omit the files of `copy`.
    Raises BuildContextChangedError if it does not match its hash, because the sender is not
    trusted, and FileNotKeptError if the omitted files may be the cause.
    """

    def __init__(
        self,
        packed: IO[bytes],
        spool: IO[bytes],
        build: ImageBuildSpec,
        copy: KeptCopy,
        *,
        is_partial: bool = False,
    ) -> None:
        self.copy = copy
        self.is_file_missing = False
        """Whether `read` has failed, which BuildKit reports only as text."""
        self.requested_sources = set[str]()
        """The path patterns that BuildKit has requested."""
        self._build = build
        self._definition = set[str]()
        self._ignore_rules = ""
        self._spool = spool
        self._spooled: dict[str, _SpooledFile] = {}
        self._omitted: dict[bytes, KeptFile] = {}
        self._unpack(packed, is_partial=is_partial)
        self._now_ns = time.time_ns()
        self._fingerprints: dict[str, bytes] = {}
        self.files: dict[str, KeptFile] = {}
        for fingerprint, file in (self._omitted | self._verify(build.content)).items():
            path = os.fsdecode(file.path)
            self._fingerprints[path] = fingerprint
            self.files[path] = file
        self.dockerfile = self._read_text(build.dockerfile)
        self.visible_paths = self._apply_ignore_rules(build.dockerfile)
        """The files and directories that the Dockerfile's steps see."""

    def read(self, path: str) -> Iterator[bytes]:
        """Yield a file's content. Raises FileNotKeptError if the archive has omitted it."""
        file = self._spooled.get(path)
        if file is None:
            self.is_file_missing = True
            raise FileNotKeptError
        for start in range(0, file.size, READ_CHUNK_BYTES):
            size = min(READ_CHUNK_BYTES, file.size - start)
            yield os.pread(self._spool.fileno(), size, file.offset + start)

    def renew_files(self) -> None:
        """Give every file the current time, so that BuildKit reuses none. Raises FileNotKeptError
        if the archive has omitted any.
        """
        if self._omitted:
            raise FileNotKeptError
        self.copy.files = {}
        for path, file in self.files.items():
            self.files[path] = file._replace(mtime_ns=self._now_ns)

    def list_files_to_keep(self) -> dict[bytes, KeptFile]:
        """Return the files that the next archive may omit: those that only BuildKit reads."""
        return {
            self._fingerprints[path]: file
            for path, file in self.files.items()
            if file.mode != SYMLINK_MODE and path not in self._definition
        }

    def describe_reads(self) -> BuildReads | None:
        """Return the record of what the build has read, or None if it cannot be stored."""
        tree = ContextTree({path: (file.mode, file.blob) for path, file in self.files.items()})
        sources = tree.follow_links(self.requested_sources, self._ignore_rules, self._read_link)
        paths = "".join((*sources, *self._definition))
        if len(paths) + len(self._ignore_rules) > MAX_RECORDED_CHARS or not paths.isprintable():
            return None
        selected = self.visible_paths
        if WHOLE_CONTEXT not in sources:
            selected = tree.select(sources, self._ignore_rules)
        unread = self.files.keys() - selected - self._definition
        return BuildReads(
            settings_hash=hash_build_settings(self._build),
            definition=tuple(sorted(self._definition)),
            definition_hash=tree.compute_hash(self._definition),
            ignore_rules=self._ignore_rules,
            sources=tuple(sorted(sources)),
            sources_hash=tree.compute_hash(selected),
            is_whole_context=WHOLE_CONTEXT in sources
            and all(path.startswith(_MARKERS) for path in unread),
        )

    def _unpack(self, packed: IO[bytes], *, is_partial: bool) -> None:
        for path, mode, member in read_archive_members(packed):
            if is_partial and path == OMITTED_FILES_MEMBER:
                fingerprints = split_fingerprints(b"".join(member.content))
                if not self.copy.files.keys() >= set(fingerprints):
                    raise FileNotKeptError
                self._omitted = {key: self.copy.files[key] for key in fingerprints}
            else:
                offset = self._spool.tell()
                self._spooled[path] = _SpooledFile(mode, offset, member.size, member.is_lfs)
                self._spool.writelines(member.content)
        self._spool.flush()
        total_bytes = self._spool.tell() + sum(file.size for file in self._omitted.values())
        if self._omitted and total_bytes > MAX_CONTEXT_BYTES:
            raise FileNotKeptError  # sending all files fails with the path at the limit

    def _verify(self, expected_hash: str) -> dict[bytes, KeptFile]:
        """Return the received files by fingerprint, if they and the omitted ones have this hash."""
        omitted = [
            BuildContextEntry(os.fsdecode(file.path), file.mode, file.blob)
            for file in self._omitted.values()
        ]
        for object_format in GIT_OBJECT_FORMATS:
            received = [self._identify(path, object_format) for path in self._spooled]
            if compute_context_hash(omitted + received) == expected_hash:
                return dict(map(self._assign_time, received))
        if omitted:
            raise FileNotKeptError
        raise BuildContextChangedError(
            "received build context does not match its digest", hint="deploy it again"
        )

    def _identify(self, path: str, object_format: str) -> BuildContextEntry:
        """Return the entry of a received file. One from Git LFS has the id of its pointer."""
        file = self._spooled[path]
        hasher = hashlib.sha256() if file.is_lfs else new_git_blob_hasher(file.size, object_format)
        for chunk in self.read(path):
            hasher.update(chunk)
        if file.is_lfs:
            pointer = LfsPointer(hasher.hexdigest(), file.size).text
            hasher = new_git_blob_hasher(len(pointer), object_format)
            hasher.update(pointer)
        return BuildContextEntry(path, file.mode, hasher.hexdigest())

    def _assign_time(self, entry: BuildContextEntry) -> tuple[bytes, KeptFile]:
        """Return a received file with its fingerprint. As in a checkout, it has the time of its
        last change: web servers tell versions apart by that.
        """
        fingerprint = compute_fingerprint(entry)
        size = self._spooled[entry.path].size
        file = KeptFile(os.fsencode(entry.path), entry.mode, entry.blob, size, self._now_ns)
        kept = self.copy.files.get(fingerprint)
        if kept is not None and kept == file._replace(mtime_ns=kept.mtime_ns):
            return fingerprint, kept
        return fingerprint, file

    def _apply_ignore_rules(self, dockerfile: str) -> set[str]:
        """Return the files and directories that a Dockerfile does not ignore."""
        name = dockerfile_ignore_path(dockerfile)
        self._definition.add(name)
        if name not in self.files:
            name = DOCKERIGNORE
        self._ignore_rules = (self._read_text(name) or b"").decode(errors="replace")
        ignored = DockerignoreMatcher(self._ignore_rules, name)
        visible = set(filterfalse(ignored, list_context_paths(self.files)))
        return visible | list_parent_directories(visible)

    def _read_text(self, path: str) -> bytes | None:
        """Return a file as UTF-8, or None if it is missing. Symlinks stay within the context."""
        for _ in range(MAX_FOLLOWED_LINKS):
            steps = [*list_parent_directories([path]), path]
            self._definition.update(steps)
            link = next(filter(self._is_link, steps), None)
            if link is None:
                break
            target = self._read_link(link) + path.removeprefix(link)
            path = posixpath.normpath(posixpath.join(posixpath.dirname(link), target)).lstrip("/")
        if path not in self.files or self._is_link(path):
            return None
        self._definition.add(path)
        return transcode_to_utf8(b"".join(self.read(path)))

    def _is_link(self, path: str) -> bool:
        return path in self.files and self.files[path].mode == SYMLINK_MODE

    def _read_link(self, path: str) -> str:
        return os.fsdecode(b"".join(self.read(path)))

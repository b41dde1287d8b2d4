"""Build contexts: filter, hash, pack and verify the directory that an image is built from."""

from __future__ import annotations

import hashlib
import json
import os
import posixpath
import re
import stat
import tarfile
import time
import zlib
from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator
from functools import partial
from typing import BinaryIO, NamedTuple

from reconciler.errors import MillError
from reconciler.util.jvm_build_files import has_jvm_build_file_name

# A build context is stored among the cluster's images, as an OCI artifact with one blob. Pure.
#
# It has its own repository, named after its content hash, and no tag. It is not shown to users, and
# is removed two hours after its upload.


CONTEXT_REPOSITORY_PREFIX = "mill.folder"
"""Not a valid service name, so it cannot collide with a service's repository."""
MANIFEST_MEDIA_TYPE = "application/vnd.oci.image.manifest.v1+json"
EMPTY_CONFIG = b"{}"
"""The empty config blob that accompanies the files, because every manifest must reference a config.
"""
_CONTEXT_MEDIA_TYPE = "application/vnd.mill.folder.v1.tar+gzip"


def build_context_repository_name(context_hash: str) -> str:
    """Return the name of the repository that stores the build context with this hash."""
    return f"{CONTEXT_REPOSITORY_PREFIX}/{context_hash}"


def build_context_manifest(digest: str, size: int) -> tuple[str, bytes]:
    """Return the digest and bytes of the OCI manifest for a build context's archive blob."""
    empty = {
        "mediaType": "application/vnd.oci.empty.v1+json",
        "size": len(EMPTY_CONFIG),
        "digest": _sha256_digest(EMPTY_CONFIG),
    }
    body = json.dumps(
        {
            "schemaVersion": 2,
            "mediaType": MANIFEST_MEDIA_TYPE,
            "artifactType": _CONTEXT_MEDIA_TYPE,
            "config": empty,
            "layers": [{"mediaType": _CONTEXT_MEDIA_TYPE, "digest": digest, "size": size}],
        }
    ).encode()
    return _sha256_digest(body), body


def _sha256_digest(data: bytes) -> str:
    return f"sha256:{hashlib.sha256(data).hexdigest()}"


DOCKERIGNORE = ".dockerignore"
MAX_IGNORE_PATTERNS = 1_000
_WILDCARD_RE = re.compile(r"[*?\[\\]")
_GLOB_TOKEN_RE = re.compile(r"\*\*/?|\*|\?|\\.|\[\^?\]?[^]]*\]|.", re.S)


class DockerignoreMatcher:
    """A path matcher for the rules of one `.dockerignore` file. Paths in `always_included` are
    never ignored.
    """

    def __init__(self, text: str, always_included: Iterable[str] = ()) -> None:
        lines = [line.strip() for line in text.removeprefix("\ufeff").splitlines()]
        patterns = [line for line in lines if line and not line.startswith("#")][
            :MAX_IGNORE_PATTERNS
        ]
        self._rules = [
            (not line.startswith("!"), _compile_pattern(line.removeprefix("!").strip()))
            for line in patterns
        ]
        self._always_included = frozenset(always_included)
        self._exceptions = [
            _normalize_pattern(line[1:].strip()) for line in patterns if line.startswith("!")
        ]
        self.explicitly_included = frozenset(
            pattern for pattern in self._exceptions if not _WILDCARD_RE.search(pattern)
        )
        """The paths that `!` rules without wildcards include again."""

    def __call__(self, path: str) -> bool:
        """Return True if `path` is ignored.

        A rule for a directory applies to everything inside it.
        """
        if path in self._always_included:
            return False
        parts = path.split("/")
        prefixes = ["/".join(parts[:count]) for count in range(1, len(parts) + 1)]
        is_excluded = False
        for excludes, pattern in self._rules:
            if excludes != is_excluded and any(map(pattern.fullmatch, prefixes)):
                is_excluded = excludes
        return is_excluded

    def can_skip_directory(self, directory: str) -> bool:
        """Return True if everything inside `directory` is ignored."""
        return (
            self(directory)
            and not any(_may_match_inside(pattern, directory) for pattern in self._exceptions)
            and not any(path.startswith(f"{directory}/") for path in self._always_included)
        )


def _may_match_inside(pattern: str, directory: str) -> bool:
    """Return False if a pattern certainly matches no path below `directory`."""
    literal = _WILDCARD_RE.split(pattern, 1)[0]
    # `**` and a character class can match a slash.
    is_deeper = "**" in pattern or "[" in pattern or pattern.count("/") > directory.count("/")
    return is_deeper and literal.startswith(f"{directory}/"[: len(literal)])


def is_outside_context(path: str) -> bool:
    """Return whether a normalized relative path leaves the directory that it starts from."""
    return path.partition("/")[0] == ".."


def dockerfile_ignore_path(dockerfile: str) -> str:
    """Return the path of a Dockerfile's own ignore file, which takes precedence over the context's
    `.dockerignore`.
    """
    return f"{dockerfile}{DOCKERIGNORE}"


class CombinedDockerignore:
    """A matcher for the paths that every Dockerfile of a build context ignores.

    `read_text` returns a file's text, or "" if it is missing. If the Dockerfiles' rules differ, the
    ignore files stay in the context, so that the builder can apply them again.
    """

    def __init__(self, dockerfiles: Collection[str], read_text: Callable[[str], str]) -> None:
        default_text = read_text(DOCKERIGNORE)
        dockerfile_ignores = {
            dockerfile_ignore_path(dockerfile): read_text(dockerfile_ignore_path(dockerfile))
            for dockerfile in dockerfiles
        }
        texts = {ignore_text or default_text for ignore_text in dockerfile_ignores.values()} or {
            default_text
        }
        always_included = [
            *dockerfiles,
            *(name for name, ignore_text in dockerfile_ignores.items() if ignore_text),
            *([DOCKERIGNORE] if len(texts) > 1 and default_text else []),
        ]
        self.outside_files = sorted(filter(is_outside_context, set(always_included)))
        """The Dockerfiles and their ignore files that are outside the context, but sent with it."""
        self._matchers = [
            DockerignoreMatcher(ignore_text, always_included) for ignore_text in sorted(texts)
        ]
        self.explicitly_included = frozenset[str]().union(
            *(matcher.explicitly_included for matcher in self._matchers)
        )

    def __call__(self, path: str) -> bool:
        """Return True if every Dockerfile ignores `path`."""
        return all(matcher(path) for matcher in self._matchers)

    def can_skip_directory(self, directory: str) -> bool:
        """Return True if every Dockerfile ignores everything inside `directory`."""
        return all(matcher.can_skip_directory(directory) for matcher in self._matchers)


def _compile_pattern(pattern: str) -> re.Pattern[str]:
    normalized = _normalize_pattern(pattern)
    # BuildKit treats `**.md` as a suffix match, and `a**.md` as `a`, any directories, then `.md`.
    if re.match(r"\*\*[^/]", normalized) and not _WILDCARD_RE.search(normalized[2:]):
        return re.compile(".*" + re.escape(normalized[2:]), re.S)
    *tokens, last = _GLOB_TOKEN_RE.findall(normalized) or [""]
    end = ".*" if last == "**" else _translate_glob_token(last)
    return re.compile("".join(map(_translate_glob_token, tokens)) + end, re.S)


def _normalize_pattern(pattern: str) -> str:
    return posixpath.normpath(pattern).lstrip("/") if pattern else ""


def _translate_glob_token(token: str) -> str:
    match token:
        case "**/" | "**":
            return "(?:.*/)?"
        case "*":
            return "[^/]*"
        case "?":
            return "[^/]"
        case _ if token.startswith("\\") and len(token) > 1:
            return re.escape(token[1])
        case _ if token.startswith("[") and len(token) > 2:
            return _translate_character_class(token)
    return re.escape(token)


def _translate_character_class(token: str) -> str:
    """Translate a character class such as `[a-z]` into a regular expression. An invalid class
    matches literally.
    """
    inner = token[1:-1].replace("\\", "").replace("[", "\\[")
    try:
        re.compile(f"[{inner}]")
    except re.error:
        return re.escape(token)
    return f"[{inner}]"


# Identifying a build context by the git ids of its files. Pure.
#
# With git's blob ids, a directory on a laptop and the same one in a commit have the same hash.
# Sources need not fetch a file to identify it, and unchanged input is not rebuilt, however it
# arrives.


FILE_MODE, EXECUTABLE_MODE, SYMLINK_MODE = 0o100644, 0o100755, 0o120000
MAX_CONTEXT_FILES = 50_000
MAX_CONTEXT_BYTES = 512 << 20
MANIFEST_SUFFIX = ".mill"
"""Manifests describe how an image runs and are left out of the context, so that changing `replicas`
causes no rebuild.
"""


class BuildContextEntry(NamedTuple):
    """A file or symlink in a build context: its relative path, its git file mode and its git blob
    id.
    """

    path: str
    mode: int
    blob: str


class LfsPointer(NamedTuple):
    """A Git LFS pointer: the SHA-256 and size of the file's real content."""

    oid: str
    size: int

    @property
    def text(self) -> bytes:
        """Return the pointer file's content, as git-lfs writes it."""
        return b"version https://git-lfs.github.com/spec/v1\noid sha256:%s\nsize %d\n" % (
            self.oid.encode(),
            self.size,
        )


MAX_LFS_POINTER_BYTES = 200
"""No Git LFS pointer file is longer."""
_LFS_POINTER_RE = re.compile(
    rb"version https://git-lfs\.github\.com/spec/v1\n(?:.*\n)*?"
    rb"oid sha256:([0-9a-f]{64})\nsize (\d{1,15})\n?"
)


def parse_lfs_pointer(text: bytes) -> LfsPointer | None:
    """Parse a Git LFS pointer file. Return None if `text` is not one."""
    match = _LFS_POINTER_RE.fullmatch(text)
    return LfsPointer(match[1].decode(), int(match[2])) if match else None


GIT_OBJECT_FORMATS = ("sha1", "sha256")
"""The hash algorithms for git object ids, named as in `git init --object-format`."""


def new_git_blob_hasher(size: int, object_format: str = GIT_OBJECT_FORMATS[0]) -> hashlib._Hash:
    """Return a hash object that yields git's blob id once it has been updated with `size` bytes of
    content.
    """
    return hashlib.new(object_format, b"blob %d\0" % size, usedforsecurity=False)


def compute_context_hash(entries: Iterable[BuildContextEntry]) -> str:
    """Return the hash, as 64 hex digits, that identifies a build context with these entries."""
    digest = hashlib.sha256()
    for path, mode, blob in sorted(entries):
        digest.update(
            b"%o %s " % (mode, blob.encode()) + path.encode("utf-8", "surrogateescape") + b"\0"
        )
    return digest.hexdigest()


def belongs_in_build_context(path: str, ignored: Callable[[str], bool]) -> bool:
    """Return True if a file belongs in the build context: it is neither ignored nor a mill
    manifest. JVM build files are recognized only by name, since a context is listed without reading
    its files.
    """
    is_manifest = path.endswith(MANIFEST_SUFFIX) and not has_jvm_build_file_name(path)
    return not is_manifest and not ignored(path)


# Packing a build context into one stream, and reading it back.
#
# The stream contains no owners or timestamps. The receiver verifies it against the context hash.


READ_CHUNK_BYTES = 1 << 20
GZIP_LEVEL = 1
"""gzip's fastest level, because the link to the cluster is usually faster than the default level.
"""
CONTEXT_DIR, OUTSIDE_DOCKERFILE = "context", "Dockerfile"
"""The layout of a builder's archive if the Dockerfile is outside the context: `COPY .` must not
see that file."""
_LFS_MODE_BIT = 0o1000
"""The bit in a tar member's mode that marks a Git LFS file. Files and symlinks have no other use
for it.
"""
_MAX_TAR_OVERHEAD_BYTES = 1 << 13
"""The most that a file adds to the archive besides its content. A long name needs an extra header.
"""


class ContextFileContent(NamedTuple):
    """The size and streamed content of one file in a build context.

    If `is_lfs`, the file is stored in Git LFS and identified by its pointer's blob id.
    """

    size: int
    content: Iterator[bytes]
    is_lfs: bool = False


EntryOpener = Callable[[BuildContextEntry], ContextFileContent]


class BuildContextChangedError(MillError):
    """A file changed while it was being read, or a received build context is corrupt or does not
    match its hash.
    """

    problem_type = "changed"


def pack_build_context(
    entries: Iterable[BuildContextEntry], open_entry: EntryOpener
) -> Iterator[bytes]:
    """Yield the bytes of a reproducible gzipped tar of a build context's files, with the
    `.dockerignore` files first.
    """
    writer = _TarGzWriter(GZIP_LEVEL)
    for entry in sorted(entries, key=lambda item: (not item.path.endswith(DOCKERIGNORE), item)):
        yield from writer.add(entry, open_entry(entry))
    yield writer.finish()


def verify_and_repack_build_context(
    stream: BinaryIO, expected_hash: str, dockerfile: str, normalize_text: Callable[[bytes], bytes]
) -> Iterator[bytes]:
    """Convert the output of `pack_build_context` into the archive for one Dockerfile's build, and
    verify it.

    The result omits the files that this Dockerfile ignores, and is a gzipped tar without
    compression. `normalize_text` converts the Dockerfile into text that any builder can read.
    Raises `BuildContextChangedError` if the content does not match `expected_hash`, because the
    sender is not trusted.
    """
    entries_by_format: dict[str, list[BuildContextEntry]] = {
        object_format: [] for object_format in GIT_OBJECT_FORMATS
    }
    # Use the current time, as a checkout does: web servers tell versions apart by mtime.
    writer, ignored, dockerfile_ignore = (
        _TarGzWriter(0, int(time.time())),
        DockerignoreMatcher(""),
        dockerfile_ignore_path(dockerfile),
    )
    prefix, has_dockerfile_ignore = (
        f"{CONTEXT_DIR}/" if is_outside_context(dockerfile) else "",
        False,
    )
    if prefix:
        yield writer.add_directory(CONTEXT_DIR)
    for path, mode, received in _read_members(stream):
        content_sha256, hashers = (
            hashlib.sha256(),
            {
                object_format: new_git_blob_hasher(received.size, object_format)
                for object_format in GIT_OBJECT_FORMATS
            },
        )
        chunks = _hash_chunks(received.content, (content_sha256, *hashers.values()))
        if path in (DOCKERIGNORE, dockerfile_ignore, dockerfile):
            text = normalize_text(b"".join(chunks))
            content = ContextFileContent(len(text), iter((text,)))
            if path != dockerfile and not has_dockerfile_ignore:
                # The Dockerfile's own file takes precedence.
                ignored = DockerignoreMatcher(text.decode(errors="replace"), (dockerfile,))
                has_dockerfile_ignore = path == dockerfile_ignore
        else:
            content = ContextFileContent(received.size, chunks)
        if prefix and path == dockerfile:
            yield from writer.add(BuildContextEntry(OUTSIDE_DOCKERFILE, mode, ""), content)
        elif is_outside_context(path) or ignored(path):
            deque(chunks, 0)
        else:
            yield from writer.add(BuildContextEntry(prefix + path, mode, ""), content)
        if received.is_lfs:
            text = LfsPointer(content_sha256.hexdigest(), received.size).text
            hashers = {
                object_format: new_git_blob_hasher(len(text), object_format)
                for object_format in GIT_OBJECT_FORMATS
            }
            deque(_hash_chunks(iter((text,)), hashers.values()), 0)
        for object_format, digest in hashers.items():
            entries_by_format[object_format].append(
                BuildContextEntry(path, mode, digest.hexdigest())
            )
    if expected_hash not in map(compute_context_hash, entries_by_format.values()):
        raise BuildContextChangedError(
            "received build context does not match its digest", hint="deploy it again"
        )
    yield writer.finish()


class _TarGzWriter:
    """A streaming writer for a gzipped tar whose members all have the modification time `mtime`."""

    def __init__(self, level: int, mtime: int = 0) -> None:
        self._compressor = zlib.compressobj(level, wbits=31)
        self._mtime = mtime

    def add(self, entry: BuildContextEntry, opened: ContextFileContent) -> Iterator[bytes]:
        """Yield the compressed bytes for one file or symlink."""
        info, size, content = tarfile.TarInfo(entry.path), opened.size, opened.content
        info.mode, info.mtime = 0o755 if entry.mode == EXECUTABLE_MODE else 0o644, self._mtime
        if opened.is_lfs:
            info.mode |= _LFS_MODE_BIT
        if entry.mode == SYMLINK_MODE:
            info.type, info.linkname = tarfile.SYMTYPE, os.fsdecode(b"".join(content))
            size, content = 0, iter(())
        info.size = size
        yield self._compressor.compress(info.tobuf(tarfile.PAX_FORMAT, "utf-8", "surrogateescape"))
        for chunk in content:
            size -= len(chunk)
            yield self._compressor.compress(chunk)
        if size:
            raise BuildContextChangedError(
                f"cannot pack the build context: {entry.path} changed while it was being read",
                hint="try again",
            )
        yield self._compressor.compress(b"\0" * (-info.size % tarfile.BLOCKSIZE))

    def add_directory(self, path: str) -> bytes:
        """Return the header of an empty directory."""
        info = tarfile.TarInfo(path)
        info.type, info.mode, info.mtime = tarfile.DIRTYPE, 0o755, self._mtime
        return self._compressor.compress(info.tobuf(tarfile.PAX_FORMAT))

    def finish(self) -> bytes:
        """Return the end-of-archive marker and the remaining compressed bytes."""
        return self._compressor.compress(b"\0" * 2 * tarfile.BLOCKSIZE) + self._compressor.flush()


def _read_members(stream: BinaryIO) -> Iterator[tuple[str, int, ContextFileContent]]:
    """Yield the path, mode and content of each archive member. Raises `BuildContextChangedError` if
    the archive is invalid.
    """
    try:
        # tarfile needs only `read` in this mode.
        with tarfile.open(
            fileobj=_BoundedGzipReader(stream),
            mode="r|",
            encoding="utf-8",  # type: ignore[call-overload]
            errors="surrogateescape",
        ) as tar:
            for info in tar:
                if info.issym():
                    target = os.fsencode(info.linkname)
                    yield info.name, SYMLINK_MODE, ContextFileContent(len(target), iter((target,)))
                elif info.isreg() and (file := tar.extractfile(info)) is not None:
                    yield (
                        info.name,
                        EXECUTABLE_MODE if info.mode & 0o100 else FILE_MODE,
                        ContextFileContent(
                            info.size,
                            iter(partial(file.read, READ_CHUNK_BYTES), b""),
                            bool(info.mode & _LFS_MODE_BIT),
                        ),
                    )
                else:
                    raise BuildContextChangedError(
                        f"build context contains {info.name}, which is not a regular "
                        "file or a symlink"
                    )
    except (tarfile.TarError, zlib.error, ValueError, OSError) as error:
        raise BuildContextChangedError(
            f"build context is incomplete or corrupt: {error}",
            hint="deploy again to upload it again",
        ) from error


def _hash_chunks(content: Iterator[bytes], hashes: Collection[hashlib._Hash]) -> Iterator[bytes]:
    for chunk in content:
        for hasher in hashes:
            hasher.update(chunk)
        yield chunk


def read_context_entry(
    path: str, name: str, object_format: str = GIT_OBJECT_FORMATS[0]
) -> BuildContextEntry:
    """Hash the file or symlink at `path`, and return its context entry under `name`."""
    status = os.lstat(path)
    if stat.S_ISLNK(status.st_mode):
        target = os.fsencode(os.readlink(path))
        digest = new_git_blob_hasher(len(target), object_format)
        digest.update(target)
        return BuildContextEntry(name, SYMLINK_MODE, digest.hexdigest())
    digest = new_git_blob_hasher(status.st_size, object_format)
    for chunk in read_file_chunks(path):
        digest.update(chunk)
    return BuildContextEntry(
        name, EXECUTABLE_MODE if status.st_mode & 0o100 else FILE_MODE, digest.hexdigest()
    )


def read_file_chunks(path: str) -> Iterator[bytes]:
    """Yield a file's content in chunks."""
    with open(path, "rb") as file:
        while chunk := file.read(READ_CHUNK_BYTES):
            yield chunk


class _BoundedGzipReader:
    """A file-like reader that decompresses a packed build context, and enforces the context size
    limit.
    """

    def __init__(self, stream: BinaryIO) -> None:
        self._stream = stream
        self._decompressor = zlib.decompressobj(wbits=31)
        self._total_bytes = 0

    def read(self, size: int) -> bytes:
        data = bytearray()
        while len(data) < size and not self._decompressor.eof:
            compressed = self._decompressor.unconsumed_tail or self._stream.read(READ_CHUNK_BYTES)
            if not compressed:
                break
            data += self._decompressor.decompress(compressed, size - len(data))
        self._total_bytes += len(data)
        if self._total_bytes > MAX_CONTEXT_BYTES + _MAX_TAR_OVERHEAD_BYTES * MAX_CONTEXT_FILES:
            raise BuildContextChangedError(
                "build context exceeds the size limit",
                hint="exclude large files in .dockerignore, then deploy again",
            )
        return bytes(data)

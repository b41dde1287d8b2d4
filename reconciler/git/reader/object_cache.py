"""The cache of one repository on disk, inside a reader process.

    objects/  git's loose objects, as in a shallow, partial clone. A Git LFS file has the name of
              its pointer, followed by `.lfs`
    tips/     the last two commits that were read from each branch
    added     one byte for each disk block that was written since the last cleanup
    kept      the number of bytes that the last cleanup kept
    largest   the size of the largest file that a build has used

Any of these may be missing or damaged, so nothing is synced. Every object is checked against its id
when it is read, and the other files only save work. Packs are not kept: dulwich maps them into
memory, and removing an object would rewrite one.
"""

from __future__ import annotations

import errno
import fcntl
import hashlib
import os
import shutil
import stat
import threading
import zlib
from collections.abc import Callable, Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import cached_property, partial
from itertools import chain
from pathlib import Path

from dulwich.object_format import SHA1, SHA256, ObjectFormat
from dulwich.objects import Commit, ObjectID, ShaFile, Tree, object_class, valid_hexsha

from reconciler.git.reader.reader_messages import MIB, GitCacheSettings, GitReadLimits
from reconciler.git.reader.remote_fetch import ContentUnavailableError, FetchTooLargeError
from reconciler.git.repository_url import GitLocation

BLOCK_BYTES = 4096
CHUNK_BYTES = 64 * 1024
KEPT_TIPS = 2
"""A gated source is often one commit behind another source of the same branch."""
KEPT_HISTORY_COMMITS = 50
"""As many as a gate considers, so that it need not fetch them again after a cleanup."""
MIN_CLEANUP_BYTES, CLEANUP_GROWTH_RATIO = 256 * 1024, 0.25
"""A cleanup visits every object, so it waits until the cache has grown by this much."""
MAX_FREE_SPACE_RESERVE_BYTES = 1024 * MIB
"""A fetch leaves a tenth of the disk free, up to this size. A preview's leaves twice as much."""
FREE_SPACE_CHECK_BYTES = 4 * MIB
"""A smaller fetch may use the reserve, because it may bring the commit that repairs a full disk."""
_LFS_SUFFIX = b".lfs"


class GitObjectCache(ExitStack):
    """Stores the objects of a repository and its submodules. Enter it for the time of one query.

    `report_progress` is called for every write.
    """

    def __init__(
        self,
        settings: GitCacheSettings,
        limits: GitReadLimits,
        report_progress: Callable[[], object],
    ) -> None:
        super().__init__()
        self.limits = limits
        self._settings = settings
        self._report_progress = report_progress
        self._added_bytes = self._unchecked_bytes = 0
        self._has_write_failed = False

    @cached_property
    def directory(self) -> Path:
        """The cache's directory, created on first use."""
        assert self._settings.directory, "the poller assigns a cache to each query that may fetch"
        directory = Path(self._settings.directory)
        try:
            _create_private_directory(directory)
            descriptor = os.open(directory, os.O_RDONLY)
        except OSError as error:
            raise self._write_error(error) from error
        self.callback(os.close, descriptor)
        fcntl.flock(descriptor, fcntl.LOCK_SH)
        self.callback(self._clean_up_if_last_reader, descriptor)
        return directory

    def __contains__(self, sha: ObjectID) -> bool:
        return valid_hexsha(sha) and os.path.exists(self._object_path(sha))

    def find(self, sha: ObjectID) -> ShaFile | None:
        """Return an object, or None if it is missing. A damaged one empties the whole cache."""
        if not valid_hexsha(sha):  # ids are untrusted, and become paths
            return None
        try:
            return _read_loose_object(self._object_path(sha), sha)
        except FileNotFoundError:
            return None
        except OSError, ValueError, zlib.error:
            self._clear()
            return None

    def add(
        self, type_name: bytes, size: int, chunks: Iterable[bytes], object_format: ObjectFormat
    ) -> ObjectID:
        """Store an object and return its id. Call it inside `writing`."""
        digest = object_format.hash_func()
        compressor = zlib.compressobj(int(size > 4000))  # a small object takes a block in any case

        def compress() -> Iterator[bytes]:
            for chunk in chain([b"%s %d\0" % (type_name, size)], chunks):
                digest.update(chunk)
                yield compressor.compress(chunk)
            yield compressor.flush()

        temporary = self._write_temporary_file(compress())
        sha = ObjectID(digest.hexdigest().encode())
        _move_file(temporary, self._object_path(sha))
        return sha

    def add_lfs_file(self, pointer_id: ObjectID, chunks: Iterable[bytes]) -> None:
        """Store the Git LFS file of a pointer. Call it inside `writing`."""
        _move_file(self._write_temporary_file(chunks), str(self.get_lfs_path(pointer_id)))

    def get_lfs_path(self, pointer_id: ObjectID) -> Path:
        """Return the path of a stored pointer's Git LFS file, which may be missing or damaged."""
        return Path(self._object_path(ObjectID(pointer_id + _LFS_SUFFIX)))

    def _write_temporary_file(self, chunks: Iterable[bytes]) -> str:
        """Write a file within the cache's limits, and return its path."""
        temporary = f"{self.directory}/incoming-{threading.get_native_id()}"
        with open(temporary, "wb", opener=_open_private) as file:
            for chunk in chunks:
                self.check_free_space(file.write(chunk))
            self.check_free_space(-file.tell() % BLOCK_BYTES)
            blocks = _count_blocks(file.tell())
        if self._added_bytes + blocks * BLOCK_BYTES > self.limits.cache_bytes:
            raise FetchTooLargeError(self.limits.cache_bytes, " for the git cache")
        self._added_bytes += blocks * BLOCK_BYTES
        # Appending needs no lock, and also counts the objects of a reader that is killed.
        with open(f"{self.directory}/added", "ab", 0, opener=_open_private) as counter:
            counter.write(bytes(blocks))
        return temporary

    @contextmanager
    def writing(self) -> Iterator[None]:
        """Report the block's disk errors as ContentUnavailableError, and schedule a cleanup."""
        try:
            yield
        except FetchTooLargeError:
            self._has_write_failed = True
            raise
        except OSError as error:
            self._has_write_failed = True
            if isinstance(error, IsADirectoryError):
                self._clear()
            raise self._write_error(error) from error

    def check_free_space(self, written_bytes: int) -> None:
        """Count a write, and raise OSError if the disk is nearly full."""
        self._report_progress()
        self._unchecked_bytes += written_bytes
        if self._unchecked_bytes >= FREE_SPACE_CHECK_BYTES:
            self._unchecked_bytes = 0
            disk = shutil.disk_usage(self.directory)
            reserve_bytes = min(disk.total // 10, MAX_FREE_SPACE_RESERVE_BYTES)
            if disk.free < reserve_bytes * (2 if self._settings.is_preview else 1):
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def list_tips(self, location: GitLocation) -> list[ObjectID]:
        """Return the stored commits of a repository, with those of the query's branch first."""
        settings = self._settings
        branches = (settings.branch, *settings.source_branches, "", *settings.preview_branches)
        names = (_tip_file_name(branch, location) for branch in branches)
        return list(dict.fromkeys(chain.from_iterable(map(self._read_tips, names))))

    def record_tip(self, location: GitLocation, sha: ObjectID) -> None:
        """Keep a commit's objects until the query's branch has moved on."""
        name = _tip_file_name(self._settings.branch, location)
        tips = self._read_tips(name)
        if tips[:1] != [sha]:
            self._write_hint(name, b"\n".join(list(dict.fromkeys([sha, *tips]))[:KEPT_TIPS]))

    def read_largest_file_size(self) -> int:
        """Return the size of the largest file that a build has used, or 0."""
        return self._read_number("largest")

    def record_file_size(self, size: int) -> None:
        """Record the size of a file that a build uses."""
        if size > self.read_largest_file_size():
            self._write_hint("largest", b"%d" % size)

    def remember_result(self, inputs: bytes, compute: Callable[[], bytes]) -> bytes:
        """Return the result of `compute`, which depends only on `inputs`, from the cache if it is
        there and undamaged. Results replace each other in 256 files.
        """
        key = hashlib.sha256(inputs).digest()
        name = f"results/{key[0]:02x}"
        try:
            stored = self._read_hint(name)
        except ContentUnavailableError:  # a local repository stays readable on a full disk
            return compute()
        result = stored[len(key) :]
        if not stored.startswith(hashlib.sha256(key + result).digest()):
            result = compute()
            self._write_hint(name, hashlib.sha256(key + result).digest() + result)
        return result

    def _clean_up_if_last_reader(self, descriptor: int) -> None:
        with suppress(OSError):  # another reader has the lock, or the cache was deleted
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            for path in self.directory.glob("incoming-*"):
                path.unlink()
            kept_bytes = self._read_number("kept")
            added_bytes = len(self._read_hint("added")) * BLOCK_BYTES
            if (
                self._has_write_failed
                or added_bytes > max(MIN_CLEANUP_BYTES, kept_bytes * CLEANUP_GROWTH_RATIO)
                or added_bytes + kept_bytes > self.limits.cache_bytes
            ):
                self._remove_unused_objects()

    def _remove_unused_objects(self) -> None:
        """Keep the commits of as many branches as fit. Previews come last, and give up their room
        if a write has failed.
        """
        unused = {
            ObjectID(os.fsencode(parent.name + name)): os.lstat(f"{parent}/{name}").st_size
            for parent in self.directory.glob("objects/??/")
            for name in os.listdir(parent)
        }
        unused_tip_files = set(self.directory.glob("tips/*"))
        kept_bytes = 0
        previews = () if self._has_write_failed else self._settings.preview_branches
        for branch in (*self._settings.source_branches, "", *previews):
            for path in self.directory.glob(f"tips/{_hash_name(branch)}-*"):
                unused_tip_files.discard(path)
                for tip in self._read_tips(f"tips/{path.name}"):
                    used = self._find_reachable(tip, unused)
                    used |= {ObjectID(sha + _LFS_SUFFIX) for sha in used} & unused.keys()
                    used_bytes = sum(_count_blocks(unused[sha]) for sha in used) * BLOCK_BYTES
                    if kept_bytes + used_bytes <= self.limits.cache_bytes:
                        kept_bytes += used_bytes
                        unused = {sha: size for sha, size in unused.items() if sha not in used}
        for unused_path in (*map(str, unused_tip_files), *map(self._object_path, unused)):
            os.unlink(unused_path)
        self._write_hint("kept", b"%d" % kept_bytes)
        self._write_hint("added", b"")

    def _find_reachable(self, tip: ObjectID, candidates: dict[ObjectID, int]) -> set[ObjectID]:
        """Return the candidates that are a commit's trees, files or recent ancestors."""
        history: dict[ObjectID, Commit] = {}
        while len(history) <= KEPT_HISTORY_COMMITS and isinstance(commit := self.find(tip), Commit):
            history[tip] = commit
            tip = next(iter(commit.parents), ObjectID(b""))
        reachable = set(history)
        pending = [commit.tree for commit in history.values()][:1]
        while pending:
            sha = pending.pop()
            if sha in candidates and sha not in reachable:
                reachable.add(sha)
                tree = self.find(sha)
                for _, mode, child in tree.iteritems() if isinstance(tree, Tree) else ():
                    (pending.append if stat.S_ISDIR(mode) else reachable.add)(child)
        return reachable & candidates.keys()

    def _object_path(self, sha: ObjectID) -> str:
        name = os.fsdecode(sha)
        return f"{self.directory}/objects/{name[:2]}/{name[2:]}"

    def _read_tips(self, name: str) -> list[ObjectID]:
        commits = {sha: self.find(sha) for sha in map(ObjectID, self._read_hint(name).split())}
        return [
            sha
            for sha, commit in commits.items()
            if isinstance(commit, Commit) and commit.tree in self
        ]

    def _read_number(self, name: str) -> int:
        text = self._read_hint(name)[:12]
        return int(text) if text.isdigit() else 0

    def _read_hint(self, name: str) -> bytes:
        with suppress(OSError):
            return (self.directory / name).read_bytes()
        return b""

    def _write_hint(self, name: str, data: bytes) -> None:
        path = self.directory / name
        with suppress(OSError):  # a stored commit must stay readable on a full disk
            _create_private_directory(path.parent)
            with open(path, "wb", opener=_open_private) as file:
                file.write(data)

    def _clear(self) -> None:
        shutil.rmtree(self.directory / "objects", ignore_errors=True)

    def _write_error(self, error: OSError) -> ContentUnavailableError:
        cause = f"{error.strerror}; check that disk"
        if error.errno in (errno.ENOSPC, errno.EDQUOT):
            cause = "the disk is full or nearly full; free disk space there"
        root = os.path.dirname(self._settings.directory)
        return ContentUnavailableError(f"cannot write the git cache {root} on the leader: {cause}")


def _read_loose_object(path: str, sha: ObjectID) -> ShaFile:
    """Read an object. Raises OSError, ValueError or zlib.error unless it has this id."""
    object_format = SHA1 if len(sha) == SHA1.hex_length else SHA256
    digest = object_format.hash_func()
    decompressor = zlib.decompressobj()
    chunks = []
    with open(path, "rb", 0) as file:
        while not decompressor.eof and (data := file.read(CHUNK_BYTES)):
            chunks.append(decompressor.decompress(data))
            digest.update(chunks[-1])
    if digest.hexdigest().encode() != sha:
        raise ValueError(f"the content of {path} does not match its name")
    header, _, chunks[0] = chunks[0].partition(b"\0")
    object_type = object_class(header.partition(b" ")[0])
    assert object_type is not None, "`add` wrote the header"
    return ShaFile.from_raw_chunks(object_type.type_num, chunks, object_format=object_format)


def _move_file(source: str, destination: str) -> None:
    if not os.path.isdir(os.path.dirname(destination)):
        _create_private_directory(Path(destination).parent)
    os.replace(source, destination)


def _create_private_directory(path: Path) -> None:
    if not path.is_dir():
        _create_private_directory(path.parent)
        if path.is_file():
            path.unlink()
        path.mkdir(0o700, exist_ok=True)


_open_private = partial(os.open, mode=0o600)


def _count_blocks(size: int) -> int:
    return -(-size // BLOCK_BYTES)


def _tip_file_name(branch: str, location: GitLocation) -> str:
    return f"tips/{_hash_name(branch)}-{_hash_name(location.origin + location.path)}"


def _hash_name(name: str) -> str:
    return hashlib.sha256(name.encode()).hexdigest()[:16]

"""Capture a directory's state on the local disk, so that its users need not wait for an upload.

A mirror has the whole tree with its metadata, but the content of only the files that changed since
`add_placeholders`. Every other file is a hole of the right size. restic takes the content of such a
file from the parent snapshot, without reading it, if its size and modification time match.

All methods block, so call them in a thread. They avoid pathlib, which would prolong the pause.
"""

from __future__ import annotations

import contextlib
import errno
import fcntl
import os
import stat
import threading
import time
from collections.abc import Container
from pathlib import Path
from typing import NamedTuple

from reconciler.util.disk_limits import DISK_RESERVE_DIVISOR, compute_disk_reserve_bytes

CHUNK_BYTES = 4 << 20
TIMESTAMP_RESOLUTION_NS = 20_000_000
"""The kernel's file times advance in ticks of up to 10 ms, so a recent one may hide a change."""
_SECOND_NS = 1_000_000_000
_FICLONE = 0x40049409
"""The ioctl that shares a file's blocks instead of copying them, as on XFS and Btrfs."""
_PROGRAM_BITS = stat.S_ISUID | stat.S_ISGID | stat.S_IXGRP
"""Even a `chown` that changes nothing takes the privileges of a program with these."""
_UNKNOWN = 0
"""The signature of an entry that must be mirrored again."""
_LASTING_ERRNOS = (errno.ENOSPC, errno.EDQUOT, errno.EROFS, errno.EINTR)
"""While the volume is in use, other errors are ignored: `copy_changes` mirrors the entry later."""


class _Metadata(NamedTuple):
    uid: int
    gid: int
    mode: int
    times_ns: tuple[int, int]
    attributes: tuple[tuple[str, bytes], ...]


class _Directory(NamedTuple):
    signature: int
    children: list[str]
    metadata: _Metadata


class VolumeMirror:
    """A mirror of the directory `source` at `target`, which must not exist yet.

    Paths are relative to the two, and start with a slash. Set `cancelled` to make a running method
    raise InterruptedError. Running out of disk raises OSError with ENOSPC, while there is still
    room for the node's containers.
    """

    def __init__(self, source: Path, target: Path) -> None:
        self._source = str(source)
        self._target = str(target)
        self._signatures: dict[str, int] = {}
        self._placeholders: set[str] = set()
        self._directories: dict[str, _Directory] = {}
        self._has_parent = False
        self._started_at = self._copying_since = self._copying_s = 0.0
        self.checked_count = self.changed_bytes = 0
        self.cancelled = threading.Event()

    @property
    def placeholder_count(self) -> int:
        """The number of files whose content must come from the parent snapshot."""
        return len(self._placeholders)

    def add_placeholders(self) -> None:
        """Mirror the tree, which may be in use, without content. Call this before restic starts
        the parent snapshot.
        """
        self._has_parent = True
        self._update(with_content=False)

    def keep_placeholders_in(self, paths: Container[str]) -> None:
        """Have `copy_changes` copy each file that is not among the parent snapshot's `paths`."""
        for path in self._placeholders:
            if path not in paths:
                self._signatures[path] = _UNKNOWN

    def copy_changes(self) -> None:
        """Copy everything that has changed. Nothing may write to the source meanwhile."""
        self._update(with_content=True)

    def is_mostly_copying(self) -> bool:
        """Return True if `copy_changes` has spent more time on content than on finding changes."""
        now = time.monotonic()
        return self._copying_s + now - (self._copying_since or now) > (now - self._started_at) / 2

    def finish_directories(self) -> None:
        """Give the directories their metadata as of `copy_changes`. The source may be in use again.

        This comes last, because a new entry changes a directory's time, and inherits its ACL.
        """
        for path, directory in reversed(self._directories.items()):
            self._check_cancelled()
            _write_metadata(self._target + path, directory.metadata)

    def _update(self, *, with_content: bool) -> None:
        self._started_at = time.monotonic()
        self.checked_count = 0
        pending = [""]
        hard_links: dict[tuple[int, int], tuple[list[str], os.stat_result]] = {}
        while pending:
            self._check_cancelled()
            self.checked_count += 1
            path = pending.pop()
            try:
                status = os.lstat(self._source + path)
                if stat.S_ISDIR(status.st_mode):
                    pending += self._update_directory(path, status)
                elif status.st_nlink > 1:
                    inode = status.st_dev, status.st_ino
                    hard_links.setdefault(inode, ([], status))[0].append(path)
                elif self._signatures.get(path) != _compute_signature(status):
                    self._update_file([path], status, with_content=with_content)
            except OSError as error:
                if with_content or error.errno in _LASTING_ERRNOS:
                    raise
        for paths, status in hard_links.values():
            try:
                self._update_file(paths, status, with_content=with_content)
            except OSError as error:
                if with_content or error.errno in _LASTING_ERRNOS:
                    raise

    def _update_directory(self, path: str, status: os.stat_result) -> list[str]:
        """Mirror a directory without its entries, and return their paths."""
        known = self._directories.get(path)
        signature = _compute_signature(status)
        if known is not None and known.signature == signature:
            return known.children
        if _is_recent(status):
            signature = _UNKNOWN
        children = [f"{path}/{name}" for name in os.listdir(self._source + path)]
        metadata = _read_metadata(self._source + path, status, status.st_mtime_ns)
        if known is None:
            self._remove(path)  # it may have been a file
            os.mkdir(self._target + path, 0o700)
            self._check_room(0)
        else:
            for child in set(known.children).difference(children):
                self._remove(child)
        self._directories[path] = _Directory(signature, children, metadata)
        return children

    def _update_file(self, paths: list[str], status: os.stat_result, *, with_content: bool) -> None:
        """Mirror a file that has these names, unless the mirror is up to date."""
        signature = _compute_signature(status)
        if all(self._signatures.get(path) == signature for path in paths):
            return
        for path in paths:
            self._remove(path)
            self._signatures[path] = _UNKNOWN
        if not with_content and _is_recent(status):
            return
        source = self._source + paths[0]
        target = self._target + paths[0]
        mtime_ns = status.st_mtime_ns
        if stat.S_ISLNK(status.st_mode):
            os.symlink(os.readlink(source), target)
        elif not stat.S_ISREG(status.st_mode):
            os.mknod(target, status.st_mode, status.st_rdev)
        elif with_content:
            self.changed_bytes += status.st_size
            self._copying_since = time.monotonic()
            self._copy_content(source, target, status)
            self._copying_s += time.monotonic() - self._copying_since
            self._copying_since = 0.0
            # Make restic read it: the parent may have other content with this size and time.
            mtime_ns += 1 if self._has_parent else 0
        else:
            self._check_room(0)
            os.mknod(target)
            os.truncate(target, status.st_size)
            self._placeholders.update(paths)
        _write_metadata(target, _read_metadata(source, status, mtime_ns))
        for path in paths[1:]:
            os.link(target, self._target + path, follow_symlinks=False)
        self._signatures.update(dict.fromkeys(paths, signature))

    def _copy_content(self, source: str, target: str, status: os.stat_result) -> None:
        with (
            open(source, "rb", buffering=0, opener=_open_without_following) as reader,
            open(target, "xb") as writer,
        ):
            with contextlib.suppress(OSError):
                fcntl.ioctl(writer, _FICLONE, reader.fileno())
                return
            used_bytes = status.st_blocks * 512
            self._check_room(used_bytes)
            while chunk := reader.read(CHUNK_BYTES):
                self._check_cancelled()
                if used_bytes < status.st_size and chunk == bytes(len(chunk)):
                    writer.seek(len(chunk), os.SEEK_CUR)
                else:
                    writer.write(chunk)
            writer.truncate()

    def _remove(self, path: str) -> None:
        pending = [path]
        directories = []
        while pending:
            self._check_cancelled()
            path = pending.pop()
            self._signatures.pop(path, None)
            self._placeholders.discard(path)
            self._directories.pop(path, None)
            try:
                os.unlink(self._target + path)
            except FileNotFoundError:
                pass
            except IsADirectoryError:
                directories.append(path)
                pending += (f"{path}/{name}" for name in os.listdir(self._target + path))
        for directory in reversed(directories):
            os.rmdir(self._target + directory)

    def _check_room(self, size_bytes: int) -> None:
        """Leave half of the disk's reserve, in bytes and in inodes."""
        disk = os.statvfs(self._target)
        reserve_bytes = compute_disk_reserve_bytes(disk.f_blocks * disk.f_frsize)
        if (
            disk.f_bavail * disk.f_frsize - size_bytes < reserve_bytes // 2
            or disk.f_favail < disk.f_files // DISK_RESERVE_DIVISOR // 2
        ):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def _check_cancelled(self) -> None:
        if self.cancelled.is_set():
            raise InterruptedError(errno.EINTR, "the copy was cancelled")


def renew_change_times(directory: Path, since_ns: int) -> None:
    """Give a new change time to each file that has changed since `since_ns`.

    Linux dates only the first write to a mapped page. restic may have read the file between that
    write and a later one, and would then reuse that content for as long as the times stay.
    """
    for _, _, names, parent_fd in os.fwalk(directory):
        for name in names:
            with contextlib.suppress(OSError):
                status = os.lstat(name, dir_fd=parent_fd)
                is_changed = status.st_ctime_ns > since_ns - _get_resolution_ns(status)
                if is_changed and not status.st_mode & _PROGRAM_BITS:
                    os.chown(name, -1, -1, dir_fd=parent_fd, follow_symlinks=False)


def find_unreadable_file(directory: Path, skipped: Container[str]) -> str:
    """Read all files except the `skipped` paths, and return the first error, or "". A file that
    is deleted or replaced meanwhile is no error.
    """
    pending = [""]
    while pending:
        source = f"{directory}{(path := pending.pop())}"
        try:
            mode = os.lstat(source).st_mode
            if stat.S_ISDIR(mode):
                pending += (f"{path}/{name}" for name in os.listdir(source))
            elif stat.S_ISREG(mode) and path not in skipped:
                with open(source, "rb", buffering=0, opener=_open_without_following) as reader:
                    while reader.read(CHUNK_BYTES):
                        pass
        except OSError as error:
            if error.errno not in (errno.ENOENT, errno.ENOTDIR, errno.EISDIR, errno.ELOOP):
                return f"cannot read {source!r}: {error.strerror}"
    return ""


def _compute_signature(status: os.stat_result) -> int:
    return hash((status.st_ino, status.st_ctime_ns, status.st_mtime_ns, status.st_size))


def _read_metadata(path: str, status: os.stat_result, mtime_ns: int) -> _Metadata:
    try:
        names = os.listxattr(path, follow_symlinks=False)
    except OSError as error:
        if error.errno != errno.ENOTSUP:
            raise
        names = []
    attributes = tuple((name, os.getxattr(path, name, follow_symlinks=False)) for name in names)
    times_ns = status.st_atime_ns, mtime_ns
    return _Metadata(status.st_uid, status.st_gid, status.st_mode, times_ns, attributes)


def _write_metadata(path: str, metadata: _Metadata) -> None:
    """Set the owner first, because that clears setuid bits and capabilities."""
    os.lchown(path, metadata.uid, metadata.gid)
    if not stat.S_ISLNK(metadata.mode):
        os.chmod(path, stat.S_IMODE(metadata.mode))
    try:
        for name, value in metadata.attributes:
            os.setxattr(path, name, value, follow_symlinks=False)
    except OSError as error:
        if error.errno != errno.ENOTSUP:
            raise
    os.utime(path, ns=metadata.times_ns, follow_symlinks=False)


def _is_recent(status: os.stat_result) -> bool:
    """Return True if another change of the file could leave its times as they are."""
    return abs(read_file_clock_ns() - status.st_ctime_ns) < _get_resolution_ns(status)


def _get_resolution_ns(status: os.stat_result) -> int:
    return TIMESTAMP_RESOLUTION_NS if status.st_ctime_ns % _SECOND_NS else 2 * _SECOND_NS


def read_file_clock_ns() -> int:
    """Return the time of the kernel's clock that dates files."""
    return time.clock_gettime_ns(time.CLOCK_REALTIME)


def _open_without_following(path: str, flags: int) -> int:
    return os.open(path, flags | os.O_NOFOLLOW | os.O_NONBLOCK)

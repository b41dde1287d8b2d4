"""Remember which mount holds each folder on this node.

After a boot without that mount, the folder looks like an empty directory of the root disk.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from pathlib import Path

import msgspec
import structlog

from reconciler.fsm.state_records import HostFolder
from reconciler.util.files import write_private_file
from reconciler.versioned_structs import VersionedStruct

log = structlog.get_logger()


class LearnedMount(VersionedStruct, frozen=True, kw_only=True, since=22):
    """The mount point that has held a folder since its `registration`."""

    point: str
    registration: int


class LearnedFolderMounts:
    """The mount of each folder's path, kept in `file`. A newer registration discards it.

    The state may be older than the file while a node replays its log, so an older registration
    changes nothing.
    """

    def __init__(self, file: Path, list_folders: Callable[[], Iterable[HostFolder]]) -> None:
        self._file = file
        self.list_folders = list_folders
        self._mounts: dict[str, LearnedMount] = {}
        try:
            self._mounts = msgspec.json.decode(file.read_bytes(), type=dict[str, LearnedMount])
        except FileNotFoundError:
            pass
        except (OSError, msgspec.MsgspecError) as error:
            log.warning("folder_mounts_not_read", file=str(file), reason=str(error))

    def find_registration(self, path: str) -> int:
        folders = (folder for folder in self.list_folders() if folder.path == path)
        return max((folder.registration for folder in folders), default=0)

    def find_mount(self, path: str) -> str:
        """Return the mount point that must be present for a folder's path, or ""."""
        mount = self._mounts.get(path)
        return mount.point if mount and mount.registration >= self.find_registration(path) else ""

    def record(self, path: str, point: str, registration: int) -> None:
        """Record the mount that was found for a registration. Blocks if that is news."""
        known = self._mounts.get(path)
        mount = LearnedMount(
            point=point, registration=max(registration, known.registration if known else 0)
        )
        if mount == known:
            return
        self._mounts[path] = mount
        try:
            write_private_file(self._file, msgspec.json.encode(self._mounts))
        except OSError as error:  # a full disk must not keep the container from starting
            log.warning("folder_mounts_not_saved", file=str(self._file), reason=str(error))

"""An agent's reports about resources that can run out, and the levels at which they are low."""

from __future__ import annotations

from reconciler.util.disk_limits import DISK_RESERVE_DIVISOR, compute_disk_reserve_bytes
from reconciler.versioned_structs import VersionedStruct, ignorable_by_older_nodes

FULL_DISK_DIVISOR, MAX_FULL_DISK_BYTES, MAX_FULL_DISK_INODES = 100, 16 << 20, 128
"""A file system rejects large writes before its last block is used, so this little counts as none.
"""
HANGING_DISK_WARNING = "the file system of its data directory or its volumes does not respond"
"""The leader recognizes this text in heartbeats, so it must not change."""
MEMORY_RESERVE_DIVISOR = 20
LIMIT_WARNING_RATIO = 0.8
LIMIT_REACHED_RATIO = 0.98

# What a file system holds. The values are transmitted, and are parts of alarm ids.
HOLDS_NODE = "node"
HOLDS_RAFT_LOG = "log"
HOLDS_CONTAINERS = "containers"
HOLDS_VOLUMES = "volumes"
HOLDS_LOGS = "logs"
HOLDS_BUILDS = "builds"
HOLDS_RUNTIME_FILES = "run"
HOLDS_VOLUME, HOLDS_FOLDER, HOLDS_BACKUPS, HOLDS_TMPFS = "volume", "folder", "backups", "tmpfs"
"""These are followed by a colon and the volume's directory, the folder's name, the location or the
container."""

# The kinds of `ResourceUser`.
USER_CONTAINER = "container"
USER_VOLUME = "volume"
USER_IMAGES = "images"
USER_BUILDS = "builds"
USER_LOGS = "logs"
USER_BACKUPS = "backups"
USER_FOLDER = "folder"
USER_NODE = "node"
USER_OTHER = "other"


class ResourceUser(VersionedStruct, frozen=True):
    """A user of a resource, and the amount that it uses.

    `name`: the container, the volume's directory or the folder. `file`: the path of its largest
    file, relative to the container, volume or folder; "" if no file is large.
    """

    kind: str
    name: str
    amount: int
    file: str = ""


class ContainerMemoryUsage(VersionedStruct, frozen=True):
    """A node's free memory for containers, and its largest containers. File caches are excluded."""

    free_bytes: int
    largest: tuple[ResourceUser, ...]


class FileSystemUsage(VersionedStruct, frozen=True, kw_only=True):
    """The usage of a file system that mill or its containers write to.

    `directory`: one of mill's directories on it. `inodes` is 0 if the file system has no limit.
    `users` are sorted, largest first. Their amounts are inodes if `is_short_of_inodes`, and
    otherwise bytes.
    """

    directory: str
    holds: tuple[str, ...]
    total_bytes: int
    free_bytes: int
    inodes: int = 0
    free_inodes: int = 0
    users: tuple[ResourceUser, ...] = ()
    stays_nearly_full: bool = ignorable_by_older_nodes(False)
    """It will soon block releases, and the node's cleanup does not end that."""

    @property
    def is_low(self) -> bool:
        """True if the file system is running out of bytes or inodes."""
        return self._is_low_on_bytes or self.is_short_of_inodes

    @property
    def needs_alarm(self) -> bool:
        return self.is_low or self.stays_nearly_full

    @property
    def is_full(self) -> bool:
        """True if writes are failing, or are about to."""
        return self._has_no_bytes or self._has_no_inodes

    @property
    def is_short_of_inodes(self) -> bool:
        """True if inodes are running out, and are the more urgent problem."""
        if self._has_no_bytes or self.free_inodes >= self.inodes // DISK_RESERVE_DIVISOR:
            return False
        return self._has_no_inodes or not self._is_low_on_bytes

    @property
    def _is_low_on_bytes(self) -> bool:
        return self.free_bytes < compute_disk_reserve_bytes(self.total_bytes)

    @property
    def _has_no_bytes(self) -> bool:
        return self.free_bytes < min(self.total_bytes // FULL_DISK_DIVISOR, MAX_FULL_DISK_BYTES)

    @property
    def _has_no_inodes(self) -> bool:
        return self.inodes > 0 and self.free_inodes <= min(
            self.inodes // FULL_DISK_DIVISOR, MAX_FULL_DISK_INODES
        )


class KernelLimitUsage(VersionedStruct, frozen=True, kw_only=True):
    """The usage of a kernel table or limit, such as that of tracked connections.

    `name`: stable while the problem lasts. `unit`: the counted things, in the plural. `effect`:
    what fails at the limit. `line`: the command that raises the limit on the machine.
    """

    name: str
    unit: str
    used: int
    limit: int
    effect: str
    line: str
    users: tuple[ResourceUser, ...] = ()

    @property
    def is_low(self) -> bool:
        """True if the limit is nearly reached."""
        return 0 < LIMIT_WARNING_RATIO * self.limit <= self.used

    @property
    def is_reached(self) -> bool:
        """True if operations are failing, or are about to."""
        return 0 < LIMIT_REACHED_RATIO * self.limit <= self.used


def is_memory_low(total_bytes: int, free_bytes: int) -> bool:
    """Return True if a machine is running out of memory."""
    return free_bytes < total_bytes // MEMORY_RESERVE_DIVISOR

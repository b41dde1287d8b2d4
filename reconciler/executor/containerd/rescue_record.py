"""The record of a rescue: files that a removed container wrote outside its volumes."""

from __future__ import annotations

from reconciler.versioned_structs import VersionedStruct, ignorable_by_older_nodes

RESCUE_RETENTION_MS = 7 * 86_400_000
MAX_NAMED_FILES = 5


class Rescue(VersionedStruct, frozen=True, kw_only=True):
    """The files that one container wrote in the directory `path`. It is stored beside them."""

    id: str
    service: str
    alloc: str
    path: str
    since_ms: int
    bytes: int = 0
    new_path: str = ""
    """A directory for the files, if a volume at `path` would cover code."""
    names: tuple[str, ...] = ()
    """With `new_path`, the entries that hold data: up to one more than MAX_NAMED_FILES."""
    has_database: bool = False
    has_anonymous_volumes: bool = False
    failure: str = ""
    """The reason why the files were not kept."""
    is_search_incomplete: bool = False
    """True for the rescue of whatever the search left when it reached a limit."""

    @property
    def until_ms(self) -> int:
        """The time at which the rescue expires, unless it is irreplaceable."""
        return self.since_ms + RESCUE_RETENTION_MS

    def is_irreplaceable(self, *, is_disposable: bool) -> bool:
        """Return True if the rescue never expires, and is the last to make room on its disk."""
        return self.has_database and not self.failure and not is_disposable


class WrittenDatabase(VersionedStruct, frozen=True, kw_only=True, since=22):
    """A database outside a container's volumes, and the paths that its rescue would have."""

    path: str
    directory: str
    new_path: str = ""
    kind: str = ignorable_by_older_nodes("SQLite")

"""Detect a deploy that starts another major version of a database on existing files."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from typing import Literal, NamedTuple

from reconciler.fsm.state import State
from reconciler.fsm.state_records import persistent_volumes
from reconciler.language.known_images import DatabaseVersion, image_base_name, parse_database_image
from reconciler.language.spec import ServiceSpec
from reconciler.plan.diff import ServiceDiff

UPGRADE_GUIDE = "docs/guides/database-upgrades.md"

_SYSTEMS = {"musl": "an Alpine image", "glibc": "a Debian or Ubuntu image"}
_DATA_PATH_RE = re.compile(r"postgres|pgdata|pgsql|mysql|mariadb|mongo|^/data/db")


def has_same_data_format(image: str, other: str) -> bool:
    """Return True for two minor versions of plain PostgreSQL, which read each other's data.

    Other databases, and PostgreSQL's extensions, make no such promise for a downgrade.
    """
    version = parse_database_image(image)
    is_plain = {image_base_name(image), image_base_name(other)} <= {"postgres", "postgresql"}
    return is_plain and bool(version and version.major) and version == parse_database_image(other)


class MajorVersionChange(NamedTuple):
    """A service that starts another version on the files in `storage`, such as `volume db`.

    `is_return`: its version has run on those files before.
    """

    spec: ServiceSpec
    storage: str
    old: DatabaseVersion
    new: DatabaseVersion
    is_return: bool

    @property
    def is_refused(self) -> bool:
        """True if the tags show a PostgreSQL server that cannot use these files."""
        is_client = not self.spec.port and bool(self.spec.command or self.spec.entrypoint)
        return (
            self.old.engine == self.new.engine == "PostgreSQL"
            and _describe_change(self.old, self.new) == "changes"
            and not (self.is_return or is_client)
        )

    @property
    def changes_only_libc(self) -> bool:
        return _changes_libc(self.old, self.new) and not _changes_numbers(self.old, self.new)

    def describe(self) -> str:
        if self.changes_only_libc:
            return (
                f"{self.spec.name} changes from {_SYSTEMS[self.old.libc]} of PostgreSQL to "
                f"{_SYSTEMS[self.new.libc]} on the existing {self.storage}. These sort text "
                "differently, so its indexes would miss rows, and it counts as a new major version"
            )
        return (
            f"{self.spec.name} {_describe_change(self.old, self.new)} its major version from "
            f"{self.old.describe()} to {self.new.describe()} on the existing {self.storage}"
        )


def list_major_version_changes(
    diffs: Sequence[ServiceDiff], state: State
) -> Iterator[MajorVersionChange]:
    """Yield each database that would, or may, start on data of another major version."""
    deployed = {diff.service for diff in diffs if diff.action != "unchanged"}
    for diff in diffs:
        new = parse_database_image(diff.spec.image) if diff.spec else None
        if new is None or diff.spec is None or diff.action == "unchanged":
            continue
        for storage in _list_data_storage(diff.spec):
            record = state.volumes.get(storage.name)
            if storage.kind == "volume" and not (record and record.node):
                continue
            users = sorted(_list_earlier_databases(state, storage, deployed))
            if (
                users
                and users[-1].digest != diff.digest
                and _describe_change(users[-1].version, new)
            ):
                is_return = any(user.version == new for user in users)
                place = f"{storage.kind} {storage.name}"
                yield MajorVersionChange(diff.spec, place, users[-1].version, new, is_return)


def database_upgrade_warnings(diffs: Sequence[ServiceDiff], state: State) -> Iterator[str]:
    """Yield a warning for each change of a major version that admission does not refuse."""
    for change in list_major_version_changes(diffs, state):
        if change.is_refused:
            continue
        if change.changes_only_libc:
            yield f"{change.describe()}: if the other image has written to it, see {UPGRADE_GUIDE}"
        else:
            yield (
                f"{change.describe()}: it may not start on that data, or convert it so that a "
                f"rollback cannot read it. Back it up first, and see {UPGRADE_GUIDE}"
            )


def _describe_change(old: DatabaseVersion, new: DatabaseVersion) -> str:
    """Return "changes", "may change" if a tag does not tell, or "" for the same major version."""
    if _changes_numbers(old, new) or _changes_libc(old, new):
        return "changes"
    return "" if old.major and old.major == new.major else "may change"


def _changes_numbers(old: DatabaseVersion, new: DatabaseVersion) -> bool:
    pairs = zip(old.major, new.major, strict=False)
    return old.engine != new.engine or any(a != b for a, b in pairs)


def _changes_libc(old: DatabaseVersion, new: DatabaseVersion) -> bool:
    return bool(old.libc and new.libc) and old.libc != new.libc


class _Storage(NamedTuple):
    kind: Literal["volume", "folder"]
    name: str


def _list_data_storage(spec: ServiceSpec | None) -> list[_Storage]:
    """Return the volumes and folders at a database's usual paths, or else all writable volumes."""
    if spec is None:
        return []
    volumes = {
        v.path: _Storage("volume", v.name) for v in persistent_volumes(spec) if not v.read_only
    }
    folders = {f.path: _Storage("folder", f.name) for f in spec.folders if not f.read_only}
    at_data_path = [
        item for path, item in (volumes | folders).items() if _DATA_PATH_RE.search(path)
    ]
    return at_data_path or list(volumes.values())


class _VolumeUser(NamedTuple):
    at_ms: int
    revision: int
    version: DatabaseVersion
    digest: str


def _list_earlier_databases(
    state: State, storage: _Storage, deployed: set[str]
) -> Iterator[_VolumeUser]:
    """Yield the databases that have run on a volume or folder, also under another service's name.

    Services that keep running beside the deploy are clients of a shared volume, and do not count.
    """
    for service in state.services.values():
        if service.name in deployed or storage not in _list_data_storage(
            state.live_spec(service.name)
        ):
            for revision in service.revisions:
                spec = state.specs.get(revision.spec_hash)
                version = parse_database_image(spec.image) if spec else None
                if version and storage in _list_data_storage(spec):
                    yield _VolumeUser(revision.at_ms, revision.number, version, revision.digest)

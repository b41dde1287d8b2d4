"""Detect a deploy that starts another major version of a database on existing files."""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from typing import Literal, NamedTuple

from reconciler.fsm.state import State
from reconciler.fsm.state_records import persistent_volumes
from reconciler.language.spec import ServiceSpec
from reconciler.plan.diff import ServiceDiff

UPGRADE_GUIDE = "docs/guides/database-upgrades.md"

_NAME_PATTERN_BY_ENGINE = {
    "PostgreSQL": r"(percona-distribution-)?postgres(ql)?(-repmgr|-ssl)?|postgis|pgrouting|pgvector"
    r"|pgvecto-rs|vchord-postgres|timescaledb(-ha|-postgis)?|paradedb|citus|spilo",
    "MySQL": r"mysql(-server)?|percona(-server)?",
    "MariaDB": r"mariadb(-galera)?",
    "MongoDB": r"mongo(db)?(-(community|enterprise)-server)?|percona-server-mongodb",
    "Redis": "redis",
}
_NAME_VERSION_PATTERN = r"(-(?P<version>\d{2,4})(-\w+)?)?"
"""A version in the image's name, as in `spilo-16` and `mysql-80-c9s`."""
_EXTENSION_TAG_RE = re.compile(r"pgvecto.*|vchord.*|timescaledb.*|paradedb|citus")
"""The images whose tag starts with the version of an extension, not of the database."""
_DATA_PATH_RE = re.compile(r"postgres|pgdata|pgsql|mysql|mariadb|mongo|^/data/db")


class DatabaseVersion(NamedTuple):
    """A database and the numbers that decide its data format, as far as its image's name has them.

    `major` is (16,) for PostgreSQL 16.4, (8, 4) for MySQL 8.4.2, (8,) for `mysql:8`, and () for
    `latest`.
    """

    engine: str
    major: tuple[int, ...]

    def describe(self) -> str:
        return f"{self.engine} {'.'.join(map(str, self.major)) or '(version unknown)'}"


def parse_database_image(image: str) -> DatabaseVersion | None:
    """Return the database that an image reference names, or None for any other image."""
    name, _, tag = image.partition("@")[0].rpartition("/")[2].lower().partition(":")
    for engine, pattern in _NAME_PATTERN_BY_ENGINE.items():
        match = re.fullmatch(f"({pattern}){_NAME_VERSION_PATTERN}", name)
        if match is None:
            continue
        in_name = match["version"] or ""
        if engine == "Redis":
            return DatabaseVersion(engine, _leading_numbers(in_name or tag)[:1])
        if engine != "PostgreSQL":
            split = 2 if engine == "MariaDB" else 1
            text = f"{in_name[:split]}.{in_name[split:]}" if in_name else tag
            return DatabaseVersion(engine, _leading_numbers(text))
        if marked := re.search(r"(?:^|[-_])pg(\d[\d.]*)", tag):
            tag = marked[1]
        elif _EXTENSION_TAG_RE.fullmatch(name):
            tag = ""
        numbers = _leading_numbers(in_name or tag)
        return DatabaseVersion(engine, numbers[:1] if numbers >= (10,) else numbers)
    return None


def has_same_data_format(image: str, other: str) -> bool:
    """Return True for two minor versions of plain PostgreSQL, which read each other's data.

    Other databases, and PostgreSQL's extensions, make no such promise for a downgrade.
    """
    names = {item.partition("@")[0].rpartition("/")[2].partition(":")[0] for item in (image, other)}
    version = parse_database_image(image)
    is_plain = names <= {"postgres", "postgresql"}
    return is_plain and bool(version and version.major) and version == parse_database_image(other)


def _leading_numbers(tag: str) -> tuple[int, ...]:
    match = re.match(r"v?(\d{1,2})(?:\.(\d+))?(?:$|[-_.]|beta|rc)", tag)
    return tuple(int(number) for number in match.groups() if number) if match else ()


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
        """True if the tags show a PostgreSQL server that cannot start on these files."""
        is_client = not self.spec.port and bool(self.spec.command or self.spec.entrypoint)
        return (
            self.old.engine == self.new.engine == "PostgreSQL"
            and _describe_change(self.old, self.new) == "changes"
            and not (self.is_return or is_client)
        )

    def describe(self) -> str:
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
        if not change.is_refused:
            yield (
                f"{change.describe()}: it may not start on that data, or convert it so that a "
                f"rollback cannot read it. Back it up first, and see {UPGRADE_GUIDE}"
            )


def _describe_change(old: DatabaseVersion, new: DatabaseVersion) -> str:
    """Return "changes", "may change" if a tag does not tell, or "" for the same major version."""
    if old.engine != new.engine or any(a != b for a, b in zip(old.major, new.major, strict=False)):
        return "changes"
    return "" if old.major and old.major == new.major else "may change"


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

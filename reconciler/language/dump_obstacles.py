"""Recognize the modes of a database server in which mill's own dump does not load."""

from __future__ import annotations

import re
from collections.abc import Iterable

from reconciler.language.host_paths import is_within_directory

_REPLICA_SET_RE = re.compile(r"--(replSet|shardsvr|configsvr)\b|\breplSetName\b")
_MONGODB_AUTH_RE = re.compile(r"--(auth|keyFile)\b|\bauthorization:\W*enabled")
_RANDOM_ROOT_RE = re.compile(r"_RANDOM_ROOT_PASSWORD=\S")
_DATA_DIR_RE = re.compile(
    r"(?i)(?:(?:wal|xlog)dir|innodb[-\w]{1,12}(?:home[-_]dir|undo[-_]directory))[=\s]+[\"']?"
    r"(/[^\s\"']+)"
)


def find_dump_obstacle(engine: str, settings: str, other_volume_paths: Iterable[str]) -> str:
    """Return why a server's `dump` cannot be restored, or "" if no reason is known.

    `settings` has the server's command, its configuration, and its variables as NAME=VALUE.
    """
    settings = re.sub(r"(?m)^[ \t]*#.*", "", settings)
    if engine == "mongodb":
        if _REPLICA_SET_RE.search(settings):
            return "a new member of a replica set (--replSet) accepts no data until it is initiated"
        if _MONGODB_AUTH_RE.search(settings) and "MONGO_INITDB_ROOT_USERNAME" not in settings:
            return "a dump cannot log in without MONGO_INITDB_ROOT_USERNAME"
    if _RANDOM_ROOT_RE.search(settings):
        return "a dump cannot log in with a random root password"
    for path in other_volume_paths:
        if any(is_within_directory(item, path) for item in _DATA_DIR_RE.findall(settings)):
            return (
                f"a part of the data is in the volume at {path}, and no backup has two volumes as "
                "of one moment; move all of the data into one volume"
            )
    return ""

"""Give each imported volume a nightly backup, or say why it has none."""

from __future__ import annotations

import re

from reconciler.importers.compose.image_server import read_server_settings
from reconciler.importers.compose.mounts import persistent_volumes
from reconciler.importers.manifest_writer import ImportedService, ManifestOutputBlock, OutputValue
from reconciler.language.dump_obstacles import find_dump_obstacle
from reconciler.language.known_images import REGISTRY_PREFIX_RE, image_base_name

_PROVEN_IMAGES = ("postgres", "postgis/postgis", "pgvector/pgvector", "mariadb", "mysql", "mongo")
"""The images that have a row in tests/proof/databases.py."""
_OLD_VERSION_RE = re.compile(r"(mariadb:(5|10\.[0-3])|mysql:5|mongo:[23]|postgres:[89])\b")
_UNPROVEN_MODE_RE = re.compile(
    r"(?im)^[^#\n]*(wsrep|group[-_]replication|_MASTER_HOST=|pg_basebackup|primary_conninfo"
    r"|require(TLS|SSL)|skip[-_]grant[-_]tables|[-_ ]read[-_]only\b)"
)
_MONGODB_CONFIG_RE = re.compile(r"(^|\s)(--config|-f)\b")
_MYSQL_ROOT_VARIABLES = (
    *("MARIADB_ROOT_PASSWORD", "MARIADB_ROOT_PASSWORD_FILE", "MARIADB_ALLOW_EMPTY_ROOT_PASSWORD"),
    *("MYSQL_ROOT_PASSWORD", "MYSQL_ROOT_PASSWORD_FILE", "MYSQL_ALLOW_EMPTY_PASSWORD"),
)
_DATABASE_DATA_DIRS = (
    "/var/lib/postgresql",
    "/var/lib/mysql",
    "/data/db",
    "/home/postgres",
    "/bitnami/",
)
_CACHE_PATH_RE = re.compile(
    r"/[._]?(\w+[-_])?(caches?|tmp|temp|node_modules)$|^/(var/)?(cache|run)(/|$)|/\.cache/"
)


def add_backups(services: list[ImportedService]) -> None:
    """Leave caches out of the nightly backups, and give the data of databases and known apps a
    `backup` block, which allows a longer pause, and which their `upgrade` block covers.

    A database is dumped if its image and mode are proven. Any other volume's files are copied,
    which is consistent because mill pauses the containers for it.
    """
    mounts: dict[str, list[tuple[ImportedService, ManifestOutputBlock]]] = {}
    for service in services:
        for volume in persistent_volumes(service):
            mounts.setdefault(volume.label, []).append((service, volume))
    for users in mounts.values():
        service, volume = min(
            users,
            key=lambda user: (
                user[0].is_task,
                "read_only" in user[1].attributes,
                not _holds_database(*user),
            ),
        )
        is_database = _holds_database(service, volume)
        if not is_database and _is_cache(service, volume):
            volume.add_comment("No backup, because this looks like a cache.")
            volume.attributes["backup"] = False
        elif not service.is_task and (is_database or service.third_party_image):
            dump = _choose_dump(service, volume) if is_database else {}
            volume.blocks.append(ManifestOutputBlock("backup", attributes=dump))


def _is_cache(service: ImportedService, volume: ManifestOutputBlock) -> bool:
    is_cache_server = service.known.port in (6379, 11211) and "cache" in service.name
    return is_cache_server or bool(
        _CACHE_PATH_RE.search(str(volume.attributes["path"])) or volume.label.endswith("-cache")
    )


def _holds_database(service: ImportedService, volume: ManifestOutputBlock) -> bool:
    env = service.env
    path = f"{volume.attributes['path']}/"
    if service.runs_image_server == "no":
        return False
    if env.get("PGDATA") and service.known.program == "postgres":
        return f"{env['PGDATA']}/".startswith(path)
    is_server = bool(service.known.dump) or "mongo" in image_base_name(service.base)
    return is_server and path.startswith(_DATABASE_DATA_DIRS)


def _choose_dump(service: ImportedService, volume: ManifestOutputBlock) -> dict[str, OutputValue]:
    """Return the attributes that dump a database, or add a TODO about the copy of its files."""
    image = REGISTRY_PREFIX_RE.sub("", service.base)
    engine = service.known.dump if re.split("[:@]", image)[0] in _PROVEN_IMAGES else ""
    settings = read_server_settings(service)
    others = (
        str(item.attributes["path"]) for item in persistent_volumes(service) if item != volume
    )
    reason = find_dump_obstacle(engine, settings, others)
    if not engine or _OLD_VERSION_RE.match(image) or service.get_yaml_node("build") is not None:
        reason = reason or "`dump` is not tested with this image"
    elif _UNPROVEN_MODE_RE.search(settings) or (
        engine == "mongodb" and _MONGODB_CONFIG_RE.search(settings)
    ):
        reason = reason or "`dump` is not tested with these settings"
    elif engine in ("mariadb", "mysql") and not any(map(service.env.get, _MYSQL_ROOT_VARIABLES)):
        reason = reason or "a dump cannot log in without the root password"
    if not reason:
        return {"dump": engine}
    volume.add_todo(
        f"this database is backed up as a copy of its files, because {reason}. Each backup pauses "
        "it, and fails if the pause would exceed 30 seconds, so choose a quiet time."
    )
    return {}

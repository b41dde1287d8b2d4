"""Give each imported volume a nightly backup, or say why it has none."""

from __future__ import annotations

import re

from reconciler.importers.compose.mounts import persistent_volumes
from reconciler.importers.known_images import image_base_name, image_data_dir
from reconciler.importers.manifest_writer import ImportedService, ManifestOutputBlock, OutputValue

NIGHTLY_BACKUP_SCHEDULE, BACKUP_RETENTION_COUNT = "0 3 * * *", 14
_MYSQL_IMAGE_RE = re.compile(r"mysql(-server)?|mariadb|percona")
_MYSQL_ROOT_VARIABLES = (
    *("MARIADB_ROOT_PASSWORD", "MARIADB_ROOT_PASSWORD_FILE", "MARIADB_ALLOW_EMPTY_ROOT_PASSWORD"),
    *("MYSQL_ROOT_PASSWORD", "MYSQL_ROOT_PASSWORD_FILE", "MYSQL_ALLOW_EMPTY_PASSWORD"),
)
_DATABASE_DATA_DIRS = ("/var/lib/postgresql", "/var/lib/mysql", "/data/db", "/home/postgres")
_CACHE_PATH_RE = re.compile(
    r"/[._]?(\w+[-_])?(caches?|tmp|temp|node_modules)$|^/(var/)?(cache|run)(/|$)|/\.cache/"
)


def add_backups(services: list[ImportedService]) -> None:
    """Add one `backup` block for each persistent volume that is not a cache.

    A known database is dumped. Any other volume's files are copied, which is consistent because
    mill pauses the containers for it.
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
                not _dump_settings(*user),
            ),
        )
        dump = _dump_settings(service, volume)
        if not dump and _is_cache(service, volume):
            volume.add_comment("No backup, because this looks like a cache.")
            volume.attributes["backup"] = False
        elif service.is_task:
            volume.add_todo(
                "this volume has no backup, because only a service's volume can have a schedule. "
                "To back it up, run:\n"
                f"  mill volume backup {service.project.names.volume_name(volume.label)}"
            )
        else:
            schedule: dict[str, OutputValue] = {
                "schedule": NIGHTLY_BACKUP_SCHEDULE,
                "keep": BACKUP_RETENTION_COUNT,
            }
            volume.blocks.append(ManifestOutputBlock("backup", attributes=schedule | dump))


def _is_cache(service: ImportedService, volume: ManifestOutputBlock) -> bool:
    is_cache_server = service.known.port in (6379, 11211) and "cache" in service.name
    return is_cache_server or bool(
        _CACHE_PATH_RE.search(str(volume.attributes["path"])) or volume.label.endswith("-cache")
    )


def _dump_settings(service: ImportedService, volume: ManifestOutputBlock) -> dict[str, OutputValue]:
    """Return the attributes that dump the database in a volume, or {} to copy its files."""
    env, path = service.env, f"{volume.attributes['path']}/"
    image = image_base_name(service.base)
    holds_data = (
        f"{env['PGDATA']}/".startswith(path)
        if env.get("PGDATA") and service.known.program == "postgres"
        else path.startswith(_DATABASE_DATA_DIRS)
    )
    if not holds_data or service.runs_image_server == "no":
        return {}
    if service.known.program == "postgres":
        # Other images than the official ones may have other variables for the administrator.
        is_known = image_data_dir(service.base) or any(key.startswith("POSTGRES_") for key in env)
        return {"dump": "postgres"} if is_known else {}
    has_known_password = any(env.get(name) for name in _MYSQL_ROOT_VARIABLES) and not any(
        name.endswith("_RANDOM_ROOT_PASSWORD") for name in env
    )
    if _MYSQL_IMAGE_RE.fullmatch(image) and has_known_password:
        return {"dump": "mariadb" if image == "mariadb" else "mysql"}
    return {"dump": "mongodb"} if image == "mongo" else {}

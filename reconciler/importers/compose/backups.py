"""Give each imported volume a nightly backup, or say why it has none."""

from __future__ import annotations

import re

from reconciler.importers.compose.mounts import persistent_volumes
from reconciler.importers.known_images import image_base_name, image_data_dir
from reconciler.importers.manifest_writer import (
    SECRET_PLACEHOLDER_RE,
    ImportedService,
    ManifestOutputBlock,
    OutputValue,
)

NIGHTLY_BACKUP_SCHEDULE, BACKUP_RETENTION_COUNT = "0 3 * * *", 14
_MYSQL_IMAGE_RE = re.compile(r"mysql(-server)?|mariadb|percona")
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
    """Return the `backup` attributes that dump the database in a volume, or {} to copy its files.

    `restore_command` is left out if mill can infer it.
    """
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
        user = str(env.get("POSTGRES_USER") or "postgres")
        # Other images than the official ones may not let root connect without a password.
        is_unknown = (
            SECRET_PLACEHOLDER_RE.search(user)
            or "POSTGRES_USER_FILE" in env
            or not (image_data_dir(service.base) or any(key.startswith("POSTGRES_") for key in env))
        )
        port = ["-p", str(service.ports[0])] if service.ports[:1] not in ([], [5432]) else []
        return {} if is_unknown else {"command": ["pg_dumpall", "-U", user, *port]}
    password_variable = next(
        (name for name in ("MARIADB_ROOT_PASSWORD", "MYSQL_ROOT_PASSWORD") if env.get(name)), ""
    )
    has_random_password = any(name.endswith("_RANDOM_ROOT_PASSWORD") for name in env)
    if _MYSQL_IMAGE_RE.fullmatch(image) and password_variable and not has_random_password:
        tool, client = ("mariadb-dump", "mariadb") if image == "mariadb" else ("mysqldump", "mysql")
        credentials = f'-uroot -p"${password_variable}"'
        return _shell_commands(
            f"{tool} {credentials} --all-databases --single-transaction", f"{client} {credentials}"
        )
    if image == "mongo" and "MONGO_INITDB_ROOT_PASSWORD_FILE" not in env:
        credentials = (
            ' -u "$MONGO_INITDB_ROOT_USERNAME" -p "$MONGO_INITDB_ROOT_PASSWORD"'
            if "MONGO_INITDB_ROOT_PASSWORD" in env
            else ""
        )
        return _shell_commands(
            f"mongodump --archive{credentials}", f"mongorestore --drop --archive{credentials}"
        )
    return {}


def _shell_commands(dump: str, restore: str) -> dict[str, OutputValue]:
    return {
        "command": ["/bin/sh", "-c", f"exec {dump}"],
        "restore_command": ["/bin/sh", "-c", f"exec {restore}"],
    }

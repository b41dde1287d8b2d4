"""Give an `upgrade` block to each imported third-party app and database."""

from __future__ import annotations

import re
from collections.abc import Mapping

from reconciler.importers.compose.mounts import persistent_volumes
from reconciler.importers.manifest_writer import ImportedService, ManifestOutputBlock
from reconciler.language.known_images import image_base_name

_POOLER_RE = re.compile(r"pgbouncer|pgpool|pgcat|proxysql")
_DATABASE_TOOL_RE = re.compile(r"admin|backup|exporter")
_APPS_WITH_INSTALLER = ("drupal", "joomla", "matomo", "mediawiki", "nextcloud", "wordpress")
"""These can get their database's address in the browser."""
_DATABASE_VARIABLE_RE = re.compile(r"(?i)(^|_)(DB|DATABASE|POSTGRES|MYSQL)")


def create_upgrade_block() -> ManifestOutputBlock:
    block = ManifestOutputBlock("upgrade")
    block.add_comment("A new image may migrate the data, so only an edit of `image` changes it.")
    return block


def add_upgrade_blocks(
    services: list[ImportedService], dependencies: Mapping[str, set[str]]
) -> None:
    """Mark the services whose new image may migrate data. `dependencies` is keyed by label."""
    for service in services:
        known = service.third_party_image
        if service.is_task or (
            service.runs_image_server == "no" and not (known and known.role == "app")
        ):
            continue
        if known is None:
            continue
        upgrade = create_upgrade_block()
        service.block.blocks.append(upgrade)
        if known.role == "app":
            _list_backups(service, upgrade, _find_databases(service, services, dependencies))


def _find_databases(
    app: ImportedService, services: list[ImportedService], dependencies: Mapping[str, set[str]]
) -> list[ImportedService]:
    """Return the databases of an app, also those of its workers and those behind a pooler."""
    labels = {
        label
        for service in services
        if service.base == app.base
        for label in dependencies[service.block.label]
    }
    for service in services:
        if service.block.label in labels and _POOLER_RE.search(service.base):
            labels |= dependencies[service.block.label]
    databases = [
        service
        for service in services
        if service.known.role == "database" and service.runs_image_server != "no"
    ]
    used = [service for service in databases if service.block.label in labels]
    name = image_base_name(app.base)
    # An app with a built-in database may only query another, which the way back must not reset.
    if pattern := app.known.database_variables:
        values = [value or "" for key, value in app.variables.items() if re.match(pattern, key)]
        words = re.findall(r"[\w-]+", " ".join(values))
        named = [service for service in used if service.name in words]
        return named or (used if values else [])
    if used or name not in _APPS_WITH_INSTALLER:
        return used
    # The file shows no connection, so only a database that nothing else could use counts.
    is_shared = any(
        service.base != app.base
        and not _DATABASE_TOOL_RE.search(service.base)
        and (
            known.role == "app" if (known := service.third_party_image) else not service.known.port
        )
        for service in services
    )
    return [] if is_shared else databases


def _list_backups(
    app: ImportedService, upgrade: ManifestOutputBlock, databases: list[ImportedService]
) -> None:
    """Name the volumes of an app and its databases, unless the default covers them."""
    if names := {name for database in databases for name in _list_data_volumes(database)}:
        upgrade.attributes["backup"] = sorted({*names, *_list_data_volumes(app)})
    elif not databases and any(map(_DATABASE_VARIABLE_RE.search, app.variables)):
        upgrade.add_comment("Back up a database outside this manifest yourself.")
    elif not databases and image_base_name(app.base) in _APPS_WITH_INSTALLER:
        upgrade.add_comment("If it uses a database, list that volume and its own in `backup`.")
    elif not databases and not any(item.kind in ("volume", "folder") for item in app.block.blocks):
        app.block.add_todo(
            "this app has neither a volume nor a database, so each deploy loses its data. Add a "
            "`volume` for its data directory."
        )


def _list_data_volumes(service: ImportedService) -> list[str]:
    return [
        volume.label
        for volume in persistent_volumes(service)
        if not volume.attributes.keys() & {"read_only", "backup"}  # `backup = false` is a cache
    ]

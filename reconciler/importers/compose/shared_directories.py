"""Keep or report what services shared by mounting the project's directory.

Such a mount is dropped, because the code is part of the image. But one service may write files
there that another reads, as with uploads.
"""

from __future__ import annotations

import posixpath
from collections.abc import Iterator

from reconciler.importers.compose.dockerfiles import relative_to
from reconciler.importers.compose.mounts import (
    ComposeMount,
    is_code_mount,
    is_data_or_empty_directory,
    is_directory_mount,
    read_mounts,
)
from reconciler.importers.manifest_writer import ImportedService
from reconciler.importers.yaml_loader import YamlScalar, YamlSequence

_WEB_SERVER_PORT = 80
_PRIVATE_TARGETS = ("/etc/", "/var/log/", "/docker-entrypoint", "/usr/local/etc/")
"""What is mounted here is a server's own configuration or log."""


def share_nested_directories(services: list[ImportedService]) -> None:
    """Give a data directory that another service reads its own mount, so that it becomes a volume.

    Any other directory that was shared in this way gets a TODO.
    """
    for writer in services:
        for outer in read_mounts(writer):
            if outer.read_only or not is_code_mount(writer, outer):
                continue
            for reader, inner, rest in list(_find_inner_mounts(writer, outer, services)):
                target = posixpath.normpath(f"{outer.target}/{rest}")
                if any(
                    posixpath.normpath(mount.target) == target and mount != outer
                    for mount in read_mounts(writer)
                ):
                    continue
                if rest != "." and is_data_or_empty_directory(reader, inner):
                    mounts = (
                        *writer.get_setting_list("volumes"),
                        YamlScalar(f"{inner.source}:{target}"),
                    )
                    writer.table.entries["volumes"] = YamlSequence(mounts)
                    continue
                for service in (writer, reader):
                    service.block.add_todo(
                        f"services shared {outer.source}, but here they do not see each other's "
                        "files. Add a `volume` with shared = true for each directory that one "
                        "writes and another reads, such as uploads.",
                        cause=f"code in {posixpath.normpath(outer.source)}",
                    )


def _find_inner_mounts(
    writer: ImportedService, outer: ComposeMount, services: list[ImportedService]
) -> Iterator[tuple[ImportedService, ComposeMount, str]]:
    """Yield other services' mounts of the directory or of one below it, with the relative path."""
    for reader in services:
        # A database's files are below the project's directory only by chance.
        if reader is writer or reader.known.port not in (0, _WEB_SERVER_PORT):
            continue
        for inner in read_mounts(reader):
            if is_directory_mount(reader, inner) and not inner.target.startswith(_PRIVATE_TARGETS):
                rest = relative_to(*map(posixpath.normpath, (inner.source, outer.source)))
                is_part_of_app = reader.known.port or reader.get_yaml_node("build") is not None
                if rest and (rest == "." or inner.read_only or is_part_of_app):
                    yield reader, inner, rest

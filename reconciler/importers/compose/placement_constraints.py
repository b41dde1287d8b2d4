"""Convert Swarm placement constraints to `nodes`, and existing host directories to `folder`."""

from __future__ import annotations

import posixpath
import re
import shlex

from reconciler.importers.manifest_writer import (
    PLACEHOLDER_RE,
    ImportedService,
    ManifestOutputBlock,
    replace_placeholders_with_readable_text,
    to_valid_mill_name,
)
from reconciler.language.host_paths import folder_path_error

_CONSTRAINT_RE = re.compile(
    r"\s*(?:node\.(hostname)|node\.platform\.(arch)|(?:node|engine)\.labels\.([^\s=!]+))"
    r"\s*==\s*(\S+)\s*"
)
_LIBRARY_PATH_RE = re.compile(
    r"^/(mnt|nas|Volumes|volume\d+)/|/(media|movies|tv|shows|series|videos?|music|photos|pictures"
    r"|(audio|e)?books|comics|podcasts|library|downloads|torrents)(/|$)",
    re.IGNORECASE,
)
"""Paths of files that exist independently of a service, and are too large to copy to a volume."""


def convert_placement_constraints(service: ImportedService) -> None:
    """Convert a service's Swarm placement constraints to a node label in its `nodes` attribute.

    Swarm requires all of `deploy.placement.constraints` and `nodes` any entry, so several
    constraints become one label.
    """
    block = service.block
    converted: dict[str, str] = {}
    for text in service.get_setting_strings("deploy", "placement", "constraints"):
        match = None if PLACEHOLDER_RE.search(text) else _CONSTRAINT_RE.fullmatch(text)
        if match and (label := _constraint_label(*match.groups())):
            converted[" ".join(text.split())] = label
        else:
            block.add_todo(
                "in deploy.placement.constraints, "
                f"`{' '.join(replace_placeholders_with_readable_text(text).split())}` is not "
                "converted. To restrict the nodes, list a label in `nodes`, and have an admin run "
                "this for each node:\n  mill label NODE LABEL"
            )
    if not converted:
        return
    label = ".".join(sorted(set(converted.values())))[:63].rstrip("._-")
    block.attributes["nodes"] = [label]
    is_hostname = len(converted) == 1 and min(converted).startswith("node.hostname")
    condition = f"Unless a node is named {label}, an" if is_hostname else "An"
    block.add_todo(
        f"this ran where {' and '.join(converted)}. {condition} admin must label each such "
        f"node:\n  mill label NODE {label}",
        "nodes",
    )


def _constraint_label(hostname: str | None, arch: str | None, key: str | None, value: str) -> str:
    text = value if hostname or arch else key if value.lower() == "true" else f"{key}-{value}"
    return re.sub(r"[^a-z0-9._-]+", "-", str(text).lower()).strip("._-")


def should_keep_host_directory(source: str, *, read_only: bool) -> bool:
    """Return True if a mounted host directory should stay in place instead of becoming a volume."""
    return (
        not PLACEHOLDER_RE.search(source)
        and not folder_path_error(posixpath.normpath(source))
        and (read_only or bool(_LIBRARY_PATH_RE.search(source)))
    )


def add_host_folder_block(
    service: ImportedService, source: str, target: str, *, read_only: bool
) -> None:
    """Add a `folder` block, which mounts an existing host directory, to an imported service.

    The comment that explains the block is added later, once all services that use it are known.
    """
    names = service.project.folders
    source = posixpath.normpath(source)
    if source not in names:
        names[source] = to_valid_mill_name(posixpath.basename(source), names.values())
    if any((b.kind, b.label) == ("folder", names[source]) for b in service.block.blocks):
        service.block.add_todo(
            f"{source} was also mounted at {target}, but a folder can be mounted only once per "
            "container. Register it under a second name."
        )
        return
    block = ManifestOutputBlock("folder", names[source], {"path": target})
    if read_only:
        block.attributes["read_only"] = True
    service.block.blocks.append(block)


def add_folder_registration_todos(services: list[ImportedService]) -> None:
    """Add a TODO to each `folder` block with the command that registers its host directory.

    An admin must run the command, which names all services that use the directory.
    """
    for source, name in services[0].project.folders.items() if services else ():
        users = [
            (service.project.names.workload_name(service.block.label), block)
            for service in services
            for block in service.block.blocks
            if (block.kind, block.label) == ("folder", name)
        ]
        for _, block in users:
            block.add_todo(
                "an admin must register this host directory; add --mount PATH if it is on a NAS "
                f"or a separate disk:\n  mill folder set {name} {shlex.quote(source)} --nodes NODE "
                f"--for {','.join(label for label, _ in users)}"
            )

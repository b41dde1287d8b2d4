"""Readers for the settings that restrict where a workload runs."""

from __future__ import annotations

import re

import msgspec

from reconciler.language import value_formatting
from reconciler.language.env_health_volume_blocks import validate_block_name
from reconciler.language.schema import (
    AttributeSchema,
    BlockSchema,
    read_block_label,
    read_nested_block,
)
from reconciler.language.source_text_and_errors import quote_for_message
from reconciler.language.spec import HostFolderMount
from reconciler.language.symbol_table import ManifestReadCursor
from reconciler.language.syntax_tree import Block, SyntaxValue
from reconciler.language.value_parsers import (
    InvalidValueError,
    read_bool,
    read_mount_path,
    read_string_list,
)

LABEL_RE = re.compile(r"[a-z0-9]([a-z0-9._-]{0,61}[a-z0-9])?", re.ASCII)
"""Matches a node label. Every node name matches too."""
LABEL_HINT = "use at most 63 lowercase letters and digits, with `-`, `_` or `.` between them"


def read_allowed_nodes(cursor: ManifestReadCursor, value: SyntaxValue) -> tuple[str, ...]:
    """Read the `nodes` attribute: the labels and names of the nodes on which a workload may run.

    The result is sorted. An empty list allows every node.
    """
    names: set[str] = set()
    for name, item in read_string_list(cursor, value):
        if not LABEL_RE.fullmatch(name):
            raise InvalidValueError(
                item.start,
                f"contains an invalid label or node name: {quote_for_message(name)}",
                LABEL_HINT,
            )
        if name in names:
            raise InvalidValueError(item.start, f"contains {quote_for_message(name)} twice")
        names.add(name)
    return tuple(sorted(names))


FOLDER_SCHEMA = BlockSchema(
    "`folder`",
    {
        "path": AttributeSchema("path", read_mount_path, '"/media"', required=True),
        "read_only": AttributeSchema("read_only", read_bool, "true", value_formatting.format_bool),
    },
)


def read_folder_block(cursor: ManifestReadCursor, block: Block) -> HostFolderMount | None:
    """Read a `folder` block, which mounts a registered host directory. Return None without a valid
    `path`.
    """
    name = read_block_label(cursor, block.labels[0])
    validate_block_name(name, block.labels[0], "a folder")
    contents = read_nested_block(cursor, block, f"folder.{name}", FOLDER_SCHEMA)
    if "path" not in contents.values:
        return None
    return msgspec.convert({"name": name, **contents.values}, HostFolderMount)


def render_folder_mounts(folders: tuple[HostFolderMount, ...]) -> dict[str, str]:
    return {
        f"folder.{folder.name}": ", ".join(
            [folder.path, *FOLDER_SCHEMA.render_non_default_attributes(folder, {"path"})]
        )
        for folder in folders
    }

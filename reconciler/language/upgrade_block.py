"""Read and render a service's `upgrade` block."""

from __future__ import annotations

import msgspec

from reconciler.language import value_formatting
from reconciler.language.schema import AttributeSchema, BlockSchema, read_nested_block
from reconciler.language.source_text_and_errors import quote_for_message
from reconciler.language.spec import UpgradeSpec
from reconciler.language.symbol_table import ManifestReadCursor, SymbolTable
from reconciler.language.syntax_tree import Block, SyntaxValue
from reconciler.language.value_parsers import InvalidValueError, read_string_list


def _read_volume_names(cursor: ManifestReadCursor, value: SyntaxValue) -> tuple[str, ...]:
    """Read volume names, sorted. Whether they exist is checked later, across the whole manifest."""
    names: set[str] = set()
    for name, item in read_string_list(cursor, value):
        if name in names:
            raise InvalidValueError(item.start, f"contains {quote_for_message(name)} twice")
        names.add(name)
        cursor.symbols.upgrade_volumes.append(cursor.create_name_reference(name, item.start))
    return tuple(sorted(names))


UPGRADE_SCHEMA = BlockSchema(
    "`upgrade`",
    {
        "backup": AttributeSchema(
            "backup", _read_volume_names, '["data"]', value_formatting.format_list
        )
    },
)


def read_upgrade_block(cursor: ManifestReadCursor, block: Block) -> UpgradeSpec:
    contents = read_nested_block(cursor, block, "upgrade", UPGRADE_SCHEMA)
    return msgspec.convert(contents.values, UpgradeSpec)


def render_upgrade_block(upgrade: UpgradeSpec | None) -> dict[str, str]:
    if upgrade is None:
        return {}
    settings = UPGRADE_SCHEMA.render_non_default_attributes(upgrade)
    return {"upgrade": ", ".join(settings) or "{ }"}


def check_upgrade_volumes(symbols: SymbolTable) -> None:
    """Check that each `upgrade` block lists only persistent volumes of this manifest."""
    volumes = sorted({claim.resource[0] for claim in symbols.volumes})
    for usage in symbols.upgrade_volumes:
        if usage.name not in volumes and not symbols.has_unparsed_files:
            symbols.report_error(
                usage.location,
                f"`backup` refers to {quote_for_message(usage.name)}, which is not a persistent "
                "volume in this manifest",
                symbols.suggest_similar_name(usage.name, volumes)
                or "write the name of a `volume` block that has a `size`, not that of its service",
            )

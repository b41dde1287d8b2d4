"""Schemas that define the allowed attributes and nested blocks, and reading a block against one.

Nothing is guessed or ignored. An unknown or duplicate name, a block in place of an attribute (or
the reverse), and a missing or extra label are all reported, and reading continues.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Set
from functools import cache
from typing import Any, NamedTuple, assert_never

import msgspec

from reconciler.language import value_formatting
from reconciler.language.source_text_and_errors import (
    DiagnosticError,
    confusable_char_hint,
    quote_for_message,
)
from reconciler.language.symbol_table import ManifestReadCursor
from reconciler.language.syntax_tree import (
    Attribute,
    Block,
    BlockLabel,
    Statement,
    StringLiteral,
    SyntaxValue,
)
from reconciler.language.value_parsers import InvalidValueError, ValueReader, read_string


class AttributeSchema(NamedTuple):
    """The definition of a manifest attribute: how to read and format it, and which spec field it
    sets.

    Its default is that of the spec field.
    """

    spec_field: str
    """The name of the spec field that the attribute sets."""
    read: ValueReader
    example: str
    """A valid non-default value in manifest syntax, for hints and tests."""
    formatter: Callable[[Any], str] = value_formatting.format_scalar
    """Formats the spec's value for a plan."""
    required: bool = False


class NestedBlockSchema(NamedTuple):
    """The definition of a nested manifest block: how to read and format it, and which spec field it
    sets.
    """

    spec_field: str
    """The name of the spec field that the block sets."""
    read: Callable[[ManifestReadCursor, Block], object]
    formatter: Callable[[Any], dict[str, str]]
    """Formats the spec's value for a plan, as strings keyed by `BLOCK.NAME`."""
    labels: int = 0
    repeatable: bool = False


class BlockSchema(NamedTuple):
    """The attributes and nested blocks that a block may contain."""

    description: str
    attributes: Mapping[str, AttributeSchema]
    blocks: Mapping[str, NestedBlockSchema] = {}

    def render_non_default_attributes(
        self, spec: msgspec.Struct, exclude: Set[str] = frozenset()
    ) -> list[str]:
        """Render the attributes that differ from their defaults, for a one-line summary: `tls`,
        `size 5G`.
        """
        defaults = get_spec_defaults(type(spec))
        values = {
            name: getattr(spec, field.spec_field)
            for name, field in self.attributes.items()
            if name not in exclude
        }
        return [
            name if value is True else f"{name} {self.attributes[name].formatter(value)}"
            for name, value in values.items()
            if value != defaults[self.attributes[name].spec_field]
        ]


@cache
def get_spec_defaults(kind: type[msgspec.Struct]) -> dict[str, object]:
    """Return the default of each field, which is `msgspec.NODEFAULT` for a required one."""
    return {
        field.name: field.default
        if field.default_factory is msgspec.NODEFAULT
        else field.default_factory()
        for field in msgspec.structs.fields(kind)
    }


class BlockContents(NamedTuple):
    """The values read from a block, keyed by spec field, and the offset of each attribute or nested
    block.

    A name that is in `offsets` but whose field is not in `values` was present but invalid.
    """

    values: dict[str, object]
    offsets: dict[str, int]

    def has_attribute_or_block(self, name: str) -> bool:
        """Return True if the attribute or nested block is present, even if it is invalid."""
        return name in self.offsets


def read_nested_block(
    cursor: ManifestReadCursor, block: Block, path: str, schema: BlockSchema
) -> BlockContents:
    """Record a nested block's position under `path`, and read the block against its schema."""
    cursor.record_field_position(path, block.start)
    return read_block(cursor.enter_block(path), block, schema)


def read_block(cursor: ManifestReadCursor, block: Block, schema: BlockSchema) -> BlockContents:
    """Read every statement of a block against its schema, and report missing
    required attributes.
    """
    contents = BlockContents({}, {})
    for statement in block.body:
        try:
            _read_statement(cursor, statement, schema, contents)
        except DiagnosticError as diagnostic:
            cursor.report_error(diagnostic)
    for name, field in schema.attributes.items():
        if field.required and not contents.has_attribute_or_block(name):
            cursor.report_error(
                DiagnosticError(
                    block.start,
                    f"{schema.description} requires `{name}`",
                    f"add {name} = ... to the block",
                )
            )
    return contents


def iter_attributes(cursor: ManifestReadCursor, block: Block, hint: str) -> Iterator[Attribute]:
    """Yield the attributes of a free-form block such as `env`, and report any nested block as an
    error.
    """
    for item in block.body:
        if isinstance(item, Attribute):
            yield item
        else:
            cursor.report_error(
                DiagnosticError(item.start, f"`{block.kind}` cannot contain blocks", hint)
            )


def _read_statement(
    cursor: ManifestReadCursor, statement: Statement, schema: BlockSchema, contents: BlockContents
) -> None:
    match statement:
        case Attribute():
            _read_attribute(cursor, statement, schema, contents)
        case Block():
            _read_child_block(cursor, statement, schema, contents)
        case _:
            assert_never(statement)


def _read_attribute(
    cursor: ManifestReadCursor, attribute: Attribute, schema: BlockSchema, contents: BlockContents
) -> None:
    name = attribute.name
    start = attribute.start
    field = schema.attributes.get(name)
    if field is None:
        if name in schema.blocks:
            raise DiagnosticError(
                start,
                f"`{name}` is a block, not an attribute",
                f"write {name}{_suggest_label(cursor, attribute, schema.blocks[name])} {{ ... }}",
            )
        raise DiagnosticError(
            start,
            f"unknown attribute {quote_for_message(name)}",
            _unknown_name_hint(cursor, name, schema),
        )
    _check_not_duplicate(cursor, name, start, contents)
    cursor.record_field_position(name, start)
    contents.values[field.spec_field] = read_attribute_value(
        cursor, attribute, field.read, field.example
    )


def read_attribute_value[T](
    cursor: ManifestReadCursor,
    attribute: Attribute,
    read: Callable[[ManifestReadCursor, SyntaxValue], T],
    example: str,
) -> T:
    """Read an attribute's typed value, adding the attribute's name and a hint to any error."""
    try:
        return read(cursor, attribute.value)
    except InvalidValueError as error:
        message = f"{quote_for_message(attribute.name)} {error.message}"
        raw = cursor.source.text[attribute.value.start : attribute.value.end]
        hint = (
            confusable_char_hint(raw) or error.hint or f"for example: {attribute.name} = {example}"
        )
        raise DiagnosticError(error.offset, message, hint) from None


def _read_child_block(
    cursor: ManifestReadCursor, block: Block, schema: BlockSchema, contents: BlockContents
) -> None:
    name = block.kind
    start = block.start
    child_schema = schema.blocks.get(name)
    if child_schema is None:
        if name in schema.attributes:
            raise DiagnosticError(
                start,
                f"`{name}` is an attribute, not a block",
                f"write {name} = {_suggest_attribute_value(block, schema.attributes[name])}",
            )
        raise DiagnosticError(
            start,
            f"unknown block {quote_for_message(name)}",
            _unknown_name_hint(cursor, name, schema),
        )
    if len(block.labels) != child_schema.labels:
        form = f'{name} "NAME" {{ ... }}' if child_schema.labels else f"{name} {{ ... }}"
        expected = "one name" if child_schema.labels else "no name"
        raise DiagnosticError(
            start, f"`{name}` takes {expected}, not {len(block.labels)}", f"write {form}"
        )
    if child_schema.repeatable:
        contents.offsets.setdefault(name, start)
    else:
        _check_not_duplicate(cursor, name, start, contents)
    cursor.record_field_position(name, start)
    value = child_schema.read(cursor, block)
    if not child_schema.repeatable:
        contents.values[child_schema.spec_field] = value
        return
    items = contents.values.setdefault(child_schema.spec_field, [])
    assert isinstance(items, list)
    items.append(value)


def _check_not_duplicate(
    cursor: ManifestReadCursor, name: str, start: int, contents: BlockContents
) -> None:
    if contents.has_attribute_or_block(name):
        line = cursor.source.line_and_column(contents.offsets[name])[0]
        raise DiagnosticError(
            start, f"`{name}` is already set at line {line}", "remove one of them"
        )
    contents.offsets[name] = start


def _suggest_label(
    cursor: ManifestReadCursor, attribute: Attribute, child_schema: NestedBlockSchema
) -> str:
    """Suggest the label for a block that was written as an attribute, such as `route =
    "app.example.com"`.
    """
    raw = cursor.source.text[attribute.value.start : attribute.value.end]
    is_usable_label = isinstance(attribute.value, StringLiteral) and len(raw) < 60
    return "" if not child_schema.labels else f" {raw}" if is_usable_label else ' "NAME"'


def _suggest_attribute_value(block: Block, field: AttributeSchema) -> str:
    """Suggest a value for an attribute written as a block: its keys as a list (as in Compose), or
    an example.
    """
    names = [
        statement.kind if isinstance(statement, Block) else statement.name
        for statement in block.body
    ]
    items = ", ".join(f'"{name}"' for name in names)
    return (
        f"[{items}]"
        if names and field.formatter is value_formatting.format_nonempty_list
        else field.example
    )


def _unknown_name_hint(cursor: ManifestReadCursor, name: str, schema: BlockSchema) -> str:
    valid_names = list(dict.fromkeys([*schema.attributes, *schema.blocks]))
    if name in SERVICE_MIGRATION_HINTS and schema.description in {"a service", "a task"}:
        return SERVICE_MIGRATION_HINTS[name].format_hint
    if name in ROUTE_MIGRATION_HINTS and schema.description == "`route`":
        return ROUTE_MIGRATION_HINTS[name].format_hint
    suggestion = cursor.symbols.suggest_similar_name(name, valid_names)
    return suggestion or f"{schema.description} supports: " + ", ".join(sorted(valid_names))


def read_block_label(cursor: ManifestReadCursor, label: BlockLabel) -> str:
    """Return the text of a block's label. Raises DiagnosticError if it is not quoted."""
    if not label.quoted:
        word = cursor.source.text[label.start : label.end]
        raise DiagnosticError(
            label.start,
            f"the name {quote_for_message(word)} must be quoted",
            f'write "{word[:40]}"',
        )
    return read_string(cursor, StringLiteral(label.start, label.end))


# Keywords of Compose, Kamal and Nomad, and their equivalents in a manifest.


class MigrationHint(NamedTuple):
    """Advice on what to write in a manifest instead of a setting from another tool, such as
    Compose.

    An empty `replacement` means to remove the setting.
    """

    replacement: str = ""
    explanation: str = ""

    @property
    def format_hint(self) -> str:
        """The error hint that tells the user to write the replacement, or to remove the unsupported
        setting.
        """
        suffix = f": {self.explanation}" if self.explanation else ""
        return f"write {self.replacement}{suffix}" if self.replacement else f"remove it{suffix}"


_RESOURCES_HINT = "set `replicas`, `cpu` and `memory` directly in the service block"
_NO_EQUIVALENT_HINT = MigrationHint("", "manifests have no equivalent setting")
_ENV_HINT = MigrationHint('env { NAME = "value" }')
_FILE_HINT = MigrationHint('file "/etc/app.conf" { content = "text" }')
_HEALTH_HINT = MigrationHint('health { path = "/health" }')
_BUILD_HINT = MigrationHint(
    "build { }", "this builds the image from the Dockerfile next to this file"
)
_NETWORK_HINT = MigrationHint("", "services reach each other as NAME.mill")
_PRIVATE_NETWORK_HINT = MigrationHint(
    'network = "shop"',
    "this isolates the service from other networks; by default, "
    "all services reach each other as NAME.mill",
)
_PORT_HINT = MigrationHint(
    "port = 3000",
    "this is the container's port; expose it with a `route` for HTTP, or "
    "with `listen` for other protocols",
)
_REPLICAS_HINT = MigrationHint("replicas = 2", "the scheduler chooses the nodes")
_ROUTE_HINT = MigrationHint('route "app.example.com" { }')
_STOP_TIMEOUT_HINT = MigrationHint('stop_timeout = "30s"')

SERVICE_MIGRATION_HINTS = {
    # compose
    "configs": _FILE_HINT,
    "cap_add": MigrationHint('capabilities = ["NET_ADMIN"]'),
    "cap_drop": MigrationHint('drop_capabilities = ["ALL"]'),
    "container_name": MigrationHint("", "the block's name is the service name"),
    "cpus": MigrationHint("cpu = 0.5"),
    "deploy": MigrationHint("", _RESOURCES_HINT),
    "dns": _NETWORK_HINT,
    "environment": _ENV_HINT,
    "expose": _PORT_HINT,
    "extra_hosts": MigrationHint('hosts { "db.internal" = "10.0.0.5" }'),
    "group_add": MigrationHint('groups = ["4242"]'),
    "healthcheck": _HEALTH_HINT,
    "labels": MigrationHint(_ROUTE_HINT.replacement, "routes replace proxy labels"),
    "links": _NETWORK_HINT,
    "logging": MigrationHint(
        "", "logs are stored and rotated automatically; view them with `mill logs`"
    ),
    "mem_limit": MigrationHint('memory = "512M"'),
    "network_mode": _NETWORK_HINT,
    "networks": _PRIVATE_NETWORK_HINT,
    "platform": _NO_EQUIVALENT_HINT,
    "ports": _PORT_HINT,
    "profiles": _NO_EQUIVALENT_HINT,
    "pull_policy": MigrationHint('pull = "always"'),
    "restart": MigrationHint("", "a service that exits is always restarted"),
    "scale": _REPLICAS_HINT,
    "secrets": MigrationHint('env { KEY = "${secret(key)}" }'),
    "security_opt": MigrationHint('seccomp = "unconfined"', "or no_new_privileges = true"),
    "stop_grace_period": _STOP_TIMEOUT_HINT,
    "volumes": MigrationHint('volume "data" { path = "/data"; size = "5Gi" }'),
    "working_dir": MigrationHint('workdir = "/srv"'),
    # Kamal
    "args": MigrationHint('command = ["serve", "-v"]'),
    "builder": _BUILD_HINT,
    "cmd": MigrationHint('command = ["serve", "-v"]'),
    "host": _ROUTE_HINT,
    "proxy": _ROUTE_HINT,
    "registry": MigrationHint(
        'registry_auth = "ghcr"', "the value is the name of a secret that contains user:password"
    ),
    "servers": _REPLICAS_HINT,
    "ssl": MigrationHint('route "app.example.com" { tls = true }'),
    # Nomad
    "check": _HEALTH_HINT,
    "config": MigrationHint("", "set `image`, `command` and `port` directly in the service block"),
    "count": _REPLICAS_HINT,
    "datacenters": _NO_EQUIVALENT_HINT,
    "driver": MigrationHint("", "all workloads run as containers"),
    "kill_timeout": _STOP_TIMEOUT_HINT,
    "network": _PORT_HINT,
    "resources": MigrationHint("", _RESOURCES_HINT),
    "template": _FILE_HINT,
    # Dokku, Coolify
    "domain": _ROUTE_HINT,
    "domains": _ROUTE_HINT,
}

_ALLOW_HINT = MigrationHint('allow = ["10.0.0.0/8"]', "other clients get 403")
_AUTH_HINT = MigrationHint(
    'auth = "admins"', "the value is the name of a secret with one USER:PASSWORD per line"
)
_HEADERS_HINT = MigrationHint('headers { X-Frame-Options = "DENY" }')
_MAX_BODY_HINT = MigrationHint('max_body = "10M"')
_RATE_HINT = MigrationHint('rate = "10/s"', "the limit applies per client")
_REQUEST_HEADERS_HINT = MigrationHint('request_headers { X-Tenant = "shop" }')
_SPLIT_HINT = MigrationHint(
    "split { web-next = 10 }", "the number is the percentage of clients sent to the other service"
)
_STRIP_PREFIX_HINT = MigrationHint("strip_prefix = true")
_TIMEOUT_HINT = MigrationHint('timeout = "30s"')

ROUTE_MIGRATION_HINTS = {
    # nginx
    "add_header": _HEADERS_HINT,
    "auth_basic": _AUTH_HINT,
    "client_max_body_size": _MAX_BODY_HINT,
    "deny": _ALLOW_HINT,
    "limit_req": _RATE_HINT,
    "proxy_read_timeout": _TIMEOUT_HINT,
    "proxy_set_header": _REQUEST_HEADERS_HINT,
    "return": MigrationHint('redirect = "app.example.com"'),
    "split_clients": _SPLIT_HINT,
    # Traefik, Caddy, Kamal
    "basic_auth": _AUTH_HINT,
    "basicauth": _AUTH_HINT,
    "buffering": _MAX_BODY_HINT,
    "canary": _SPLIT_HINT,
    "certificate": MigrationHint('tls_secret = "app"'),
    "header": _HEADERS_HINT,
    "ipallowlist": _ALLOW_HINT,
    "ipwhitelist": _ALLOW_HINT,
    "max_request_body": _MAX_BODY_HINT,
    "ratelimit": _RATE_HINT,
    "rate_limit": _RATE_HINT,
    "redir": MigrationHint('redirect = "app.example.com"'),
    "request_body": _MAX_BODY_HINT,
    "response_timeout": _TIMEOUT_HINT,
    "ssl": MigrationHint("tls = true"),
    "strip_path_prefix": _STRIP_PREFIX_HINT,
    "stripprefix": _STRIP_PREFIX_HINT,
    "weight": _SPLIT_HINT,
    "whitelist": _ALLOW_HINT,
}

_SERVICE_HINT = MigrationHint('service "web" { image = "registry.example.com/web:v1" }')

TOP_LEVEL_MIGRATION_HINTS = {
    "accessories": _SERVICE_HINT,
    "app": _SERVICE_HINT,
    "group": _SERVICE_HINT,
    "job": _SERVICE_HINT,
    "services": MigrationHint(_SERVICE_HINT.replacement, "use one block per service"),
    "configs": MigrationHint("", "put a `file` block in the service instead"),
    "locals": MigrationHint('variables { NAME = "value" }'),
    "networks": _NETWORK_HINT,
    "secrets": MigrationHint(
        'secret "NAME" { generate = 32 }', "or store a secret with `mill secret set NAME`"
    ),
    "variable": MigrationHint('variables { NAME = "value" }'),
    "version": MigrationHint(),
    "volumes": MigrationHint("", "put a `volume` block in the service instead"),
}

"""Read the top-level attributes that put a manifest into a project, and a service's `aliases`."""

from __future__ import annotations

import re
from collections.abc import Callable

import msgspec

from reconciler.language.schema import read_attribute_value
from reconciler.language.shared_limits_and_parsers import NAME_RE, SECRET_NAME_RE
from reconciler.language.source_text_and_errors import DiagnosticError, quote_for_message
from reconciler.language.suffixed_names import MAX_SECRET_NAME_CHARS, suffixed_name
from reconciler.language.symbol_table import FileOffset, ManifestReadCursor, SymbolTable
from reconciler.language.syntax_tree import Attribute, SyntaxValue
from reconciler.language.value_parsers import (
    InvalidValueError,
    make_pattern_parser,
    read_string_list,
)

PROJECT_ATTRIBUTES = ("project", "global_volumes", "global_secrets")
ALIAS_RE = re.compile(r"[a-z0-9_](?:[a-z0-9_-]{0,61}[a-z0-9_])?")
"""One DNS label. It may contain `_`, as the service names of Docker Compose do."""
MAX_ALIASES = 20
CERTIFICATE_SUFFIXES = (".crt", ".key")

_read_project_name = make_pattern_parser(
    NAME_RE.pattern,
    'a name such as "photos"',
    "use at most 40 lower-case letters, digits and `-`, starting with a letter",
)


class ProjectSettings(msgspec.Struct, frozen=True):
    """A manifest's project ("" for none), and the volumes and secrets that get no suffix."""

    name: str = ""
    global_volumes: tuple[str, ...] = ()
    global_secrets: tuple[str, ...] = ()

    def workload_name(self, name: str) -> str:
        """Return the cluster's name for a service, task or alarm of the manifest."""
        return suffixed_name(name, self.name) if self.name else name

    def volume_name(self, name: str) -> str:
        """Return the cluster's name for a persistent volume of the manifest."""
        return name if name in self.global_volumes else self.workload_name(name)

    def secret_name(self, name: str) -> str:
        """Return the cluster's name for a secret of the manifest."""
        if not self.name or name in self.global_secrets:
            return name
        return suffixed_name(name, self.name, MAX_SECRET_NAME_CHARS)


def read_project_settings(symbols: SymbolTable) -> ProjectSettings:
    """Read the project attributes of all files. Several files may name the same project."""
    name = ""
    name_location = FileOffset(0, 0)
    lists: dict[str, set[str]] = {"global_volumes": set(), "global_secrets": set()}
    has_project = any(item.name == "project" for _, item in symbols.top_level_attributes)
    for cursor, item in symbols.top_level_attributes:
        with cursor.catch_and_record_errors():
            if item.name != "project":
                lists[item.name].update(_read_global_names(cursor, item, has_project))
                continue
            value = str(read_attribute_value(cursor, item, _read_project_name, '"photos"'))
            if not name:
                name, name_location = value, cursor.to_file_offset(item.start)
            elif value != name:
                raise DiagnosticError(
                    item.start,
                    f"the manifest is already in project `{name}`, set at "
                    f"{symbols.format_location(name_location)}",
                    "deploy each project separately, or from its own git source",
                )
    settings = ProjectSettings(
        name, tuple(sorted(lists["global_volumes"])), tuple(sorted(lists["global_secrets"]))
    )
    if name:
        _check_names_are_unambiguous(symbols, settings)
    elif not has_project and not symbols.has_unparsed_files:
        for alias in symbols.aliases:
            symbols.report_error(
                alias.location,
                "`aliases` requires a project, because an alias resolves only inside its project",
                'add a line at the top of the file: project = "NAME"',
            )
    return settings


def read_aliases(cursor: ManifestReadCursor, value: SyntaxValue) -> tuple[str, ...]:
    """Read a service's additional DNS names, sorted and in lower case."""
    aliases: set[str] = set()
    for text, item in read_string_list(cursor, value):
        alias = text.lower()
        if not ALIAS_RE.fullmatch(alias):
            raise InvalidValueError(
                item.start,
                f"contains an invalid host name: {quote_for_message(text)}",
                "use at most 63 letters, digits, `_` and `-`, without dots",
            )
        if alias not in aliases:
            cursor.symbols.aliases.append(cursor.create_name_reference(alias, item.start))
        aliases.add(alias)
    if len(aliases) > MAX_ALIASES:
        raise InvalidValueError(value.start, f"exceeds the limit of {MAX_ALIASES} names")
    return tuple(sorted(aliases))


def _read_global_names(cursor: ManifestReadCursor, item: Attribute, has_project: bool) -> list[str]:
    if not has_project and not cursor.symbols.has_unparsed_files:
        raise DiagnosticError(
            item.start,
            f"`{item.name}` requires a project: without one, all names are cluster-wide",
            'remove it, or add: project = "NAME"',
        )
    pattern = NAME_RE if item.name == "global_volumes" else SECRET_NAME_RE
    return read_attribute_value(cursor, item, _make_name_list_parser(pattern), '["db"]')


def _make_name_list_parser(
    pattern: re.Pattern[str],
) -> Callable[[ManifestReadCursor, SyntaxValue], list[str]]:
    def read_names(cursor: ManifestReadCursor, value: SyntaxValue) -> list[str]:
        names = []
        for name, item in read_string_list(cursor, value):
            if not pattern.fullmatch(name):
                raise InvalidValueError(
                    item.start, f"contains an invalid name: {quote_for_message(name)}"
                )
            names.append(name)
        return names

    return read_names


def _check_names_are_unambiguous(symbols: SymbolTable, settings: ProjectSettings) -> None:
    """Report each name that would stand for two services, or for two volumes.

    Inside a project, a service has its name in the manifest, its name in the cluster and its
    aliases.
    """
    names = [
        *(
            (settings.workload_name(name), name, declaration.location)
            for name, declaration in symbols.declarations.items()
        ),
        *((name, name, declaration.location) for name, declaration in symbols.declarations.items()),
        *((alias.name, alias.owner, alias.location) for alias in symbols.aliases),
    ]
    volumes = [
        (settings.volume_name(use.resource[0]), use.resource[0], use.location)
        for use in symbols.volumes
    ]
    for claims in (names, volumes):
        owners: dict[str, str] = {}
        for name, owner, location in claims:
            if owners.setdefault(name, owner) != owner:
                symbols.report_error(
                    location,
                    f"in project {settings.name}, the name `{name}` already stands for "
                    f"`{owners[name]}`",
                    "use another name",
                )

"""Read the top-level `secret` blocks of a manifest, and the SOPS files that they refer to.

Everything that needs no key is checked here, so that `mill validate` finds it too.
"""

from __future__ import annotations

import posixpath
import re
import shlex
from collections.abc import Iterable
from typing import get_args

import msgspec

from reconciler.language.env_file import read_referenced_file, resolve_referenced_path
from reconciler.language.generated_secret_formats import GeneratedFormat
from reconciler.language.schema import AttributeSchema, BlockSchema, read_block, read_block_label
from reconciler.language.shared_limits_and_parsers import SECRET_NAME_RE
from reconciler.language.sops_file import SopsFile, SopsValue, parse_sops_file
from reconciler.language.sops_formats import SopsFileError
from reconciler.language.source_text_and_errors import DiagnosticError, Problem, quote_for_message
from reconciler.language.symbol_table import FileOffset, ManifestReadCursor
from reconciler.language.syntax_tree import Attribute, Block
from reconciler.language.top_level_blocks import TopLevelBlock
from reconciler.language.value_parsers import make_choice_parser, make_integer_parser

MAX_DECLARED_SECRETS = 1_000
MIN_GENERATED_CHARS = 8
MAX_GENERATED_CHARS = 1_024
WHOLE_FILE_ENTRY = "data"
"""The only entry of a file that SOPS has encrypted as binary."""
_STRUCTURED_NAME_RE = re.compile(r"(?:\A|[./])(yaml|yml|json|env|ini)(?=\.[^/]*\Z|\Z)", re.I)

SECRET_SCHEMA = BlockSchema(
    "a secret",
    {
        "generate": AttributeSchema(
            "generated_chars", make_integer_parser(MIN_GENERATED_CHARS, MAX_GENERATED_CHARS), "32"
        ),
        "format": AttributeSchema(
            "generated_format", make_choice_parser(*get_args(GeneratedFormat)), '"hex"'
        ),
        "from": AttributeSchema("sops_file", resolve_referenced_path, '"secrets.yaml"'),
    },
)


class SecretDeclaration(msgspec.Struct, frozen=True, kw_only=True):
    """A `secret` block and its position. Either `generated_chars` or `sops_file` is set.

    In a format other than the default, `generated_chars` counts bytes. `sops_entry` is the entry
    of the file that holds the value.
    """

    name: str
    file: str
    line: int
    column: int
    generated_chars: int = 0
    generated_format: GeneratedFormat = "alphanumeric"
    sops_file: str = ""
    sops_entry: str = ""

    def to_problem(self, message: str, hint: str) -> Problem:
        """Create a `Problem` at the block's position."""
        return Problem(self.file, self.line, self.column, message, hint)


def describe_file_encrypted_as_whole(path: str) -> tuple[str, str]:
    """Return the message and the hint for a file with entries that SOPS has encrypted as binary."""
    match = _STRUCTURED_NAME_RE.search(path)
    new_path = posixpath.join(
        posixpath.dirname(path), f"secrets.enc.{match[1].lower() if match else 'yaml'}"
    )
    return (
        f"{path} has no entries: SOPS encrypted it as one value, because it chooses the format by "
        "the last extension",
        f"encrypt it under another name: sops decrypt {shlex.quote(path)} | sops encrypt "
        f"--filename-override {shlex.quote(new_path)} > {shlex.quote(new_path)}. "
        "To use the whole file as one secret, give that secret a name "
        "that is not a key in the file",
    )


def read_secret_blocks(
    blocks: Iterable[TopLevelBlock],
) -> tuple[tuple[SecretDeclaration, ...], dict[str, SopsFile]]:
    """Return the valid `secret` blocks in file order, and their SOPS files by path."""
    reader = _SecretBlockReader()
    secret_blocks = (entry for entry in blocks if entry.block.kind == "secret")
    for count, (cursor, block) in enumerate(secret_blocks):
        if count == MAX_DECLARED_SECRETS:
            cursor.report_error(
                DiagnosticError(
                    block.start,
                    f"the manifest exceeds the limit of {MAX_DECLARED_SECRETS} secrets",
                    "split it into several sources",
                )
            )
            break
        with cursor.catch_and_record_errors():
            reader.read(cursor, block)
    return tuple(reader.declarations), reader.sops_files


class _SecretBlockReader:
    """Reads `secret` blocks. Each SOPS file is parsed once, and its errors are reported once."""

    def __init__(self) -> None:
        self.declarations: list[SecretDeclaration] = []
        self.sops_files: dict[str, SopsFile] = {}
        self._locations: dict[str, FileOffset] = {}
        self._values_by_file: dict[str, dict[str, list[SopsValue]]] = {}

    def read(self, cursor: ManifestReadCursor, block: Block) -> None:
        errors_before = len(cursor.symbols.diagnostics)
        contents = read_block(cursor, block, SECRET_SCHEMA)
        name = self._declare_name(cursor, block)
        if len(cursor.symbols.diagnostics) > errors_before:
            return
        origins = contents.values.keys() - {"generated_format"}
        if len(origins) != 1:
            raise DiagnosticError(
                block.start,
                "a secret cannot have both `generate` and `from`"
                if origins
                else "a secret requires `generate` or `from`",
                'write either generate = 32 or from = "secrets.yaml"',
            )
        if {"sops_file", "generated_format"} <= contents.values.keys():
            raise DiagnosticError(
                block.start,
                "`format` applies only to a generated secret",
                "remove it: the format of a SOPS file is detected",
            )
        line, column = cursor.source.line_and_column(block.start)
        position = {"file": cursor.source.file, "line": line, "column": column}
        declaration = msgspec.convert(
            {"name": name, **position, **contents.values}, SecretDeclaration
        )
        if path := declaration.sops_file:
            if path not in self._values_by_file:
                self._load_file(cursor, block, path)
            if path not in self.sops_files:
                return
            entry = self._choose_entry(block, path, name)
            declaration = msgspec.structs.replace(declaration, sops_entry=entry)
            _check_entry(cursor, block, declaration, self._values_by_file[path])
        self.declarations.append(declaration)

    def _choose_entry(self, block: Block, path: str, name: str) -> str:
        """Return the entry that holds a secret: the one with its name, or the whole file."""
        if self.sops_files[path].format != "binary":
            return name
        is_second_use = any(other.sops_file == path for other in self.declarations)
        if is_second_use and _STRUCTURED_NAME_RE.search(path):
            raise DiagnosticError(block.start, *describe_file_encrypted_as_whole(path))
        return WHOLE_FILE_ENTRY

    def _declare_name(self, cursor: ManifestReadCursor, block: Block) -> str:
        label = block.labels[0]
        name = read_block_label(cursor, label)
        if not SECRET_NAME_RE.fullmatch(name):
            raise DiagnosticError(
                label.start,
                f"invalid secret name {quote_for_message(name)}",
                "use up to 128 letters, digits, `.`, `_` and `-`, starting with a letter or digit",
            )
        location = cursor.to_file_offset(block.start)
        if (first_location := self._locations.setdefault(name, location)) != location:
            raise DiagnosticError(
                label.start,
                f"secret `{name}` is already declared at "
                f"{cursor.symbols.format_location(first_location)}",
                "remove one of them",
            )
        return name

    def _load_file(self, cursor: ManifestReadCursor, block: Block, path: str) -> None:
        values = self._values_by_file[path] = {}
        attribute = next(item for item in block.body if isinstance(item, Attribute))
        try:
            self.sops_files[path] = parse_sops_file(*read_referenced_file(cursor, attribute.value))
        except DiagnosticError as error:
            raise DiagnosticError(block.start, error.message, error.hint) from None
        except SopsFileError as error:
            raise DiagnosticError(
                block.start, f"cannot read {path}: {error.what}", error.hint.replace("FILE", path)
            ) from None
        for value in self.sops_files[path].values:
            if value.name:
                values.setdefault(value.name, []).append(value)


def _check_entry(
    cursor: ManifestReadCursor,
    block: Block,
    declaration: SecretDeclaration,
    values_by_name: dict[str, list[SopsValue]],
) -> None:
    """Raise DiagnosticError unless the file has exactly one encrypted value for the secret."""
    name = declaration.sops_entry
    path = declaration.sops_file
    values = values_by_name.get(name, [])
    edit = f"sops edit {shlex.quote(path)}"
    entry = f"entry `{name}` of {path}"
    if not values and any(other.startswith(f"{name}.") for other in values_by_name):
        message = f"{entry} is a mapping, not a single value"
        hint = f'declare each value in it, as in: secret "{name}.KEY"'
    elif not values:
        message = f"{path} has no entry `{name}`"
        hint = cursor.symbols.suggest_similar_name(name, values_by_name) or f"add it with: {edit}"
    elif any(value.is_in_list for value in values):
        message = f"{entry} is a list or is inside one, so it is not a single value"
        hint = f"make it a string with: {edit}"
    elif len(values) > 1:
        message = f"{path} has {len(values)} entries named `{name}`"
        hint = f"keep only one of them: {edit}"
    elif values[0].type == "null":
        message = f"{entry} has no value"
        hint = f'set one, or "" for an empty value: {edit}'
    elif not values[0].iv and values[0].data:  # SOPS never encrypts an empty string
        message = f"{entry} is not encrypted"
        hint = (
            f"replace the value, which is now in git, with: {edit}; check that "
            "`encrypted_regex` and `unencrypted_suffix` do not exclude it"
        )
    else:
        return
    raise DiagnosticError(block.start, message, hint)

"""Parse a file that SOPS encrypted with age. Pure; the leader decrypts it at admission.

No error quotes a value from the file, because a file that is committed by mistake holds plain text.
"""

from __future__ import annotations

import base64
import math
import re
import shlex
from collections.abc import Iterator
from contextlib import suppress
from decimal import Decimal

import msgspec
from msgspec.structs import replace

from reconciler.language.sops_formats import (
    RESTORE_FILE_HINT,
    SopsFileError,
    SopsFormat,
    SopsNode,
    SopsScalar,
    load_sops_tree,
)
from reconciler.util.text import InvalidTextError, decode_text

MAX_SOPS_VALUES = 10_000
"""The leader decrypts every value of a file to check its MAC."""

__all__ = ["SopsFile", "SopsFileError", "SopsValue", "parse_sops_file"]

_MERGE_KEY = "<<"
_OTHER_KEY_TYPES = ("pgp", "kms", "gcp_kms", "azure_kv", "hc_vault", "hckms")
_ENCRYPTED_PREFIX = "ENC[AES256_GCM,"
_ENCRYPTED_VALUE_RE = re.compile(
    r"ENC\[AES256_GCM,data:([^,]*),iv:([^,]+),tag:([^,]+),type:(\w+)\]"
)
_CONFLICT_MARKER_RE = re.compile(r"^(?:<{7}|>{7})(?: |\r?$)", re.MULTILINE)
_INTEGER_RE = re.compile(r"-?[0-9]+")
_FLOAT_RE = re.compile(r"-?[0-9]{1,30}(?:\.[0-9]{1,30})?(?:e[-+][0-9]{1,3})?")
_MAC_TEXT_BY_SPELLING = {
    "true": "True",
    "false": "False",
    ".inf": "+Inf",
    "-.inf": "-Inf",
    ".nan": "NaN",
}
_NULL_SPELLINGS = frozenset({"", "~", "null", "Null", "NULL"})
_GCM_IV_BYTES = 32
_GCM_TAG_BYTES = 16


class SopsValue(msgspec.Struct, frozen=True):
    """One scalar of a SOPS file, below the mapping keys in `path`.

    If it is encrypted, `data` is its ciphertext and tag, and `type` is its SOPS type. Otherwise
    `iv` is empty, `data` is the text that the MAC covers, and `type` is `plain` or `null`. `name`
    is the name by which a `secret` block refers to it, or "" if another key overrides it.
    """

    path: tuple[str, ...]
    type: str
    data: bytes
    iv: bytes = b""
    is_in_list: bool = False
    name: str = ""


class SopsFile(msgspec.Struct, frozen=True):
    """The values of a SOPS file in file order, and the metadata needed to decrypt them.

    `data_keys` maps each age recipient to its encrypted copy of the file's data key.
    """

    values: tuple[SopsValue, ...]
    data_keys: dict[str, str]
    mac: SopsValue
    last_modified: str
    mac_only_encrypted: bool
    format: SopsFormat = "yaml"


def parse_sops_file(path: str, data: bytes) -> SopsFile:
    """Parse the file at `path`. Raises SopsFileError unless SOPS has encrypted it with age."""
    text = _decode_text(path, data)
    tree = load_sops_tree(path, text)
    metadata = tree.metadata
    if not isinstance(metadata, dict):
        raise SopsFileError(
            "it is not encrypted with SOPS: it has no `sops` section",
            hint="add the key that `mill git key SOURCE` prints to the recipients in .sops.yaml, "
            f"beside your own, then run: sops encrypt --in-place {shlex.quote(path)}. "
            "Replace any value that "
            "was committed in plain text",
        )
    data_keys = _read_data_keys(metadata)
    mac = metadata.get("mac")
    last_modified = _text_of(metadata.get("lastmodified"))
    if (
        not isinstance(mac, SopsScalar)
        or not mac.text.startswith(_ENCRYPTED_PREFIX)
        or not last_modified
    ):
        raise SopsFileError(
            "its `sops` section lacks the encrypted `mac` or `lastmodified`", hint=RESTORE_FILE_HINT
        )
    reader = _ValueReader(tree.format, metadata, text)
    values = tuple(
        value
        for document in tree.documents
        for value in reader.iter_values(document, (), ())
        if value.type != "comment"  # a comment in a list is stored as an item
    )
    if len(values) > MAX_SOPS_VALUES:
        raise SopsFileError(
            f"it exceeds the limit of {MAX_SOPS_VALUES} values", hint="split it into several files"
        )
    return SopsFile(
        values,
        data_keys,
        reader.read_encrypted(mac, ("sops", "mac")),
        last_modified,
        _text_of(metadata.get("mac_only_encrypted")) == "true",
        tree.format,
    )


def _decode_text(path: str, data: bytes) -> str:
    try:
        text = decode_text(data)
    except InvalidTextError as error:
        raise SopsFileError(error.what, hint=RESTORE_FILE_HINT) from None
    if marker := _CONFLICT_MARKER_RE.search(text):
        line = text.count("\n", 0, marker.start()) + 1
        raise SopsFileError(
            f"it has an unresolved git merge conflict at line {line}",
            hint="check out one side of the merge, and repeat the other side's change with: "
            f"sops edit {shlex.quote(path)}",
        )
    return text


def _text_of(node: SopsNode | None) -> str:
    return node.text if isinstance(node, SopsScalar) else ""


def _mappings_in(node: SopsNode | None) -> list[dict[str, SopsNode]]:
    return [item for item in node if isinstance(item, dict)] if isinstance(node, list) else []


def _read_data_keys(metadata: dict[str, SopsNode]) -> dict[str, str]:
    groups = _mappings_in(metadata.get("key_groups")) or [metadata]
    if len(groups) > 1:
        raise SopsFileError(
            f"its data key is split among {len(groups)} key groups, but a source has only one key",
            hint="list all recipients in one key group in .sops.yaml, then run: sops updatekeys "
            "FILE",
        )
    data_keys = {
        _text_of(entry.get("recipient")).strip(): _text_of(entry.get("enc"))
        for entry in _mappings_in(groups[0].get("age"))
    }
    if not data_keys:
        other_types = [name for name in _OTHER_KEY_TYPES if _mappings_in(groups[0].get(name))]
        raise SopsFileError(
            f"it is encrypted only with {' and '.join(other_types)} keys, but only age is supported"
            if other_types
            else "it has no age recipient",
            hint="add the key that `mill git key SOURCE` prints to .sops.yaml, then run: sops "
            "updatekeys FILE",
        )
    return data_keys


class _ValueReader:
    """Reads the values of one file, in the order in which its MAC covers them."""

    def __init__(self, format: SopsFormat, metadata: dict[str, SopsNode], text: str) -> None:
        self._format = format
        self._metadata = metadata
        self._text = text

    def iter_values(
        self, node: SopsNode, path: tuple[str, ...], names: tuple[str, ...] | None
    ) -> Iterator[SopsValue]:
        """Yield the values below `path`. `names` omits merge keys, and is None if overridden."""
        if isinstance(node, SopsScalar):
            yield replace(self._read_value(node, path), name=self._join_names(names or ()))
        elif isinstance(node, list):
            for item in node:
                for value in self.iter_values(item, path, names):
                    yield replace(value, is_in_list=True)
        else:
            yield from self._iter_mapping(node, path, names, set())

    def _iter_mapping(
        self,
        mapping: dict[str, SopsNode],
        path: tuple[str, ...],
        names: tuple[str, ...] | None,
        overridden: set[str],
    ) -> Iterator[SopsValue]:
        """Yield a mapping's values. Its own keys override merged ones, as do earlier merges."""
        own_keys = mapping.keys() - overridden
        overridden |= own_keys
        for key, child in mapping.items():
            if key == _MERGE_KEY and self._format == "yaml" and not isinstance(child, SopsScalar):
                for merged in child if isinstance(child, list) else [child]:
                    if isinstance(merged, dict):
                        yield from self._iter_mapping(merged, (*path, key), names, overridden)
                    else:
                        yield from self.iter_values(merged, (*path, key), None)
            else:
                is_visible = names is not None and key in own_keys
                child_names = (*(names or ()), key) if is_visible else None
                yield from self.iter_values(child, (*path, key), child_names)

    def _join_names(self, names: tuple[str, ...]) -> str:
        name = ".".join(names)
        if self._format == "dotenv":  # SOPS keeps everything before the `=` as the key
            return name.strip().removeprefix("export ").lstrip()
        return name.removeprefix("DEFAULT.") if self._format == "ini" else name

    def _read_value(self, scalar: SopsScalar, path: tuple[str, ...]) -> SopsValue:
        if scalar.is_unquoted and scalar.text in _NULL_SPELLINGS:
            return SopsValue(path, "null", b"")
        if scalar.text.startswith(_ENCRYPTED_PREFIX) and not self._is_left_plain(scalar, path):
            return self.read_encrypted(scalar, path)
        try:
            return SopsValue(path, "plain", _mac_input(scalar))
        except ValueError:
            raise self._damage_error(scalar) from None

    def read_encrypted(self, scalar: SopsScalar, path: tuple[str, ...]) -> SopsValue:
        if match := _ENCRYPTED_VALUE_RE.fullmatch(scalar.text):
            with suppress(ValueError):  # reported below, like any other damage
                data, iv, tag = (
                    base64.b64decode(part, validate=True) for part in match.groups()[:3]
                )
                if (len(iv), len(tag)) == (_GCM_IV_BYTES, _GCM_TAG_BYTES):
                    return SopsValue(path, match[4], data + tag, iv)
        raise self._damage_error(scalar)

    def _is_left_plain(self, scalar: SopsScalar, path: tuple[str, ...]) -> bool:
        """Return True if the file's settings exclude a value that only looks encrypted."""
        for prefix, is_plain_if_matched in (("unencrypted", True), ("encrypted", False)):
            if suffix := _text_of(self._metadata.get(f"{prefix}_suffix")):
                return any(key.endswith(suffix) for key in path) == is_plain_if_matched
            # Go reads some patterns differently, so they never overrule a well-formed value.
            pattern = _text_of(self._metadata.get(f"{prefix}_regex"))
            if pattern and not _ENCRYPTED_VALUE_RE.fullmatch(scalar.text):
                with suppress(re.error):
                    return any(re.search(pattern, key) for key in path) == is_plain_if_matched
        return False

    def _damage_error(self, scalar: SopsScalar) -> SopsFileError:
        line = scalar.line or self._text.count("\n", 0, max(self._text.find(scalar.text), 0)) + 1
        return SopsFileError(f"the value at line {line} is damaged", hint=RESTORE_FILE_HINT)


def _mac_input(scalar: SopsScalar) -> bytes:
    """Return an unencrypted value as SOPS passes it to the MAC: floats have no exponent."""
    text = scalar.text
    if scalar.is_binary:
        return base64.b64decode(text)
    is_float = scalar.is_unquoted and not _INTEGER_RE.fullmatch(text) and _FLOAT_RE.fullmatch(text)
    if is_float and math.isfinite(float(text)):  # SOPS reads `1.5e+400` as a string
        return format(Decimal(text).normalize(), "f").encode()
    return (_MAC_TEXT_BY_SPELLING.get(text, text) if scalar.is_unquoted else text).encode()

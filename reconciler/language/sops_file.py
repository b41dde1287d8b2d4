"""Parse a YAML file that SOPS encrypted with age. Pure; the leader decrypts it at admission.

No error quotes a value from the file, because a file that is committed by mistake holds plain text.
"""

from __future__ import annotations

import base64
import binascii
import re
from collections.abc import Iterator
from decimal import Decimal
from typing import Any

import msgspec

from reconciler.errors import Unprocessable
from reconciler.language.source_text_and_errors import transcode_to_utf8

MAX_SOPS_VALUES = 10_000
"""The leader decrypts every value of a file to check its MAC."""
MAX_SOPS_DEPTH = 40

_OTHER_FORMATS = {".json": "JSON", ".env": "dotenv", ".ini": "INI"}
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
_GCM_IV_BYTES, _GCM_TAG_BYTES = 32, 16
RESTORE_FILE_HINT = "restore the file from git, and change it only with: sops edit FILE"


class SopsFileError(Unprocessable):
    """A SOPS file cannot be read or decrypted."""

    problem_type = "invalid-sops-file"


class SopsValue(msgspec.Struct, frozen=True):
    """One scalar of a SOPS file, below the mapping keys in `path`.

    If it is encrypted, `data` is its ciphertext and tag, and `type` is its SOPS type. Otherwise
    `iv` is empty, `data` is the text that the MAC covers, and `type` is `plain` or `null`.
    """

    path: tuple[str, ...]
    type: str
    data: bytes
    iv: bytes = b""
    is_in_list: bool = False

    @property
    def name(self) -> str:
        """The name by which a `secret` block refers to the value."""
        return ".".join(self.path)


class SopsFile(msgspec.Struct, frozen=True):
    """The values of a SOPS file in file order, and the metadata needed to decrypt them.

    `data_keys` maps each age recipient to its encrypted copy of the file's data key.
    """

    values: tuple[SopsValue, ...]
    data_keys: dict[str, str]
    mac: SopsValue
    last_modified: str
    mac_only_encrypted: bool


class _Scalar(msgspec.Struct, frozen=True):
    text: str
    line: int
    is_unquoted: bool = False
    is_binary: bool = False


_Node = _Scalar | list["_Node"] | dict[str, "_Node"]


def parse_sops_file(path: str, data: bytes) -> SopsFile:
    """Parse the file at `path`. Raises SopsFileError unless it is SOPS YAML with age recipients."""
    documents = _load_documents(_decode_text(path, data))
    metadata = documents[0].get("sops") if documents else None
    if not isinstance(metadata, dict):
        raise SopsFileError(
            "it is not encrypted with SOPS: it has no `sops` section",
            hint=f"encrypt it with: sops encrypt --in-place --age KEY {path}; `mill git key "
            "SOURCE` prints the key. Replace any value that was committed in plain text",
        )
    data_keys = _read_data_keys(metadata)
    mac, last_modified = metadata.get("mac"), _text_of(metadata.get("lastmodified"))
    if (
        not isinstance(mac, _Scalar)
        or not mac.text.startswith(_ENCRYPTED_PREFIX)
        or not last_modified
    ):
        raise SopsFileError(
            "its `sops` section lacks the encrypted `mac` or `lastmodified`", hint=RESTORE_FILE_HINT
        )
    values = tuple(
        value
        for document in documents
        for key, node in document.items()
        if key != "sops"
        for value in _iter_values(node, (key,), is_in_list=False)
        if value.type != "comment"  # a comment in a list is stored as an item
    )
    if len(values) > MAX_SOPS_VALUES:
        raise SopsFileError(
            f"it exceeds the limit of {MAX_SOPS_VALUES} values", hint="split it into several files"
        )
    return SopsFile(
        values,
        data_keys,
        _read_value(mac, ("sops", "mac"), is_in_list=False),
        last_modified,
        _text_of(metadata.get("mac_only_encrypted")) == "true",
    )


def _decode_text(path: str, data: bytes) -> str:
    try:
        text = transcode_to_utf8(data).decode()
    except UnicodeDecodeError:
        raise SopsFileError("it is not UTF-8 text", hint=RESTORE_FILE_HINT) from None
    if marker := _CONFLICT_MARKER_RE.search(text):
        line = text.count("\n", 0, marker.start()) + 1
        raise SopsFileError(
            f"it has an unresolved git merge conflict at line {line}",
            hint="check out one side of the merge, and repeat the other side's change with: "
            f"sops edit {path}",
        )
    other_format = next(
        (name for suffix, name in _OTHER_FORMATS.items() if path.lower().endswith(suffix)),
        "JSON" if text.lstrip().startswith("{") else "dotenv" if "\nsops_mac=" in text else "",
    )
    if other_format:
        raise SopsFileError(
            f"it is in {other_format} format, but only YAML is supported",
            hint=f"convert it with: sops decrypt --output-type yaml {path} | sops encrypt "
            "--filename-override secrets.yaml > secrets.yaml",
        )
    return text


def _load_documents(text: str) -> list[dict[str, _Node]]:
    import yaml  # only the parser process and the CLI get here

    events = iter(yaml.parse(text, Loader=getattr(yaml, "CSafeLoader", yaml.SafeLoader)))
    try:
        roots = [
            _build_node(next(events), events, 0)
            for event in events
            if isinstance(event, yaml.DocumentStartEvent)
        ]
    except yaml.YAMLError as error:
        mark = getattr(error, "problem_mark", None)
        location = f" at line {mark.line + 1}" if mark else ""
        raise SopsFileError(f"it is not valid YAML{location}", hint=RESTORE_FILE_HINT) from None
    return [root for root in roots if isinstance(root, dict)]


def _build_node(event: Any, events: Iterator[Any], depth: int) -> _Node:
    """Build the node that starts with `event`. Scalars keep their text, which the MAC covers."""
    kind, line = type(event).__name__, event.start_mark.line + 1
    if kind == "ScalarEvent":
        is_binary = event.tag == "tag:yaml.org,2002:binary"
        return _Scalar(event.value, line, not event.style and not event.tag, is_binary)
    if kind == "AliasEvent":
        raise SopsFileError(
            f"it has a YAML alias at line {line}, which SOPS never writes", hint=RESTORE_FILE_HINT
        )
    if depth > MAX_SOPS_DEPTH:
        raise SopsFileError(
            f"it is nested more than {MAX_SOPS_DEPTH} levels deep", hint="use fewer levels"
        )
    children = []
    while not type(child := next(events)).__name__.endswith("EndEvent"):
        children.append(_build_node(child, events, depth + 1))
    if kind == "SequenceStartEvent":
        return children
    mapping: dict[str, _Node] = {}
    for key, value in zip(children[::2], children[1::2], strict=True):
        if not isinstance(key, _Scalar):
            raise SopsFileError(
                f"the mapping at line {line} has a key that is not text", hint=RESTORE_FILE_HINT
            )
        if key.text in mapping:
            raise SopsFileError(f"it repeats a key at line {key.line}", hint=RESTORE_FILE_HINT)
        mapping[key.text] = value
    return mapping


def _text_of(node: _Node | None) -> str:
    return node.text if isinstance(node, _Scalar) else ""


def _mappings_in(node: _Node | None) -> list[dict[str, _Node]]:
    return [item for item in node if isinstance(item, dict)] if isinstance(node, list) else []


def _read_data_keys(metadata: dict[str, _Node]) -> dict[str, str]:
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


def _iter_values(node: _Node, path: tuple[str, ...], *, is_in_list: bool) -> Iterator[SopsValue]:
    if isinstance(node, _Scalar):
        yield _read_value(node, path, is_in_list=is_in_list)
    elif isinstance(node, list):
        for item in node:
            yield from _iter_values(item, path, is_in_list=True)
    else:
        for key, child in node.items():
            yield from _iter_values(child, (*path, key), is_in_list=is_in_list)


def _read_value(scalar: _Scalar, path: tuple[str, ...], *, is_in_list: bool) -> SopsValue:
    if scalar.is_unquoted and scalar.text in _NULL_SPELLINGS:
        return SopsValue(path, "null", b"", is_in_list=is_in_list)
    try:
        if not scalar.text.startswith(_ENCRYPTED_PREFIX):
            return SopsValue(path, "plain", _mac_input(scalar), is_in_list=is_in_list)
        if match := _ENCRYPTED_VALUE_RE.fullmatch(scalar.text):
            data, iv, tag = (base64.b64decode(part, validate=True) for part in match.groups()[:3])
            if (len(iv), len(tag)) == (_GCM_IV_BYTES, _GCM_TAG_BYTES):
                return SopsValue(path, match[4], data + tag, iv, is_in_list)
    except (binascii.Error, ValueError):
        pass  # reported below, like any other damage
    raise SopsFileError(f"the value at line {scalar.line} is damaged", hint=RESTORE_FILE_HINT)


def _mac_input(scalar: _Scalar) -> bytes:
    """Return an unencrypted value as SOPS passes it to the MAC: floats have no exponent."""
    text = scalar.text
    if scalar.is_binary:
        return base64.b64decode(text)
    if scalar.is_unquoted and not _INTEGER_RE.fullmatch(text) and _FLOAT_RE.fullmatch(text):
        return format(Decimal(text).normalize(), "f").encode()
    return (_MAC_TEXT_BY_SPELLING.get(text, text) if scalar.is_unquoted else text).encode()

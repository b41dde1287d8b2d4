"""The tables of the cluster file's blocks and attributes.

An attribute is its command's option, with `_` for `-` and the same default. The reader, the export
and the manual use these tables, and a test compares them with the commands.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Literal, NamedTuple

from reconciler.fsm.cluster_file import ClusterSettings, SettingValue
from reconciler.fsm.source_settings import SOURCE_SETTINGS
from reconciler.fsm.state_records import Source

ValueKind = Literal[
    "string",
    "url",
    "location",
    "secret",
    "duration",
    "timezone",
    "choice",
    "bool",
    "number",
    "list",
    "emails",
    "schedules",
]


class Setting(NamedTuple):
    """The type and default of an attribute.

    For a limit, `unlimited` says what is allowed without it. Such a list must not be empty.
    """

    kind: ValueKind = "string"
    default: SettingValue = ""
    is_required: bool = False
    choices: tuple[str, ...] = ()
    unlimited: str = ""


class BlockKind(NamedTuple):
    """A block of the cluster file, and the command whose options are its attributes."""

    command: str
    attributes: Mapping[str, Setting]
    is_named: bool = False
    children: tuple[str, ...] = ()


_LIST = Setting("list", ())
_FLAG = Setting("bool", False)
_SECRET = Setting("secret")
_URL = Setting("url")

SOURCE_FIELD_BY_ATTRIBUTE = {
    (row.option or field).replace("-", "_"): field
    for field, row in SOURCE_SETTINGS.items()
    if field != "variables"
}
"""The field of `Source` that each attribute of `source` sets. Variables have their own block."""
_SOURCE_SETTINGS_WITH_OWN_SYNTAX = {
    "url": _URL,
    "poll": Setting("duration", "10s"),
    "secret_ref": _SECRET,
    "forge_url": _URL,
    "forge_token": _SECRET,
    "auth": _SECRET,
    "services": Setting("list", (), unlimited="all services"),
    "hosts": Setting("list", (), unlimited="all hosts"),
}


def _derive_source_setting(field: str) -> Setting:
    default = getattr(Source(name="", url=""), field)
    kind: ValueKind = (
        "bool" if isinstance(default, bool) else "list" if isinstance(default, tuple) else "string"
    )
    return Setting(kind, default)


BLOCK_KINDS = {
    "cluster": BlockKind("volume store", {"store": Setting("location")}),
    "certificates": BlockKind(
        "certificates set",
        {
            "authority": Setting("url", is_required=True),
            "email": Setting("emails", (), is_required=True),
            "agree_tos": _FLAG,
            "public_ip": _LIST,
            "dns_task": Setting(),
            "ca_file": Setting(),
            "profile": Setting(),
        },
    ),
    "ui": BlockKind(
        "ui set",
        {
            "host": Setting(),
            "issuer": _URL,
            "client_id": Setting(),
            "secret": _SECRET,
            "claim": Setting(default="groups"),
            "admin": _LIST,
            "deploy": _LIST,
            "read": _LIST,
            "scope": _LIST,
        },
    ),
    "access": BlockKind(
        "access set",
        {
            "group": Setting("list", (), is_required=True),
            "project": Setting("list", (), unlimited="all projects"),
            "environment": Setting("list", (), unlimited="all environments"),
            "no_exec": Setting("bool", False, unlimited="shell access"),
            "approve": _FLAG,
        },
        is_named=True,
    ),
    "node": BlockKind("label", {"labels": _LIST}, is_named=True),
    "folder": BlockKind(
        "folder set",
        {
            "path": Setting(is_required=True),
            "mount": Setting(),
            "nodes": Setting("list", (), is_required=True),
            "for": Setting("list", (), is_required=True),
        },
        is_named=True,
    ),
    "registry": BlockKind(
        "registry set", {"mirrors": Setting("list", (), is_required=True)}, is_named=True
    ),
    "source": BlockKind(
        "git add",
        {
            **{
                attribute: _SOURCE_SETTINGS_WITH_OWN_SYNTAX.get(attribute)
                or _derive_source_setting(field)
                for attribute, field in SOURCE_FIELD_BY_ATTRIBUTE.items()
            },
            "object_format": Setting("choice", "sha1", choices=("sha1", "sha256")),
        },
        is_named=True,
        children=("variables", "gate", "previews"),
    ),
    "variables": BlockKind("git add", {}),
    "gate": BlockKind(
        "git gate",
        {
            "checks": _LIST,
            "after": Setting(),
            "after_requests": Setting("number", 0),
            "window": Setting("schedules", ()),
            "timezone": Setting("timezone"),
            "approval": _FLAG,
            "approvers": Setting("list", (), unlimited="all users with the right to approve"),
            "protected": _FLAG,
        },
    ),
    "previews": BlockKind(
        "git previews",
        {
            "host": Setting(is_required=True),
            "branches": Setting("list", ("*",)),
            "max": Setting("number", 5),
            "lifetime": Setting("duration", "7d"),
            "secrets": _LIST,
            "volumes": Setting("choice", "empty", choices=("backup", "empty")),
            "max_capacity": Setting("number", 25),
            "tls_secret": _SECRET,
            "auth": _SECRET,
            "auth_except": _LIST,
        },
    ),
}
"""All blocks, in the order of an export. `variables` has attributes of any name."""
TOP_LEVEL_KINDS = tuple(kind for kind in BLOCK_KINDS if kind not in BLOCK_KINDS["source"].children)


class BlockPath(NamedTuple):
    """The place of a block in the file. A block inside `source` has that source's name."""

    kind: str
    name: str = ""

    @property
    def key(self) -> str:
        """The block's key in `ClusterSettings`: `ui`, `source prod` or `source prod gate`."""
        if self.kind not in TOP_LEVEL_KINDS:
            return f"source {self.name} {self.kind}"
        return f"{self.kind} {self.name}".rstrip()

    @classmethod
    def from_key(cls, key: str) -> BlockPath:
        kind, name, child = (*key.split(" "), "", "")[:3]
        return cls(child or kind, name)

    def name_setting(self, attribute: str = "") -> str:
        """Return the name of a setting in a plan or an alarm: `source.prod.gate.after`."""
        return self.key.replace(" ", ".") + (f".{attribute}" if attribute else "")


def sort_blocks(*settings: ClusterSettings) -> list[BlockPath]:
    """Return the blocks of all arguments in the order of an export."""
    kinds = list(BLOCK_KINDS)
    paths = {BlockPath.from_key(key) for blocks in settings for key in blocks}
    return sorted(
        paths,
        key=lambda path: (
            kinds.index(path.key.partition(" ")[0]),
            path.name,
            kinds.index(path.kind),
        ),
    )


def omit_defaults(kind: str, values: Mapping[str, SettingValue]) -> dict[str, SettingValue]:
    """Return a block's values that differ from their defaults, in the order of its table."""
    if kind == "variables":
        return dict(sorted(values.items()))
    return {
        attribute: values[attribute]
        for attribute, setting in BLOCK_KINDS[kind].attributes.items()
        if values.get(attribute, setting.default) != setting.default
    }


def add_defaults(kind: str, values: Mapping[str, SettingValue]) -> dict[str, SettingValue]:
    """Return a value for every attribute of a block."""
    return {name: row.default for name, row in BLOCK_KINDS[kind].attributes.items()} | dict(values)


def iter_named_secrets(kind: str, values: Mapping[str, SettingValue]) -> Iterator[tuple[str, str]]:
    """Yield each attribute of a block that names a secret, with that name."""
    for attribute, setting in BLOCK_KINDS[kind].attributes.items():
        if setting.kind == "secret" and values.get(attribute):
            yield attribute, str(values[attribute])

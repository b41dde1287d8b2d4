"""Describe the structs that are stored or sent between nodes, for comparison across releases.

Run as a script, it prints those of the mill on its path. `record.py` stores that for each release.
"""

from __future__ import annotations

import json
import re
import types
import typing
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec

from reconciler.executor import requests
from reconciler.executor.leader import cluster_backup
from reconciler.executor.rpc import exec_session_frames, messages
from reconciler.fsm import backup_contents, codec
from reconciler.fsm.state import State
from reconciler.language.spec import Manifest
from reconciler.node.config import NodeConfig
from reconciler.raft import messages as wire

ROOTS = (
    codec.LogEntry,
    State,
    backup_contents.BackupContents,
    cluster_backup.ClusterBackupHeader,
    cluster_backup._BackupPayload,
    Manifest,
    messages.AgentRequest,
    messages.AgentReport,
    messages.LogRequest,
    messages.ExecSessionRequest,
    exec_session_frames.ControlFrame,
    requests.JoinRequest,
    requests.JoinResponse,
    wire.RaftMessage,
    NodeConfig,
)
"""The structs, and unions of structs, from which all others are reachable."""
RECORDED_NAMES: dict[str, str] = json.loads(
    Path(__file__).with_name("recorded_names.json").read_text()
)
"""Maps the current name of a moved or renamed class to its name in the releases' recordings."""

Shape = dict[str, Any]
"""A struct's `tag` and, for each field by its serialized name, the type, default and Literal
values.
"""


def describe_shapes() -> dict[str, Shape]:
    """Return the shape of every struct reachable from `ROOTS`, by recorded name."""
    by_name = {recorded_name(kind): describe_struct(kind) for kind in reachable_structs()}
    return dict(sorted(by_name.items()))


def recorded_name(kind: type[msgspec.Struct]) -> str:
    """Return the name under which a struct is recorded: its package and class, as in `fsm.Node`."""
    current = f"{kind.__module__.split('.')[1]}.{kind.__name__}"
    return RECORDED_NAMES.get(current, current)


def _class_name(kind: object) -> str:
    if isinstance(kind, type) and issubclass(kind, msgspec.Struct):
        return recorded_name(kind).partition(".")[2]
    return getattr(kind, "__name__", str(kind))


def reachable_structs() -> Iterator[type[msgspec.Struct]]:
    """Yield every struct reachable from `ROOTS`."""
    pending: list[object] = list(ROOTS)
    seen: set[object] = set()
    while pending:
        annotation = pending.pop()
        if annotation in seen:
            continue
        seen.add(annotation)
        pending += (
            typing.get_args(annotation)
            if typing.get_origin(annotation) is not typing.Literal
            else ()
        )
        if isinstance(annotation, type) and issubclass(annotation, msgspec.Struct):
            pending += typing.get_type_hints(annotation).values()
            yield annotation


def describe_struct(kind: type[msgspec.Struct]) -> Shape:
    """Return the serialized shape of a struct."""
    hints = typing.get_type_hints(kind)
    fields = {}
    for field in msgspec.structs.fields(kind):
        default = field.default
        if default is msgspec.NODEFAULT and field.default_factory is not msgspec.NODEFAULT:
            default = field.default_factory()
        description: dict[str, object] = {"type": format_type(hints[field.name])}
        if allowed := sorted(literal_values(hints[field.name])):
            description["values"] = allowed
        if default is not msgspec.NODEFAULT:
            description["default"] = re.sub(
                r"^\w+(?=\()", _class_name(type(default)), repr(default)
            )
        fields[field.encode_name] = description
    config = kind.__struct_config__
    return {"tag": config.tag, "array": config.array_like, "fields": fields}


def format_type(kind: object) -> str:
    """Format a type as text. A Literal becomes its base type; its values are
    recorded separately.
    """
    arguments = typing.get_args(kind)
    if typing.get_origin(kind) is typing.Literal:
        return type(arguments[0]).__name__
    if isinstance(kind, types.UnionType) or typing.get_origin(kind) is typing.Union:
        names = sorted({_format_union_member(member) for member in arguments})
        return " | ".join(names)
    if arguments:
        return f"{typing.get_origin(kind).__name__}[{', '.join(map(format_type, arguments))}]"
    return "..." if kind is ... else _class_name(kind)


def _format_union_member(kind: object) -> str:
    """Format a union member. All tagged structs count as one member, so that more can be added."""
    tagged = (
        isinstance(kind, type)
        and issubclass(kind, msgspec.Struct)
        and kind.__struct_config__.tag is not None
    )
    return "tagged" if tagged else format_type(kind)


def literal_values(kind: object) -> set[str]:
    """Return the values of all Literals in a type."""
    if typing.get_origin(kind) is typing.Literal:
        return set(map(str, typing.get_args(kind)))
    return set().union(*map(literal_values, typing.get_args(kind)))


if __name__ == "__main__":
    print(
        "{"
        + ",\n".join(
            f"{json.dumps(key)}: {json.dumps(shape, sort_keys=True)}"
            for key, shape in describe_shapes().items()
        )
        + "}"
    )

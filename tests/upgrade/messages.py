"""Describe every name that leaves the process, independently of Python class and module names.

`shapes.py` covers the replicated state. This module covers the rest: RPCs between nodes, messages
to companion processes, files in the data directory, tokens, cookies, API problem types and log
event names. Run as a script, it prints the description that `record.py` stores for a release.
"""

from __future__ import annotations

import importlib
import json
import re
import types
import typing
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec

import reconciler
from reconciler.api import token_formats
from reconciler.api.server import browser_session
from reconciler.edge.dns import control_messages
from reconciler.errors import MillError
from reconciler.executor.agent import logwriter, metrics
from reconciler.executor.containerd import anonymous_volumes
from reconciler.executor.rpc import messages as orders
from reconciler.executor.rpc import peer_client
from reconciler.fsm import deploy_receipts
from reconciler.node import failed_start_tracking, membership_tracking
from reconciler.raft import settings_and_members as settings

Schema = dict[str, Any]
PACKAGE = Path(reconciler.__file__).parent
FORMATS: dict[str, object] = {
    "dns process: request": control_messages.PublishZone
    | control_messages.StopDnsServer
    | control_messages.DrainDnsServer,
    "dns process: response": control_messages.DnsControlHandshake
    | control_messages.ZonePublishedAck,
    "dns process: configuration": control_messages.DnsServerConfig,
    "dns process: start failure": control_messages.BindFailure,
    "log process: request": logwriter.LogWriterRequest,
    "log process: response": logwriter.LogWriterResponse,
    "log process: configuration": logwriter.LogWriterConfig,
    "file: anonymous volume": anonymous_volumes.OrphanedVolumeMetadata,
    "file: start attempts": failed_start_tracking.FailedAgentStartRecord,
    "file: members": membership_tracking.SavedNodeAddress,
    "file: metrics": metrics._SavedSeries,
    "file: receipt": deploy_receipts.DeployReceipt,
    "file: receipt seal": deploy_receipts.ReceiptsSignature,
    "raft: membership": settings.Membership,
    "token: join": token_formats.JoinToken,
    "token: login": token_formats.LoginCode,
    "cookie: session": browser_session.BrowserSession,
    "cookie: pending sign-in": browser_session.PendingSignIn,
}


def source_files() -> list[Path]:
    return [file for file in sorted(PACKAGE.rglob("*.py")) if "generated" not in file.parts]


def import_all() -> Iterator[types.ModuleType]:
    """Import every module of the package, except entry points, which run when imported."""
    for file in source_files():
        if file.stem not in ("__main__", "__init__"):
            parts = file.relative_to(PACKAGE.parent).with_suffix("").parts
            yield importlib.import_module(".".join(parts))


def error_classes() -> set[type[MillError]]:
    return {
        value
        for module in import_all()
        for value in vars(module).values()
        if isinstance(value, type) and issubclass(value, MillError)
    }


def describe_type(annotation: object) -> Schema:
    """Return the serialized structure of a type. Every collection is a dict, so that a later
    version can be checked to be a superset."""
    origin, arguments = typing.get_origin(annotation), typing.get_args(annotation)
    if origin is typing.Annotated:
        return describe_type(arguments[0])
    if origin is typing.Literal:
        return {"literal": dict.fromkeys(map(str, arguments), True)}
    if origin in (types.UnionType, typing.Union):
        return {key: value for member in arguments for key, value in describe_type(member).items()}
    if origin is not None:
        items = (argument for argument in arguments if argument is not ...)
        return {origin.__name__: {str(i): describe_type(item) for i, item in enumerate(items)}}
    assert isinstance(annotation, type), annotation
    if not issubclass(annotation, msgspec.Struct):
        return {"tuple" if issubclass(annotation, tuple) else annotation.__name__: True}
    config, fields = annotation.__struct_config__, msgspec.structs.fields(annotation)
    hints = typing.get_type_hints(annotation)
    return {
        f"struct {config.tag_field}={config.tag}" if config.tag is not None else "struct": {
            "order": [field.encode_name for field in fields] if config.array_like else None,
            "required": sorted(field.encode_name for field in fields if field.required),
            "fields": {field.encode_name: describe_type(hints[field.name]) for field in fields},
        }
    }


def describe_rpcs() -> Schema:
    methods = {
        value
        for module in import_all()
        for value in vars(module).values()
        if isinstance(value, peer_client.RpcMethod)
    }
    return {
        f"{orders.AGENT_SERVICE}/{method.name}": {
            "request": describe_type(method.request_type),
            "response": describe_type(method.response_type),
            "streaming": method.streaming,
        }
        for method in methods
    }


def describe_problem_types() -> Schema:
    return {f"{error.problem_type} {error.status}": True for error in error_classes()}


def describe_log_events() -> Schema:
    call = re.compile(r'\blog\.(?:debug|info|warning|error|exception)\(\s*"([a-z_0-9]+)"')
    return {event: True for file in source_files() for event in call.findall(file.read_text())}


def describe() -> Schema:
    return {
        "rpcs": describe_rpcs(),
        "formats": {name: describe_type(annotation) for name, annotation in FORMATS.items()},
        "cookies": {data.decode(): True for data in browser_session.ASSOCIATED_DATA.values()},
        "problem types": describe_problem_types(),
        "log events": describe_log_events(),
    }


if __name__ == "__main__":
    print(
        "{"
        + ",\n".join(
            f"{json.dumps(section)}: {{\n"
            + ",\n".join(
                f"{json.dumps(name)}: {json.dumps(schema, sort_keys=True)}"
                for name, schema in sorted(entries.items())
            )
            + "}"
            for section, entries in describe().items()
        )
        + "}"
    )

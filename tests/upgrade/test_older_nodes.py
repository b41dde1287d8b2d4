"""During an upgrade, nodes of an earlier release can decode the data that this version writes.

Their classes are rebuilt from the shapes that the release recorded. Specs reject unknown fields;
all other structs ignore them.
"""

from __future__ import annotations

import functools
import json
import operator
import types
import typing
from pathlib import Path
from typing import Any

import msgspec
import pytest

from reconciler.executor.rpc import messages
from reconciler.fsm import codec
from reconciler.fsm.state import State
from reconciler.language.spec import ServiceSpec, encode_canonical_spec
from reconciler.versioned_structs import (
    OLDEST_PEER_FORMAT,
    VersionedStruct,
    added_in_format,
    min_data_format_version_for,
)
from tests.fsm.golden_entries import GOLDEN_DIR, GOLDEN_ENTRY_FILES, RENAMED_COMMANDS
from tests.fsm.machine import make_cluster, make_service
from tests.upgrade import shapes
from tests.upgrade.helpers import RELEASES

pytestmark = pytest.mark.stored_data
RECORDINGS_DIR = Path(__file__).parent
PEER_RELEASES = [name for name, number in RELEASES.items() if number >= OLDEST_PEER_FORMAT]


class ReleaseDecoder:
    """Decodes data with the types of an earlier release."""

    def __init__(self, version: str) -> None:
        self._shapes = json.loads((RECORDINGS_DIR / version / "shapes.json").read_text())
        self._struct_cache: dict[type, type] = {}

    def decode(self, data: bytes, kind: Any) -> Any:
        """Decode `data` as the release's nodes would. Raises msgspec.ValidationError if they would
        reject it.
        """
        return msgspec.msgpack.decode(data, type=self._released_type(kind))

    def _released_type(self, kind: Any) -> Any:
        if isinstance(kind, type) and issubclass(kind, msgspec.Struct):
            return self._struct_cache.get(kind) or self._released_struct(kind)
        arguments = typing.get_args(kind)
        if not arguments or typing.get_origin(kind) is typing.Literal:
            return kind
        if isinstance(kind, types.UnionType):
            released_members = [
                member
                for member in arguments
                if not (isinstance(member, type) and issubclass(member, msgspec.Struct))
                or shapes.recorded_name(member) in self._shapes
            ]
            return functools.reduce(operator.or_, map(self._released_type, released_members))
        return typing.get_origin(kind)[tuple(map(self._released_type, arguments))]

    def _released_struct(self, kind: type[msgspec.Struct]) -> type:
        config, released_fields = (
            kind.__struct_config__,
            self._shapes[shapes.recorded_name(kind)]["fields"],
        )
        hints = typing.get_type_hints(kind)
        fields: list[tuple[str, Any] | tuple[str, Any, Any]] = []
        for field in msgspec.structs.fields(kind):
            if field.encode_name in released_fields:
                field_type = self._released_type(hints[field.name])
                fields.append(
                    (field.name, field_type)
                    if field.required
                    else (
                        field.name,
                        field_type,
                        msgspec.field(default=field.default)
                        if field.default_factory is msgspec.NODEFAULT
                        else msgspec.field(default_factory=field.default_factory),
                    )
                )
        struct = msgspec.defstruct(
            kind.__name__,
            fields,
            tag=config.tag,
            tag_field=config.tag_field,
            kw_only=True,
            forbid_unknown_fields=config.forbid_unknown_fields,
            array_like=config.array_like,
            rename={field.name: field.encode_name for field in msgspec.structs.fields(kind)},
        )
        self._struct_cache[kind] = struct
        return struct


@pytest.fixture(params=PEER_RELEASES)
def release_decoder(request: pytest.FixtureRequest) -> ReleaseDecoder:
    return ReleaseDecoder(request.param)


def test_older_node_decodes_every_command_of_the_oldest_format(
    release_decoder: ReleaseDecoder,
) -> None:
    for file in GOLDEN_ENTRY_FILES:
        for line in (GOLDEN_DIR / file).read_text().splitlines():
            name, data = line.split()
            entry = codec.decode_log_entry(bytes.fromhex(data))
            if min_data_format_version_for(entry.command).format <= OLDEST_PEER_FORMAT:
                decoded = release_decoder.decode(codec.encode_log_entry(entry)[1:], codec.LogEntry)
                assert type(decoded.command).__name__ == RENAMED_COMMANDS.get(name, name)


def test_older_node_decodes_snapshot(release_decoder: ReleaseDecoder) -> None:
    machine = make_cluster()
    machine.deploy(make_service("web", replicas=2), make_service("api"))
    decoded = release_decoder.decode(codec.encode_state_snapshot(machine.state)[1:], State)
    assert sorted(decoded.services) == ["api", "web"]
    assert decoded.specs.keys() == machine.state.specs.keys()


def test_older_node_decodes_specs_and_requests_without_new_features(
    release_decoder: ReleaseDecoder,
) -> None:
    assert (
        release_decoder.decode(encode_canonical_spec(make_service("web")), ServiceSpec).name
        == "web"
    )
    start = messages.StartRequest(
        term=1,
        alloc="a",
        service="web",
        image="i",
        digest="d",
        address="10.0.0.1",
        probe=messages.ProbeConfig(kind="tcp"),
    )
    for request in (
        start,
        messages.StopRequest(term=1, alloc="a"),
        messages.SessionHello(1, "node-1"),
        messages.PullRequest(term=1, image="i", digest="d"),
    ):
        assert (
            type(release_decoder.decode(messages.encode(request), messages.AgentRequest)).__name__
            == type(request).__name__
        )


def test_older_node_decodes_agent_reports(release_decoder: ReleaseDecoder) -> None:
    for report in (
        messages.NodeInventory(node="n", format=2, version="0.2.0"),
        messages.Heartbeat(at_ms=1),
        messages.AllocReport(alloc="a", phase="running"),
    ):
        assert (
            type(release_decoder.decode(messages.encode(report), messages.AgentReport)).__name__
            == type(report).__name__
        )


def test_older_node_rejects_spec_that_uses_a_new_field(release_decoder: ReleaseDecoder) -> None:
    """This is why such a spec is not written while an older node is in the cluster."""

    class ServiceSpecOfTomorrow(ServiceSpec, frozen=True, forbid_unknown_fields=True, kw_only=True):
        mood: str = added_in_format(99, "")

    spec = msgspec.convert(msgspec.to_builtins(make_service("web")), ServiceSpecOfTomorrow)
    assert isinstance(spec, VersionedStruct)
    assert release_decoder.decode(msgspec.msgpack.encode(spec), ServiceSpec).name == "web"
    extended = msgspec.structs.replace(spec, mood="good")
    assert min_data_format_version_for(extended).format == 99
    with pytest.raises(msgspec.ValidationError, match="mood"):
        release_decoder.decode(msgspec.msgpack.encode(extended), ServiceSpec)

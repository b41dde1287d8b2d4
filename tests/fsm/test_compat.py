"""Stored types can gain fields: new versions read old data, and old versions read new data that
leaves those fields unset.
"""

from __future__ import annotations

import hashlib

import msgspec
import pytest

from reconciler.fsm import commands as c
from reconciler.fsm.codec import decode_state_snapshot, encode_state_snapshot
from reconciler.language.spec import HealthCheckSpec, ServiceSpec, encode_canonical_spec
from reconciler.plan.diff import DesiredService, diff_services
from reconciler.versioned_structs import VersionedStruct, added_in_format
from tests.fsm.machine import make_cluster, make_service


class OldRecord(VersionedStruct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    name: str
    kind: str = "plain"
    parts: tuple[str, ...] = ()
    notes: dict[str, int] = {}  # noqa: RUF012  # msgspec copies the default


class NewRecord(VersionedStruct, frozen=True, forbid_unknown_fields=True, kw_only=True):
    name: str
    signal: str = added_in_format(2, "SIGTERM")
    kind: str = "plain"
    parts: tuple[str, ...] = ()
    grace_ms: int = added_in_format(2, 10_000)
    notes: dict[str, int] = {}  # noqa: RUF012  # msgspec copies the default
    more: dict[str, int] = added_in_format(2, {})


class SparseRecord(VersionedStruct, frozen=True, omit_defaults=True):
    name: str = ""
    request: str = ""


class NewSparseRecord(SparseRecord, frozen=True):
    newer: str = added_in_format(2, "")


def copy_string(text: str) -> str:
    """Return an equal but distinct string object, as decoding a file or message would."""
    return msgspec.json.decode(msgspec.json.encode(text), type=str)


@pytest.mark.parametrize("encode", [msgspec.msgpack.encode, msgspec.json.encode])
def test_added_fields_are_encoded_only_if_not_default(encode) -> None:
    old_bytes = encode(OldRecord(name="a"))
    assert encode(NewRecord(name="a")) == old_bytes
    assert (
        encode(NewRecord(name="a", signal=copy_string("SIGTERM"), grace_ms=int("10000"), more={}))
        == old_bytes
    )
    assert len(encode(NewRecord(name="a", signal="SIGINT"))) > len(old_bytes)


def test_old_and_new_versions_interoperate_while_added_fields_are_unset() -> None:
    old, new = OldRecord(name="a", kind="b"), NewRecord(name="a", kind="b")
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(old), type=NewRecord) == new
    assert msgspec.msgpack.decode(msgspec.msgpack.encode(new), type=OldRecord) == old
    with pytest.raises(msgspec.ValidationError, match="grace_ms"):
        msgspec.msgpack.decode(
            msgspec.msgpack.encode(NewRecord(name="a", grace_ms=1)), type=OldRecord
        )


def test_subclass_with_added_field_still_omits_defaults() -> None:
    assert msgspec.json.encode(NewSparseRecord()) == b"{}"
    assert msgspec.json.encode(NewSparseRecord(newer="x")) == b'{"newer":"x"}'


def test_mutable_defaults_are_not_shared() -> None:
    assert OldRecord(name="a").notes is not OldRecord(name="b").notes
    assert NewRecord(name="a").more is not NewRecord(name="b").more


def encode_spec_without(spec: ServiceSpec, *fields: str) -> bytes:
    """Encode a spec as a version without `fields` would have."""
    decoded = msgspec.msgpack.decode(encode_canonical_spec(spec))
    return msgspec.msgpack.encode({k: v for k, v in decoded.items() if k not in fields})


def test_spec_stored_before_a_field_existed_keeps_its_hash_and_is_unchanged() -> None:
    machine = make_cluster()
    spec = make_service("web", port=None, health=HealthCheckSpec(kind="running"))
    data = encode_spec_without(spec, "listens", "volumes", "registry_auth")
    key = hashlib.sha256(data).hexdigest()
    assert not machine.submit(c.StoreSpec(key, 0, 1, data))
    assert machine.state.specs == {key: spec}
    machine.deploy(spec)  # deploy under the current hash ...
    live = machine.state.services["web"].revisions[-1]
    services = {
        "web": msgspec.structs.replace(
            machine.state.services["web"], revisions=(msgspec.structs.replace(live, spec_hash=key),)
        )
    }
    state = msgspec.structs.replace(  # ... then pretend that the old version deployed it
        decode_state_snapshot(encode_state_snapshot(machine.state)),
        specs={key: spec},
        services=services,
    )
    (unchanged,) = diff_services([DesiredService(spec, live.digest)], state)
    assert (unchanged.action, unchanged.changes, unchanged.spec_hash) == ("unchanged", (), key)
    (scaled,) = diff_services(
        [DesiredService(msgspec.structs.replace(spec, replicas=2), live.digest)], state
    )
    assert (scaled.action, scaled.keeps_containers) == ("update", True)


def test_spec_that_does_not_match_its_hash_is_rejected() -> None:
    machine = make_cluster()
    data = encode_canonical_spec(make_service("web"))
    assert "does not match its hash" in machine.submit(c.StoreSpec("0" * 64, 0, 1, data))
    assert machine.state.specs == {}

"""A cluster backup is restored into an empty cluster completely or not at all."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from reconciler.fsm import codec
from reconciler.fsm import commands as c
from reconciler.fsm.backup_contents import (
    decode_backup_contents,
    encode_backup_contents,
    extract_backup_contents,
)
from reconciler.fsm.state import State
from reconciler.fsm.state_records import EncryptedClusterCa, PinnedSecretVersion, Source, Token
from reconciler.versioned_structs import UndecodableDataError
from tests.fsm.helpers import make_restore_chunks, restore_into_new_cluster
from tests.fsm.machine import make_cluster, make_service

pytestmark = pytest.mark.stored_data


def make_populated_state(*extra_commands: c.AnyCommand) -> State:
    """Return a state with two services, two revisions of `web`, a secret with two versions, and a
    synced source.
    """
    machine = make_cluster()
    for _ in range(2):
        assert not machine.submit(c.SetSecret("db", b"n" * 12, b"sealed"))
    machine.deploy(
        make_service("web", replicas=2),
        make_service("api"),
        secrets=(PinnedSecretVersion("db", 2),),
    )
    machine.deploy(make_service("web", replicas=3, user="7"))
    assert not machine.submit(c.PutSource(Source(name="repo", url="file:///repo", secret_ref="db")))
    assert not machine.submit(
        c.RecordSourcePoll(name="repo", status="synced", head="a" * 40, applied="a" * 40)
    )
    for command in extra_commands:
        assert not machine.submit(command)
    return machine.state


def test_restored_state_matches_original_field_by_field() -> None:
    before = make_populated_state()
    machine = restore_into_new_cluster(extract_backup_contents(before))
    after = machine.state
    assert after.specs == before.specs
    assert after.secrets == before.secrets
    assert after.next_vip == before.next_vip
    for name, old in before.services.items():
        new = after.services[name]
        assert [replace(r, deploy="") for r in old.revisions] == list(new.revisions)
        assert replace(old, revisions=()) == replace(new, revisions=())
    assert after.services.keys() == before.services.keys()
    source = before.sources["repo"]
    assert after.sources == {
        "repo": replace(
            source, status="suspended", reason="restored from a backup", since_ms=after.time_ms
        )
    }
    assert after.spec_parts == {}
    assert codec.decode_state_snapshot(codec.encode_state_snapshot(after)) == after


def test_restore_keeps_new_clusters_nodes_tokens_and_ca() -> None:
    before = make_populated_state(
        c.SetClusterCa(EncryptedClusterCa(b"theirs", b"n" * 12, b"sealed")),
        c.CreateToken(Token(id="t-theirs", sha256="9" * 64, issuer="id", expires_ms=1 << 60)),
        c.DrainNode("node-2"),
    )
    empty = make_cluster(nodes=2).state
    after = restore_into_new_cluster(extract_backup_contents(before)).state
    assert before.authority is not None
    assert after.authority is None
    assert "theirs" not in str(encode_backup_contents(extract_backup_contents(before)))
    assert not after.nodes["node-2"].draining
    assert after.tokens.keys() == empty.tokens.keys()
    assert after.nodes.keys() == {"node-1", "node-2"}
    assert after.cluster == empty.cluster
    assert after.allocations == {}
    assert after.deploys == {}
    note = after.events[-1][-1].data
    assert "index" in str(note)


def test_restored_service_can_be_healed_and_redeployed() -> None:
    machine = restore_into_new_cluster(extract_backup_contents(make_populated_state()))
    assert not machine.submit(
        c.ScheduleAlloc(alloc="web-aaaaaa", service="web", node="node-1", slot=0)
    )
    assert machine.state.allocations["web-aaaaaa"].live
    assert machine.state.allocations["web-aaaaaa"].revision == 2
    machine.deploy(make_service("web", user="9"))
    assert machine.state.services["web"].live == 3
    assert len(machine.state.services["web"].revisions) == 3


def test_backup_omits_uncommitted_service() -> None:
    machine = make_cluster()
    machine.deploy(make_service("web"))
    machine.start_deploy(make_service("api"))
    backup = extract_backup_contents(machine.state)
    assert list(backup.services) == ["web"]
    assert len(backup.specs) == 1


def test_restore_into_non_empty_cluster_is_rejected_and_names_conflict() -> None:
    backup = encode_backup_contents(extract_backup_contents(make_populated_state()))
    for fill, expected in (
        (c.SetSecret("token", b"n" * 12, b"s"), "secret token"),
        (c.PutSource(Source(name="repo", url="file:///x")), "source repo"),
    ):
        machine = make_cluster()
        assert not machine.submit(fill)
        assert expected in machine.submit(make_restore_chunks(backup)[0])
    machine = make_cluster()
    machine.start_deploy(make_service("web"))
    assert "service web" in machine.submit(make_restore_chunks(backup)[0])


def test_secret_set_during_upload_rejects_restore() -> None:
    machine = make_cluster()
    *first, last = make_restore_chunks(
        encode_backup_contents(extract_backup_contents(make_populated_state()))
    )
    for chunk in first:
        assert not machine.submit(chunk)
    assert not machine.submit(c.SetSecret("mine", b"n" * 12, b"s"))
    assert "secret mine" in machine.submit(last)
    assert list(machine.state.secrets) == ["mine"]
    assert machine.state.services == {}


def test_out_of_order_corrupt_or_mixed_chunks_are_rejected() -> None:
    machine = make_cluster()
    chunks = make_restore_chunks(
        encode_backup_contents(extract_backup_contents(make_populated_state()))
    )
    assert "out of order" in machine.submit(chunks[1])
    assert not machine.submit(chunks[0])
    assert "out of order" in machine.submit(chunks[2])
    other = make_restore_chunks(
        encode_backup_contents(extract_backup_contents(make_cluster().state)), 1000
    )
    assert len(other) == 1
    assert "chunk number: 7 of 7" in machine.submit(replace(chunks[0], part=7, parts=7))
    for chunk in chunks[1:-1]:
        assert not machine.submit(chunk)
    assert "does not match its digest" in machine.submit(replace(chunks[-1], data=b"x" * 9))
    assert machine.state.services == {}
    assert not machine.submit(chunks[0])
    assert not machine.submit(other[0])
    assert "out of order" in machine.submit(chunks[1])


def test_inconsistent_backup_is_rejected() -> None:
    complete = extract_backup_contents(make_populated_state())
    machine = make_cluster()
    for broken, reason in ((replace(complete, specs={}), "is missing a spec of"),):
        (chunk,) = make_restore_chunks(encode_backup_contents(broken), 1 << 20)
        assert reason in machine.submit(chunk)
    (chunk,) = make_restore_chunks(b"\x63not ours")
    with pytest.raises(UndecodableDataError, match="format"):  # like any entry from a newer version
        machine.submit(chunk)
    assert machine.state.services == {}


def test_backup_contents_round_trip() -> None:
    backup = extract_backup_contents(make_populated_state())
    assert decode_backup_contents(encode_backup_contents(backup)) == backup


def test_new_backup_is_refused_by_versions_that_would_ignore_its_settings() -> None:
    """They accept only the first byte 1."""
    assert encode_backup_contents(extract_backup_contents(make_populated_state()))[0] != 1

"""The effects and rejections of the core state machine commands."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from reconciler.fsm import commands as c
from reconciler.fsm.apply import MAX_REMEMBERED_REQUESTS, DuplicateRequest, apply
from reconciler.fsm.codec import LogEntry, decode_state_snapshot, encode_state_snapshot
from reconciler.fsm.state_records import (
    ENDED_STATUSES,
    DeployFailure,
    PinnedSecretVersion,
    ReplicaSlot,
    Source,
)
from tests.fsm.machine import FsmDriver, make_cluster, make_service


def test_second_cluster_init_is_rejected() -> None:
    machine = make_cluster()
    assert "already exists" in machine.submit(c.InitCluster("other", "t", "1" * 64))
    assert machine.state.cluster == "test"


def test_duplicate_node_number_is_rejected() -> None:
    machine = make_cluster()
    rejection = machine.submit(
        c.RegisterNode(name="other", number=1, api="a:1", agent="a:2", cpu_milli=1, memory_bytes=1)
    )
    assert "node-1" in rejection


def test_state_time_never_goes_backwards() -> None:
    machine = make_cluster()
    before = machine.state.time_ms
    machine.now_ms -= 60_000
    machine.submit(c.Trim(0))
    assert machine.state.time_ms == before


def test_second_deploy_is_rejected_and_names_the_running_one() -> None:
    machine = make_cluster()
    deploy = machine.start_deploy(make_service())
    rejection = machine.submit(
        c.StartDeploy(changes=(), origin=machine.state.deploys[deploy].origin, budget_ms=1)
    )
    assert deploy in rejection


def test_deploy_planned_on_outdated_revision_is_rejected() -> None:
    machine = make_cluster()
    machine.deploy(make_service())
    deploy = machine.deploy(make_service(user="1"))
    change = machine.state.deploys[deploy].changes[0]
    rejection = machine.submit(
        c.StartDeploy(changes=(change,), origin=_manual_origin(), budget_ms=1)
    )
    assert "revision 2, not 1" in rejection


def test_spec_with_wrong_hash_is_rejected() -> None:
    machine = make_cluster()
    assert "does not match its hash" in machine.submit(c.StoreSpec("f" * 64, 0, 1, _encode_spec()))
    assert machine.state.specs == {}


def test_chunked_spec_is_stored_after_last_chunk() -> None:
    machine = make_cluster()
    spec = make_service(command=tuple("abcdefgh"))
    data, key = _encode_spec(spec), _hash_spec(spec)
    midpoint = len(data) // 2
    machine.submit(c.StoreSpec(key, 0, 2, data[:midpoint]))
    assert key not in machine.state.specs
    machine.submit(c.StoreSpec(key, 0, 2, data[:midpoint]))  # a new leader resends all chunks
    machine.submit(c.StoreSpec(key, 1, 2, data[midpoint:]))
    assert machine.state.specs[key] == spec


def test_scheduling_into_occupied_slot_is_rejected() -> None:
    machine = make_cluster()
    deploy = machine.start_deploy(make_service())
    machine.schedule_allocs(deploy)
    rejection = machine.submit(
        c.ScheduleAlloc(alloc="web-other", service="web", node="node-1", slot=0, deploy=deploy)
    )
    assert "already used by" in rejection


def test_released_container_addresses_are_not_reused_soon() -> None:
    machine = make_cluster(1)
    addresses = [
        machine.state.allocations[a].address for _ in range(30) for a in [_redeploy(machine)]
    ]
    assert len(set(addresses)) == 30


def test_alloc_status_change_with_wrong_expected_status_is_rejected() -> None:
    machine = make_cluster()
    (alloc,) = machine.schedule_allocs(machine.start_deploy(make_service()))
    rejection = machine.submit(c.SetAllocStatus(alloc=alloc, status="healthy", was="running"))
    assert "pending" in rejection


def test_ended_alloc_cannot_change_status() -> None:
    machine = make_cluster()
    (alloc,) = machine.schedule_allocs(machine.start_deploy(make_service()))
    machine.advance_alloc(alloc, "failed")
    for status in ("pending", "running", "healthy"):
        assert machine.submit(c.SetAllocStatus(alloc=alloc, status=status, was="failed"))
    assert machine.state.allocations[alloc].status == "failed"


def test_commit_is_rejected_while_a_slot_is_unhealthy() -> None:
    machine = make_cluster()
    deploy = machine.start_deploy(make_service(replicas=2))
    first, _ = machine.schedule_allocs(deploy)
    machine.advance_alloc(first, "starting", "running", "healthy")
    assert "a replica of web failed" in machine.submit(c.CommitDeploy(deploy))
    assert machine.state.services["web"].live == 0


def test_commit_switches_all_services_atomically() -> None:
    machine = make_cluster()
    machine.deploy(make_service("web"), make_service("api"))
    deploy = machine.start_deploy(make_service("web", user="1"), make_service("api", user="1"))
    for alloc in machine.schedule_allocs(deploy):
        machine.advance_alloc(alloc, "starting", "running", "healthy")
    before = {s.name: s.live for s in machine.state.services.values()}
    machine.submit(c.CommitDeploy(deploy))
    assert before == {"web": 1, "api": 1}
    assert {s.live for s in machine.state.services.values()} == {2}
    assert {a.status for a in machine.state.allocations.values() if not a.live} == {"stopping"}


def test_kept_allocs_stay_live_across_commit() -> None:
    machine = make_cluster()
    machine.deploy(make_service(replicas=1))
    (kept_id,) = machine.state.allocations
    spec = make_service(replicas=2)
    deploy = machine.start_deploy(spec)
    change = machine.state.deploys[deploy].changes[0]
    machine.submit(c.RollBackDeploy(deploy, DeployFailure(reason="replanned")))
    machine.submit(c.EndRollback(deploy, "rolled_back"))
    machine.submit(c.StoreSpec(_hash_spec(spec), 0, 1, _encode_spec(spec)))
    slots = (ReplicaSlot("node-1", kept_id), ReplicaSlot("node-2"))
    machine.submit(
        c.StartDeploy(changes=(_with_slots(change, slots),), origin=_manual_origin(), budget_ms=1)
    )
    deploy = machine.state.active_deploy
    for alloc in machine.schedule_allocs(deploy):
        machine.advance_alloc(alloc, "starting", "running", "healthy")
    assert not machine.submit(c.CommitDeploy(deploy))
    assert machine.state.allocations[kept_id].live
    assert machine.state.allocations[kept_id].revision == 2


def test_rollback_after_commit_is_rejected() -> None:
    machine = make_cluster()
    deploy = machine.start_deploy(make_service())
    for alloc in machine.schedule_allocs(deploy):
        machine.advance_alloc(alloc, "starting", "running", "healthy")
    machine.submit(c.CommitDeploy(deploy))
    assert "only be undone by a new deploy" in machine.submit(
        c.RollBackDeploy(deploy, DeployFailure(reason="late"))
    )


def test_rollback_leaves_services_unchanged() -> None:
    machine = make_cluster()
    machine.deploy(make_service())
    before = machine.state.services
    deploy = machine.start_deploy(make_service(user="1"), make_service("new"))
    machine.schedule_allocs(deploy)
    machine.submit(c.RollBackDeploy(deploy, DeployFailure(reason="bad", service="web")))
    for alloc in machine.state.allocs_of_deploy(deploy):
        machine.advance_alloc(alloc.id, "stopped")
    machine.submit(c.EndRollback(deploy, "rolled_back"))
    assert machine.state.services == before
    assert machine.state.deploys[deploy].outcome == "rolled_back"
    assert len(machine.state.specs) == 1


def test_node_going_down_marks_its_allocs_lost_in_same_entry() -> None:
    machine = make_cluster()
    machine.deploy(make_service(replicas=3), nodes=3)
    machine.submit(c.SetNodeStatus("node-2", "down", "silent"))
    lost = [a for a in machine.state.allocations.values() if a.status == "lost"]
    assert [a.node for a in lost] == ["node-2"]
    assert not lost[0].live


def test_replacement_for_lost_alloc_is_live_immediately() -> None:
    machine = make_cluster()
    machine.deploy(make_service(replicas=2), nodes=2)
    machine.submit(c.SetNodeStatus("node-2", "down", "silent"))
    assert not machine.submit(
        c.ScheduleAlloc(alloc="web-heal", service="web", node="node-3", slot=1)
    )
    assert machine.state.allocations["web-heal"].live


@pytest.mark.parametrize("final_status", ["stopped", "failed", "lost"])
def test_ended_alloc_frees_its_capacity(final_status: str) -> None:
    machine = make_cluster()
    (alloc,) = machine.schedule_allocs(machine.start_deploy(make_service()))
    machine.advance_alloc(alloc, "starting", final_status)
    assert list(machine.state.active_allocs_on_node("node-1")) == []


def test_healing_slot_removed_by_commit_is_rejected() -> None:
    """The leader decided on the previous revision, and its command is applied after the commit."""
    machine = make_cluster()
    machine.deploy(make_service(replicas=2), nodes=2)
    machine.deploy(make_service(replicas=1))
    rejection = machine.submit(
        c.ScheduleAlloc(alloc="web-late", service="web", node="node-3", slot=1, revision=1)
    )
    assert "revision 2, not 1" in rejection


def test_restart_that_exits_before_running_is_counted() -> None:
    machine = make_cluster()
    machine.deploy(make_service())
    (alloc,) = machine.state.allocations
    machine.advance_alloc(alloc, "running")
    for restarts in (1, 2, 3):
        was = machine.state.allocations[alloc].status
        assert not machine.submit(
            c.SetAllocStatus(alloc=alloc, status="starting", was=was, restarts=restarts)
        )
    assert machine.state.allocations[alloc].restarts == 3
    assert machine.submit(
        c.SetAllocStatus(alloc=alloc, status="starting", was="starting", restarts=3)
    )


def test_duplicate_idempotency_key_creates_only_one_deploy() -> None:
    machine = make_cluster()
    command = c.StartDeploy(changes=(), origin=_manual_origin(), budget_ms=1, key="k")
    assert not machine.submit(command)
    first = machine.state.active_deploy
    assert not machine.submit(c.FinishDeploy(first))
    assert first in machine.submit(command)


def test_deploy_with_deleted_secret_is_rejected() -> None:
    machine = make_cluster()
    machine.submit(c.SetSecret("db.url", b"n" * 12, b"sealed"))
    deploy = machine.deploy(make_service(), secrets=(PinnedSecretVersion("db.url", 1),))
    machine.deploy(make_service(user="1"))
    change = _with_fields(machine.state.deploys[deploy].changes[0], from_revision=2, to_revision=3)
    assert machine.submit(c.DeleteSecret("db.url")) == ""
    assert "secret db.url" in machine.submit(
        c.StartDeploy(changes=(change,), origin=_manual_origin(), budget_ms=1)
    )


def test_deleting_secret_in_use_is_rejected_and_names_its_user() -> None:
    machine = make_cluster()
    machine.submit(c.SetSecret("db.url", b"n" * 12, b"sealed"))
    machine.deploy(make_service(), secrets=(PinnedSecretVersion("db.url", 1),))
    assert "web" in machine.submit(c.DeleteSecret("db.url"))
    machine.deploy(make_service(user="1"))
    assert machine.submit(c.DeleteSecret("db.url")) == ""


def test_secret_versions_pinned_by_retained_revision_are_kept() -> None:
    machine = make_cluster()
    machine.submit(c.SetSecret("a", b"n" * 12, b"1"))
    machine.deploy(make_service(), secrets=(PinnedSecretVersion("a", 1),))
    for number in range(40):
        machine.submit(c.SetSecret("a", b"n" * 12, b"%d" % number))
    versions = [v.version for v in machine.state.secrets["a"].versions]
    assert versions[0] == 1
    assert len(versions) <= 22


def test_only_last_five_revisions_and_their_specs_are_kept() -> None:
    machine = make_cluster()
    for number in range(8):
        machine.deploy(make_service(user=str(number)))
    assert [r.number for r in machine.state.services["web"].revisions] == [4, 5, 6, 7, 8]
    assert len(machine.state.specs) == 5


def test_trim_keeps_last_deploys_and_drops_ended_allocs() -> None:
    machine = make_cluster()
    for number in range(30):
        machine.deploy(make_service(user=str(number)))
    machine.submit(c.Trim(machine.now_ms + 1))
    assert len(machine.state.deploys) == 20
    assert all(a.status not in ENDED_STATUSES for a in machine.state.allocations.values())
    assert set(machine.state.deploy_events) == set(machine.state.deploys)


def test_trim_with_named_keeps_deploys_of_retained_revisions() -> None:
    machine = make_cluster()
    first = machine.deploy(make_service("db"))
    second = machine.deploy(make_service("db", user="1"))
    for number in range(30):
        machine.deploy(make_service(user=str(number)))
    untrimmed = machine.state
    machine.submit(c.Trim(machine.now_ms + 1, named=True))
    assert len(machine.state.deploys) == 22
    assert {first, second} < set(machine.state.deploys)
    assert [event.kind for event in machine.state.deploy_events[first]] == ["done"]
    trimmed_state = machine.state
    machine.submit(c.Trim(machine.now_ms + 1, named=True))
    assert machine.state.deploy_events == trimmed_state.deploy_events
    machine.state = untrimmed
    machine.submit(c.Trim(machine.now_ms + 1))  # as an older leader writes it
    assert first not in machine.state.deploys


def test_events_after_terminal_event_go_only_to_cluster_history() -> None:
    machine = make_cluster()
    deploy = machine.deploy(make_service())
    machine.submit(c.WarnDeploy(deploy, "late"))
    assert machine.state.deploy_events[deploy][-1].kind == "done"
    assert next(machine.state.events_after(machine.state.index - 1)).deploy == deploy


def test_source_rejects_duplicate_name_and_can_be_removed() -> None:
    machine = make_cluster()
    source = Source(name="repo", url="file:///srv/repo")
    assert machine.submit(c.PutSource(source)) == ""
    assert "already exists" in machine.submit(c.PutSource(source))
    assert machine.submit(c.RemoveSource("repo")) == ""
    assert machine.state.sources == {}


def test_source_since_time_changes_only_with_status() -> None:
    machine = make_cluster()
    machine.submit(c.PutSource(Source(name="repo", url="file:///srv/repo")))
    machine.submit(c.RecordSourcePoll(name="repo", status="failing", reason="one"))
    since = machine.state.sources["repo"].since_ms
    machine.submit(c.RecordSourcePoll(name="repo", status="failing", reason="two"))
    assert machine.state.sources["repo"].since_ms == since


def _redeploy(machine: FsmDriver) -> str:
    """Redeploy the service so that it gets a new allocation, and return that allocation's id."""
    deploy = machine.deploy(make_service(user=str(machine.state.index)))
    return next(a.id for a in machine.state.allocations.values() if a.deploy == deploy)


def _encode_spec(spec: object = None) -> bytes:
    from reconciler.language.spec import encode_canonical_spec

    return encode_canonical_spec(spec or make_service())


def _hash_spec(spec: object) -> str:
    from reconciler.language.spec import spec_hash

    return spec_hash(spec)


def _manual_origin() -> object:
    from reconciler.fsm.state_records import DeployTrigger

    return DeployTrigger()


def _with_fields(change: object, **fields: object) -> object:

    return replace(change, **fields)


def _with_slots(change: object, slots: tuple[ReplicaSlot, ...]) -> object:

    return replace(change, slots=slots)


def test_request_with_id_is_applied_once_across_snapshots() -> None:
    machine = make_cluster()
    write = c.SetSecret("a", b"n", b"sealed", request="t PUT /v1/secrets/a key-1")
    assert not machine.submit(write)
    first = machine.state.index
    machine.state = decode_state_snapshot(encode_state_snapshot(machine.state))
    state, result = apply(machine.state, first + 1, LogEntry(machine.now_ms, write))
    assert result == DuplicateRequest(first)
    assert len(state.secrets["a"].versions) == 1
    assert not machine.submit(
        c.SetSecret("a", b"m", b"sealed", request="t PUT /v1/secrets/a key-2")
    )
    assert len(machine.state.secrets["a"].versions) == 2


def test_rejected_request_can_be_retried_and_old_request_ids_expire() -> None:
    machine = make_cluster()
    delete = c.DeleteSecret("a", request="t DELETE /v1/secrets/a key")
    assert machine.submit(delete)
    assert not machine.state.requests
    assert not machine.submit(c.SetSecret("a", b"n", b"sealed", request="t PUT a key"))
    assert not machine.submit(delete)
    assert len(machine.state.requests) == 2
    assert not machine.submit(c.Trim(machine.now_ms + 10_000))
    assert not machine.state.requests
    for number in range(MAX_REMEMBERED_REQUESTS + 5):
        machine.submit(c.SetSecret(f"s{number % 7}", b"n", b"x", request=f"r{number}"))
    assert len(machine.state.requests) == MAX_REMEMBERED_REQUESTS
    assert "r4" not in machine.state.requests
    assert "r5" in machine.state.requests

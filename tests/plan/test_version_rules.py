"""Truth tables for the rules that compare versions, and that decide how an update is undone.

The expected values are those of "Updates without spare capacity", "Rollbacks of a service" and
"Rebuilds" in `release-rules.md`, and of "Set the Host header of the check" in `health-checks.md`.
"""

import pytest
from msgspec.structs import replace

from reconciler.executor.leader.admission.rollback_route_advice import _list_newly_limited_ports
from reconciler.fsm.apply_allocations import _check_healthy_replica_remains
from reconciler.fsm.apply_helpers import CommandRejectedError
from reconciler.fsm.commands import StopOldReplicas
from reconciler.fsm.images import PushedImage, WorkloadRebuild
from reconciler.fsm.state_records import RejectedContainers, ReplicaSlot
from reconciler.language.spec import (
    HealthCheckSpec,
    ImageBuildSpec,
    ListenPortSpec,
    Route,
    hash_container_settings,
)
from reconciler.plan.placement import PlacementRequest, ReplicaBeingReplaced
from reconciler.plan.probe_hosts import select_probe_host
from reconciler.plan.releases.history import Release, ReleaseHistory
from reconciler.plan.releases.image_rebuilds import is_rebuilt_since
from reconciler.plan.releases.rollback_targets import is_good_release
from reconciler.plan.releases.versions import WorkloadVersion
from reconciler.plan.resource_reservations import NO_USAGE
from reconciler.plan.same_version import has_settings_of, is_same_declared_spec
from reconciler.plan.watch.revert_plan import plan_deploy_revert
from tests.plan.watched_release import ALLOCS, DEPLOY, WEB, edit_release

STATE = edit_release({})
OLD, NEW = STATE.services["web"].revisions
CHANGE = STATE.deploys[DEPLOY].find_service_change("web")
BUILT = replace(WEB, build=ImageBuildSpec(content="files"))
ALLOWED = {"max_unavailable": 1}


@pytest.mark.parametrize(
    ("rebuilds_ms", "digest", "older_digest", "expected"),
    [
        ((11,), "new", "old", True),
        ((5, 11), "new", "old", True),
        ((10,), "new", "old", False),
        ((), "new", "old", False),
        ((11,), "pruned", "old", False),
        ((11,), "new", "pruned", True),
        ((11,), "new", "new", False),
    ],
)
def test_only_a_later_rebuild_outdates_an_image(rebuilds_ms, digest, older_digest, expected):
    old = PushedImage(digest="old", size_bytes=1, names=(), nodes=(), at_ms=10)
    rebuilds = tuple(WorkloadRebuild(f"app-{at_ms}", at_ms) for at_ms in rebuilds_ms)
    new = replace(old, digest="new", at_ms=30, rebuilds=rebuilds)
    state = replace(STATE, images={"old": old, "new": new})
    assert is_rebuilt_since(state, digest, older_digest) is expected


@pytest.mark.parametrize(
    ("spec", "other", "expected"),
    [
        (BUILT, replace(BUILT, image="other", build=ImageBuildSpec(content="other")), True),
        (BUILT, replace(BUILT, user="2"), False),
        (BUILT, None, False),
        (WEB, WEB, True),
        (WEB, replace(WEB, image="other"), False),
    ],
)
def test_settings_comparison_ignores_only_the_built_image(spec, other, expected):
    assert has_settings_of(spec, other) is expected


@pytest.mark.parametrize(
    ("diverged", "source_spec_hash", "expected"),
    [(True, "", True), (False, "", False), (True, "committed", False)],
)
def test_rebuild_of_a_scaled_service_is_no_hotfix(diverged, source_spec_hash, expected):
    change = replace(CHANGE, diverged=diverged, source_spec_hash=source_spec_hash)
    assert change.is_outside_git is expected


VERSION = WorkloadVersion("spec", "v1", WEB)
REJECTED = RejectedContainers("v1", hash_container_settings(WEB))
OTHER_REJECTED = replace(REJECTED, digest="v2")


@pytest.mark.parametrize(
    ("state", "history", "expected"),
    [
        ("replaced", {}, True),
        ("rolled_back", {}, False),
        ("replaced", {"marked_versions": (("web", VERSION),)}, False),
        ("replaced", {"marked_versions": (("web", replace(VERSION, digest="v2")),)}, True),
        ("replaced", {"rejected_containers": {"web": [OTHER_REJECTED, REJECTED]}}, False),
        ("replaced", {"rejected_containers": {"web": [OTHER_REJECTED]}}, True),
        ("replaced", {"rejected_containers": {"worker": [REJECTED]}}, True),
    ],
)
def test_release_is_good_unless_any_part_was_rolled_back(state, history, expected):
    release = Release(
        deploy=STATE.deploys[DEPLOY], services={"web": VERSION}, tasks={}, state=state
    )
    assert is_good_release(ReleaseHistory({DEPLOY: release}, **history), release) is expected


@pytest.mark.parametrize(
    ("replicas", "old", "leftovers", "expected"),
    [(2, 2, 0, True), (1, 2, 0, False), (2, 1, 0, False), (2, 1, 1, True), (2, 0, 1, False)],
)
def test_stopping_first_needs_several_replicas_before_and_after(replicas, old, leftovers, expected):
    running = (ReplicaBeingReplaced(0, "node-1", NO_USAGE),)
    request = PlacementRequest(
        "web", 1, 1, replicas, old=running * old, leftovers=running * leftovers
    )
    assert request.replaces_several_replicas is expected


@pytest.mark.parametrize(
    ("old", "new", "strategy", "new_replicas", "expected"),
    [
        (ALLOWED, {}, "rolling", 2, True),
        ({}, ALLOWED, "rolling", 2, True),
        ({}, {}, "rolling", 2, False),
        (ALLOWED, ALLOWED, "surge", 2, False),
        (ALLOWED, ALLOWED, "rolling", 1, False),
        (ALLOWED | {"replicas": 1}, ALLOWED, "rolling", 2, False),
    ],
)
def test_revert_goes_one_at_a_time_if_either_version_allows_it(
    old, new, strategy, new_replicas, expected
):
    specs = {
        OLD.spec_hash: replace(WEB, **{"replicas": 2} | old),
        NEW.spec_hash: replace(WEB, replicas=new_replicas, **new),
    }
    state = replace(STATE, specs=STATE.specs | specs)
    change = replace(CHANGE, strategy=strategy, slots=(ReplicaSlot("node-1"),) * new_replicas)
    full = {name: replace(node, memory_bytes=0) for name, node in state.nodes.items()}
    deploy = replace(state.deploys[DEPLOY], changes=(change,))
    (revert,) = plan_deploy_revert(replace(state, nodes=full), deploy, ())
    assert revert.stops_first is expected


@pytest.mark.parametrize(
    ("own_status", "other", "is_refused"),
    [
        ("healthy", {}, False),
        ("healthy", {"status": "running"}, True),
        ("healthy", {"live": False}, True),
        ("healthy", {"live": False, "is_routed_early": True}, False),
        ("healthy", {"slot": 0}, True),
        ("running", {"status": "running"}, False),
    ],
)
def test_last_healthy_replica_with_traffic_never_stops(own_status, other, is_refused):
    healthy = STATE.allocations[ALLOCS["web"]]
    allocs = (
        replace(healthy, status=own_status),
        replace(healthy, **{"id": "web-other", "slot": 1} | other),
    )
    state = replace(STATE, allocations={alloc.id: alloc for alloc in allocs})
    command = StopOldReplicas(DEPLOY, "web", (0,), precedes_replacement=True)
    if is_refused:
        with pytest.raises(CommandRejectedError, match="no other replica is healthy"):
            _check_healthy_replica_remains(state, command)
    else:
        _check_healthy_replica_remains(state, command)


FIRST = Route(host="a.test")
SECOND = Route(host="b.test")


@pytest.mark.parametrize(
    ("routes", "host", "restored", "expected"),
    [
        ((FIRST, SECOND), "", None, "a.test"),
        ((Route(host="*.a.test"), SECOND), "", None, "b.test"),
        ((replace(FIRST, redirect="b.test"), SECOND), "", None, "b.test"),
        ((), "", None, ""),
        ((FIRST,), "own.test", None, "own.test"),
        ((FIRST,), "", "earlier.test", "earlier.test"),
        ((FIRST,), "", "", ""),
    ],
)
def test_probe_uses_the_first_served_host_unless_another_is_set(routes, host, restored, expected):
    health = HealthCheckSpec(kind="http", path="/", host=host)
    spec = replace(WEB, routes=routes, health=health, restored_probe_host=restored)
    assert select_probe_host(spec) == expected


@pytest.mark.parametrize(
    ("fields", "other", "expected"),
    [
        ({}, None, False),
        ({}, replace(WEB, cpu_origin="default"), True),
        ({"cpu_origin": "default"}, WEB, True),
        ({"seccomp": "default"}, WEB, True),
        ({"seccomp": "unconfined"}, WEB, False),
    ],
)
def test_spec_stored_by_an_older_mill_equals_a_spec_with_the_new_default_values(
    fields, other, expected
):
    assert is_same_declared_spec(replace(WEB, **fields), other) is expected


def test_version_whose_spec_was_pruned_has_no_image_name():
    assert not WorkloadVersion("pruned", "digest").has_image_name_of(WEB)


OFFICE = ("192.0.2.0/24",)


@pytest.mark.parametrize(
    ("running", "earlier", "expected"),
    [((), OFFICE, [25]), ((), (), []), (("192.0.2.7",), OFFICE, [])],
)
def test_port_counts_as_newly_limited_only_if_the_rollback_adds_an_allow_list_to_an_open_port(
    running, earlier, expected
):
    specs = (
        replace(WEB, listens=(ListenPortSpec(protocol="tcp", port=25, allow=allow),))
        for allow in (running, earlier)
    )
    assert _list_newly_limited_ports(*specs) == expected

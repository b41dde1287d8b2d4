"""The alarm rules: which states raise an alarm, and how symptoms link to their root cause."""

from __future__ import annotations

import re

import pytest
from msgspec.structs import replace

from reconciler.alarms.alarm import group_by_root_cause
from reconciler.alarms.inputs import AlarmEvaluationInputs, ReportedNodeHealth
from reconciler.alarms.machine_rules import CLOCK_SKEW_THRESHOLD_MS
from reconciler.alarms.rules import RULES, evaluate_alarms
from reconciler.executor.rpc.messages import MachineFault, MachineUsage
from reconciler.fsm import commands as c
from reconciler.fsm.state_records import DeployFailure, DeployTrigger, Source
from reconciler.language.alarm_kinds import AlarmKind
from reconciler.language.spec import ImageBuildSpec, ServiceSpec, encode_canonical_spec, spec_hash
from reconciler.util.disk_limits import MAX_DISK_RESERVE_BYTES
from tests.alarms.active_alarms import active_alarms, crash_allocation
from tests.docs.pages import ROOT
from tests.plan.cluster import (
    GIB,
    PlanningCluster,
    make_routes,
    make_service,
    make_three_node_cluster,
)


@pytest.mark.parametrize(
    ("reason", "failed_starts", "expected"),
    [
        ("unhealthy: timed out", 0, "after 5 unhealthy minutes; raise its health `timeout`"),
        ("unhealthy: connection refused", 1, "120 s to start; raise its health `deadline`"),
        ("exited with code 1", 3, "a fresh root file system; a `volume` keeps its files"),
    ],
)
def test_service_alarm_names_the_escalation_and_its_setting(
    reason: str, failed_starts: int, expected: str
) -> None:
    cluster = make_three_node_cluster()
    cluster.deploy(make_service("web"))
    (alloc,) = cluster.live_alloc_nodes("web")
    restart = c.SetAllocStatus(alloc=alloc, status="starting", was="healthy", restarts=1)
    cluster.submit(replace(restart, reason=reason, failed_starts=failed_starts))
    assert expected in active_alarms(cluster)["service:web"].hint


def test_healthy_cluster_has_no_alarms() -> None:
    cluster = make_three_node_cluster()
    cluster.deploy(make_service("web", replicas=2, routes=make_routes("app.example.com")))
    assert active_alarms(cluster) == {}


def test_image_volume_without_volume_raises_alarm_for_live_allocations() -> None:
    cluster = make_three_node_cluster()
    cluster.deploy(make_service("cache"))
    ((alloc, node),) = cluster.live_alloc_nodes("cache").items()
    declared = {alloc: ("/data",), "web-1": ("/gone",)}
    alarms_by_id = active_alarms(
        cluster, AlarmEvaluationInputs(nodes={node: ReportedNodeHealth(image_volumes=declared)})
    )
    assert "/data, which is not on a volume" in alarms_by_id["data:cache"].summary
    assert list(alarms_by_id) == ["data:cache"]


def test_node_failure_is_the_root_cause_of_its_service_outages() -> None:
    cluster = make_three_node_cluster()
    cluster.deploy(make_service("db"))
    cluster.deploy(make_service("web", depends_on=("db",), routes=make_routes("app.example.com")))
    (db_node,) = cluster.live_alloc_nodes("db").values()
    cluster.submit(c.SetNodeStatus(db_node, "down", "silent for 15 s"))
    down_ms = cluster.state.time_ms
    (alloc,) = cluster.live_alloc_nodes("web") or [""]
    if alloc:
        crash_allocation(cluster, alloc, "exited with code 1")
    alarms_by_id = active_alarms(cluster)
    node = alarms_by_id[f"node:{db_node}"]
    assert (node.severity, node.since_ms, node.cause) == ("now", down_ms, "")
    assert alarms_by_id["service:db"].cause == node.id
    assert alarms_by_id["service:db"].impact == "web, which depends on it"
    assert alarms_by_id["service:web"].cause in ("service:db", node.id)
    assert alarms_by_id["service:web"].impact == "clients of app.example.com"
    assert alarms_by_id["majority:"].cause == node.id
    (group,) = group_by_root_cause(alarms_by_id.values())
    assert group[0] == node
    assert len(group) == 4


def test_repeated_oom_kills_are_the_root_cause_of_a_service_outage() -> None:
    cluster = make_three_node_cluster()
    cluster.deploy(make_service("web"))
    (alloc,) = cluster.live_alloc_nodes("web")
    for _ in range(3):
        crash_allocation(cluster, alloc, "was killed: out of memory")
    alarms_by_id = active_alarms(cluster)
    assert [
        alarm.id for group in group_by_root_cause(alarms_by_id.values()) for alarm in group
    ] == ["oom:web", "service:web", "restarts:web"]
    assert alarms_by_id["service:web"].cause == "restarts:web"
    assert alarms_by_id["restarts:web"].cause == "oom:web"
    assert alarms_by_id["oom:web"].command == f"mill logs {alloc} --previous"
    assert "memory" in alarms_by_id["oom:web"].hint
    assert set(active_alarms(cluster, later_ms=2 * 3_600_000)) == {"service:web"}


def test_service_alarm_includes_the_health_check_failure() -> None:
    cluster = make_three_node_cluster()
    cluster.deploy(make_service("web"))
    (alloc,) = cluster.live_alloc_nodes("web")
    cluster.submit(
        c.SetAllocStatus(
            alloc=alloc, status="running", was="healthy", reason="unhealthy: GET / answered 500"
        )
    )
    down = active_alarms(cluster)["service:web"]
    assert down.summary == "web is down: GET / answered 500"
    assert down.status_lines == ("web: 0 of 1 replicas healthy: GET / answered 500",)


def test_image_missing_from_backups_suggests_how_to_recreate_it() -> None:
    cluster = make_three_node_cluster()
    cluster.submit(c.PutSource(Source(name="app", url="/srv/app")))
    cluster.submit(c.RecordSourcePoll(name="app", status="suspended"))
    built = make_service(
        "shop", image="images.mill/mill.built:1", build=ImageBuildSpec(content="f1")
    )
    cluster.deploy(built, owner="app")
    cluster.deploy(make_service("web", image="images.mill/web:v1"), replace(built, name="blog"))
    for alloc in cluster.state.allocations.values():
        cluster.submit(c.SetAllocStatus(alloc=alloc.id, status="starting", was="healthy"))
    alarms_by_id = active_alarms(cluster)
    assert {alarm.subject: alarm.status_lines[-1] for alarm in alarms_by_id.values()} == {
        "shop": "shop is waiting: its image is not in any backup. Rebuild it with: mill git "
        "resume app",
        "blog": "blog is waiting: its image is not in any backup. Rebuild it with: mill deploy (in "
        "the "
        "directory of its manifest)",
        "web": "web is waiting: its image is not in any backup. Push it again: mill push web:v1, "
        "then mill "
        "deploy (in the directory of its manifest)",
    }


def test_unplaceable_replica_alarm_names_the_missing_resource() -> None:
    cluster = PlanningCluster()
    cluster.add_node("node-1", 1, memory_bytes=GIB)
    cluster.add_node("node-2", 2, memory_bytes=GIB)
    cluster.deploy(make_service("web", replicas=2, memory_bytes=GIB * 3 // 4))
    lost = next(
        alloc for alloc, node in cluster.live_alloc_nodes("web").items() if node == "node-2"
    )
    cluster.submit(c.SetNodeStatus("node-2", "down", "silent for 15 s"))
    assert cluster.state.allocations[lost].status == "lost"
    alarms_by_id = active_alarms(cluster)
    assert "memory" in alarms_by_id["room:web"].summary
    assert alarms_by_id["room:web"].cause == "node:node-2"
    assert (alarms_by_id["service:web"].severity, alarms_by_id["service:web"].status_lines) == (
        "failed",
        ("web: 1 of 2 replicas healthy",),
    )


def roll_back_manual_deploy(cluster: PlanningCluster, spec: ServiceSpec) -> str:
    """Start a manual deploy, roll it back, and return its id."""
    plan = cluster.plan(spec)
    cluster.submit(c.StoreSpec(spec_hash(spec), 0, 1, encode_canonical_spec(spec)))
    deploy = cluster.submit(
        c.StartDeploy(changes=plan.changes, origin=DeployTrigger(), budget_ms=60_000)
    ).active_deploy
    cluster.submit(
        c.RollBackDeploy(deploy, DeployFailure(reason="exited with code 1", service="web"))
    )
    cluster.submit(c.EndRollback(deploy, "rolled_back"))
    return deploy


def test_rollback_alarm_lasts_until_the_service_is_deployed_again() -> None:
    cluster = make_three_node_cluster()
    cluster.deploy(make_service("web"), make_service("api"))
    deploy = roll_back_manual_deploy(cluster, make_service("web", port=1))
    (alarm,) = active_alarms(cluster).values()
    assert (alarm.id, alarm.summary) == (
        f"deploy:{deploy}",
        f"{deploy} was rolled back: exited with code 1",
    )
    cluster.deploy(make_service("api", port=2))
    assert set(active_alarms(cluster)) == {alarm.id}, "another service says nothing of it"
    assert active_alarms(cluster, later_ms=25 * 3_600_000) == {}
    cluster.deploy(make_service("web", port=3))
    assert active_alarms(cluster) == {}


def test_nearly_full_or_small_disk_raises_a_warning() -> None:
    cluster = make_three_node_cluster()
    usage = MachineUsage(
        disk_bytes=100 * GIB,
        disk_free_bytes=MAX_DISK_RESERVE_BYTES - 1,
        memory_bytes=8 * GIB,
        memory_free_bytes=4 * GIB,
    )
    alarms_by_id = active_alarms(
        cluster, AlarmEvaluationInputs(nodes={"node-1": ReportedNodeHealth(usage=usage)})
    )
    assert set(alarms_by_id) == {"disk:node-1"}
    assert alarms_by_id["disk:node-1"].severity == "soon"
    small = replace(usage, disk_bytes=GIB - 1, disk_free_bytes=GIB - 1)
    (small_disk_alarm,) = active_alarms(
        cluster, AlarmEvaluationInputs(nodes={"node-1": ReportedNodeHealth(usage=small)})
    ).values()
    assert "its disk is small: " in small_disk_alarm.summary


def test_node_down_alarm_includes_the_connection_error() -> None:
    cluster = make_three_node_cluster()
    cluster.submit(c.SetNodeStatus("node-1", "down", "silent for 15 s"))
    connection_error = "192.0.2.1:4402: No route to host"
    alarm = active_alarms(
        cluster,
        AlarmEvaluationInputs(
            nodes={"node-1": ReportedNodeHealth(connection_error=connection_error)}
        ),
    )["node:node-1"]
    assert alarm.summary == f"node-1 is down: {connection_error}"
    assert alarm.status_lines[0].endswith(f"Z: {connection_error}")
    assert "mill doctor on it" in alarm.hint


def test_failed_host_check_and_clock_skew_alarms_suggest_a_command() -> None:
    fault = MachineFault(
        "firewall", "ufw drops what containers send", "ufw route allow in on mmillup"
    )
    alarms_by_id = active_alarms(
        make_three_node_cluster(),
        AlarmEvaluationInputs(
            nodes={
                "node-1": ReportedNodeHealth(
                    failed_checks=(fault,), clock_skew_ms=CLOCK_SKEW_THRESHOLD_MS - 1
                ),
                "node-2": ReportedNodeHealth(clock_skew_ms=-90_000),
            }
        ),
    )
    assert {name: (alarm.status_lines, alarm.command) for name, alarm in alarms_by_id.items()} == {
        "machine:node-1:firewall": (
            ("node-1: ufw drops what containers send: ufw route allow in on mmillup",),
            fault.line,
        ),
        "machine:node-2:clock": (
            (
                "node-2: its clock is 90 s behind the other node's; one of the two is wrong: "
                "timedatectl set-ntp true",
            ),
            "timedatectl set-ntp true",
        ),
    }
    observed = {
        name: ReportedNodeHealth(clock_skew_ms=2 * 86_400_000 * (name == "node-3"))
        for name in ("node-1", "node-2", "node-3")
    }
    (clock,) = active_alarms(
        make_three_node_cluster(), AlarmEvaluationInputs(nodes=observed)
    ).values()
    assert clock.summary == "node-3: its clock is 2 days ahead of the other nodes"


def test_port_conflict_is_the_cause_of_the_edge_alarm() -> None:
    alarms_by_id = active_alarms(
        make_three_node_cluster(),
        AlarmEvaluationInputs(
            nodes={
                "node-1": ReportedNodeHealth(
                    edge_error="cannot bind",
                    failed_checks=(MachineFault("port-tcp-80", "nginx has tcp port 80"),),
                )
            }
        ),
    )
    assert alarms_by_id["edge:node-1"].cause == "machine:node-1:port-tcp-80"


def test_every_alarm_kind_is_documented() -> None:
    page = (ROOT / "docs/reference/api.md").read_text()
    table = page.partition("## Alarms")[2].partition("\n## ")[0]
    rows = dict(re.findall(r"^\| `(\w+)` \| (.+) \|$", table, re.MULTILINE))
    assert rows == {kind.value: kind.traits.description for kind in AlarmKind}
    kinds_in_code = {
        kind
        for file in (ROOT / "reconciler" / "alarms").glob("*.py")
        for kind in re.findall(r"AlarmKind\.([A-Z_]+)", file.read_text())
    }
    assert kinds_in_code == {kind.name for kind in AlarmKind}, "each kind needs a rule"


@pytest.mark.parametrize("rule", RULES)
def test_rule_that_fails_is_named_and_the_other_rules_are_evaluated(
    rule: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = make_three_node_cluster()
    cluster.deploy(make_service("web"))
    crash_allocation(cluster, next(iter(cluster.state.allocations)), "exited with code 1")
    monkeypatch.setitem(RULES, rule, lambda _: [1 / 0])
    expected = {f"internal:alarm-rule-{rule.replace(' ', '-')}"}
    assert active_alarms(cluster).keys() == expected | ({"service:web"} - {f"{rule[:-1]}:web"})


def test_stored_value_that_breaks_a_rule_fails_only_its_own_item() -> None:
    cluster = make_three_node_cluster()
    cluster.deploy(make_service("bad"), make_service("good"))
    for alloc in list(cluster.state.allocations):
        crash_allocation(cluster, alloc, "exited with code 1")
    specs = {
        key: replace(spec, replicas=None) if spec.name == "bad" else spec
        for key, spec in cluster.state.specs.items()
    }
    state = replace(cluster.state, specs=specs)
    alarms = {a.id: a for a in evaluate_alarms(state, AlarmEvaluationInputs(), state.time_ms)}
    assert alarms.keys() == {"internal:bad:service", "service:good"}
    assert "TypeError" in alarms["internal:bad:service"].summary

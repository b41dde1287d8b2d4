"""What a notification has named is not sent again, and nothing else is suppressed."""

from __future__ import annotations

import re

import pytest
from msgspec.structs import replace

from reconciler.fsm import commands as c
from reconciler.fsm.state_records import SentNotification
from reconciler.versioned_structs import min_data_format_version_for
from tests.alarms.faults import DNS, break_machine, crash, lose
from tests.alarms.world import Fault, Workload, World


@pytest.mark.slow
@pytest.mark.parametrize("changes_leader", [False, True])
def test_lost_node_with_ten_services_their_dependents_and_tasks_is_one_message(
    changes_leader: bool,
) -> None:
    workloads = [Workload("local-job", "node-2", role="task")]
    for number in range(10):
        workloads += [
            Workload(f"db{number}", "node-2", role="database" if number % 2 else "worker"),
            Workload(
                f"app{number}", "node-1", f"db{number}", role="site" if number % 3 else "worker"
            ),
            Workload(
                f"job{number}",
                "node-3",
                f"app{number}" if not number % 3 else f"db{number}",
                role="task",
            ),
        ]
    world, fault = World(tuple(workloads)), lose("node-2")
    world.start(fault)
    assert world.run(300) == ["node:node-2"]
    (message,) = world.messages
    names = {workload.name for workload in workloads}
    assert names == set(message.payload["affected"]) <= set(re.findall(r"[\w-]+", message.text))
    if changes_leader:
        world.change_leader()
    assert world.run(150) == []
    world.end(fault)
    assert world.run(330) == []
    assert [[item["id"] for item in m.payload["over"]] for m in world.messages[1:]] == [
        ["node:node-2"]
    ]


@pytest.mark.parametrize("stats", ["crashed", "silenced", "lost", "moved"])
@pytest.mark.parametrize("gap_s", [60, 150])
def test_outage_is_sent_whatever_has_happened_to_a_side_service(stats: str, gap_s: int) -> None:
    world = World()
    world.start(lose("node-3") if stats == "lost" else crash("stats"))
    if stats == "silenced":
        world.silences = frozenset({"stats"})
    if stats == "moved":
        world.cluster.submit(c.MoveVolumes(("stats-data",), "node-4"))
    assert len(world.run(gap_s)) == (stats in ("crashed", "lost"))
    world.start(crash("shop"))
    assert world.run(45) == ["service:shop"]
    (entry,) = world.messages[-1].payload["began"]
    assert entry["level"] == "critical"
    assert "may follow from" in entry["hint"]


def test_failure_is_sent_when_its_silence_ends() -> None:
    world = World()
    world.silences = frozenset({"cleanup"})
    fault = Fault("task:cleanup", crashes=("cleanup",))
    world.start(fault)
    assert world.run(90) == []
    world.silences = frozenset()
    assert world.run(45) == ["task:cleanup"]


def test_crash_loop_is_one_message_and_one_resolution() -> None:
    world, fault = World(), Fault("restarts:stats", loops=("stats",))
    world.start(fault)
    assert len(world.run(300)) == 1
    world.change_leader()
    assert world.run(300) == []
    world.end(fault)
    assert world.run(1_200) == []
    assert [len(message.payload["over"]) for message in world.messages] == [0, 1]


@pytest.mark.parametrize("leader_changes_after_s", [None, 0, 15])
def test_second_outage_is_sent_although_the_first_is_unresolved(
    leader_changes_after_s: int | None,
) -> None:
    world, fault = World(), crash("stats")
    world.start(fault)
    assert len(world.run(120)) == 1
    world.end(fault)
    assert world.run(90) == []
    world.start(fault)
    if leader_changes_after_s is not None:
        world.run(leader_changes_after_s)
        world.change_leader()
    assert len(world.run(150)) == 1


def test_new_outage_under_a_standing_fault_is_sent() -> None:
    world, errors = World(), Fault("errors:shop", errors=("shop",))
    world.start(break_machine("machine:node-1:dns", failed_checks=DNS))
    world.start(errors)
    assert world.run(90) == ["machine:node-1:dns"]
    world.end(errors)
    assert world.run(150) == []
    world.start(errors)
    assert len(world.run(60)) == 1
    assert "shop is failing requests" in world.messages[-1].text


def test_oom_kill_explains_only_its_own_exit() -> None:
    world, oom = World(), Fault("oom:stats", crashes=("stats",), reason="was killed: out of memory")
    world.start(oom)
    assert world.run(45) == ["oom:stats"]
    world.end(oom)
    world.run(120)
    world.start(crash("stats"))
    assert world.run(45) == ["service:stats"]
    assert "memory" not in world.messages[-1].text


def test_lost_node_explains_only_its_own_replicas() -> None:
    world = World()
    world.start(lose("node-1"))
    world.tick()
    # The shop's replacement runs on another node.
    world.workloads["shop"] = Workload("shop", "node-3", role="site")
    assert world.run(45) == ["node:node-1"]
    assert "shop" in world.messages[0].payload["affected"]
    world.start(crash("shop"))
    assert world.run(45) == ["service:shop"]
    assert "node-1" not in world.messages[-1].text


@pytest.mark.parametrize(
    ("fault", "root"),
    [(lose("node-2"), "node:node-2"), (crash("db"), "service:db"), (crash("db"), "restarts:db")],
)
def test_record_of_an_earlier_version_repeats_nothing_and_hides_nothing(
    fault: Fault, root: str
) -> None:
    """Up to 0.13.0, an incident has one record: that of its root cause, without `affected`."""
    world = World()
    world.start(fault)
    world.run(180)
    at_ms = world.now_ms - 135_000
    record = SentNotification(to="team webhook", alarm=root, severity="now", what="", at_ms=at_ms)
    world.cluster.state = replace(world.state, sent_notifications={record.key: record})
    world.change_leader()
    assert world.run(60) == []
    world.start(crash("shop"))
    assert world.run(45) == ["service:shop"]


def test_records_need_no_newer_format_than_they_did() -> None:
    world = World()
    world.start(lose("node-2"))
    world.run(45)
    records = tuple(world.state.sent_notifications.values())
    assert any(record.affected for record in records)
    assert min_data_format_version_for(c.RecordSentNotifications(records)).format == 5

"""One incident sends one notification and one resolution, from the edge's counters to the text."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from reconciler.alarms.alarm import Alarm
from reconciler.alarms.incident_memory import IncidentMemory
from reconciler.alarms.inputs import AlarmEvaluationInputs, ReportedNodeHealth
from reconciler.alarms.last_change_before_alarm import find_last_change_before_each_alarm
from reconciler.alarms.notifier import AlarmNotifier, NotificationTarget
from reconciler.alarms.rules import evaluate_alarms
from reconciler.executor.rpc.messages import MachineFault
from reconciler.executor.rpc.node_lag import NodeLag
from reconciler.fsm import commands as c
from reconciler.fsm.state import State
from reconciler.fsm.state_records import AlarmReceiver
from reconciler.language.spec import AlarmSpec, Volume
from tests.alarms.active_alarms import crash_allocation
from tests.alarms.http_error_site import Site
from tests.alarms.task_runs import TASK, deploy_task, end_run, start_run
from tests.plan.cluster import make_service

DNS = ReportedNodeHealth(failed_checks=(MachineFault("dns", "no DNS server works"),))
READ_ONLY = ReportedNodeHealth(log_error="Read-only file system")
FAULTS = {
    "machine:{}:dns": DNS,
    "log:{}": READ_ONLY,
    "runtime:{}": ReportedNodeHealth(runtime_error="no response"),
    "edge:{}": ReportedNodeHealth(edge_error="the DNS process hangs"),
    "machine:{}": ReportedNodeHealth(faults=("the uplink is missing",)),
    "machine:{}:new": ReportedNodeHealth(failed_checks=(MachineFault("new", "a later check"),)),
}


class Shop(Site):
    """`web` on node-1 needs `db` on node-2. `reports` has the nodes' faults."""

    def __init__(self) -> None:
        super().__init__()
        volume = Volume(name="db", path="/data", size_bytes=10**9)
        self.cluster.deploy(make_service("db", volumes=(volume,), nodes=("node-2", "node-3")))
        self.deploy(depends_on=("db",), nodes=("node-1",))
        ((self.database, node),) = self.cluster.live_alloc_nodes("db").items()
        assert node == "node-2"
        self.receiver = AlarmSpec(name="team", slack="url")
        self.cluster.state = replace(self.state, alarms={"team": AlarmReceiver(self.receiver, "")})
        self.reports: dict[str, ReportedNodeHealth] = {}
        self.now_ms = self.state.time_ms

    def monotonic(self) -> float:
        return self.now_ms / 1000

    def change_leader(self) -> None:
        super().change_leader()
        self.memory = IncidentMemory()
        self.notifier = AlarmNotifier(self, self._list_alarms, {}.get, self.wall_ms)

    def _list_alarms(self, state: State) -> tuple[Alarm, ...]:
        observed = AlarmEvaluationInputs(nodes=self.reports, http_failed_ms=self.recorder.failed_ms)
        return evaluate_alarms(state, observed, self.now_ms, self.memory)

    @property
    def alarms(self) -> dict[str, Alarm]:
        return {alarm.id: alarm for alarm in self._list_alarms(self.state)}

    @property
    def suggests_rollback(self) -> bool:
        return "roll it back" in self.alarms["errors:web"].hint

    def set_database(self, *statuses: str) -> None:
        for status in statuses:
            was = self.state.allocations[self.database].status
            self.cluster.submit(c.SetAllocStatus(alloc=self.database, status=status, was=was))

    async def run(self, seconds: int, good: int = 0, bad: int = 0) -> list[str]:
        """Serve these requests every 10 s, and return the alarms that were sent meanwhile."""
        sent, target = [], NotificationTarget("team", "slack")
        for _ in range(seconds // 10):
            await self.serve(good, bad)
            self.cluster.state = replace(self.state, time_ms=self.now_ms)
            if message := self.notifier._due_notification(target, self.receiver):
                self.cluster.submit(c.RecordSentNotifications(message.told))
                sent += [group.root.id for group in message.began]
                sent += [f"resolved {record.alarm}" for record in message.over]
        return sent


@pytest.fixture
def shop() -> Shop:
    return Shop()


@pytest.mark.parametrize("node", ["node-1", "node-2"])
@pytest.mark.parametrize("fault", FAULTS)
async def test_fault_under_a_service_or_its_dependency_sends_one_message_and_its_resolution(
    shop: Shop, fault: str, node: str
) -> None:
    shop.reports[node] = FAULTS[fault]
    assert await shop.run(200, bad=10) == [fault.format(node)]
    assert shop.alarms["errors:web"].cause == fault.format(node)
    assert not shop.suggests_rollback
    shop.reports.clear()
    assert await shop.run(10, bad=10) == []
    assert await shop.run(400, good=2) == [f"resolved {fault.format(node)}"]


@pytest.mark.parametrize(("node", "check"), [("node-3", "dns"), ("node-1", "visitors-443")])
async def test_unrelated_fault_leaves_the_errors_to_the_release(
    shop: Shop, node: str, check: str
) -> None:
    shop.reports[node] = ReportedNodeHealth(failed_checks=(MachineFault(check, "fails"),))
    assert await shop.run(90, bad=10) == [f"machine:{node}:{check}", "errors:web"]
    assert shop.suggests_rollback


@pytest.mark.parametrize(("bad", "sent"), [(0, []), (10, ["errors:web"])])
async def test_errors_after_their_cause_are_sent_only_if_they_continue(
    shop: Shop, bad: int, sent: list[str]
) -> None:
    shop.reports["node-2"] = READ_ONLY
    await shop.run(90, bad=10)
    shop.reports.clear()
    assert await shop.run(200, bad=bad) == sent
    assert not shop.suggests_rollback
    assert "Read-only" in shop.alarms["errors:web"].hint
    assert "errors:web" in find_last_change_before_each_alarm(shop.state, [*shop.alarms.values()])


async def test_restarts_after_their_cause_are_sent_only_if_they_continue(shop: Shop) -> None:
    shop.reports["node-2"] = READ_ONLY
    for _ in range(3):
        crash_allocation(shop.cluster, shop.database, "exited with code 1")
    assert await shop.run(60) == ["log:node-2"]
    shop.reports.clear()
    assert await shop.run(20) == []
    shop.set_database("running", "healthy")
    assert await shop.run(100) == []
    crash_allocation(shop.cluster, shop.database, "exited with code 1")
    assert await shop.run(40) == ["restarts:db"]


async def test_fault_that_a_node_repairs_at_once_sends_nothing(shop: Shop) -> None:
    await shop.run(30, bad=10)
    shop.cluster.submit(c.RecordDrift("net.ipv4.ip_forward", "node-1", "it was disabled"))
    assert not shop.suggests_rollback
    assert await shop.run(400, good=10) == []


async def test_errors_that_began_before_the_last_deploy_suggest_no_rollback(shop: Shop) -> None:
    assert await shop.run(60, bad=10) == ["errors:web"]
    assert shop.suggests_rollback
    shop.deploy(image="web:2")
    assert await shop.run(60, bad=10) == []
    assert not shop.suggests_rollback


async def test_later_alarms_about_the_same_fault_send_nothing(shop: Shop) -> None:
    shop.reports["node-2"] = READ_ONLY
    assert await shop.run(40) == ["log:node-2"]
    shop.reports["node-2"] = replace(READ_ONLY, runtime_error="failed", lag=NodeLag(True, 1))
    assert await shop.run(200) == []
    assert "containers that have stopped" in shop.alarms["lag:node-2"].summary
    assert (
        shop.alarms["lag:node-2"].command
        == shop.alarms["log:node-2"].command
        == "mill drain node-2"
    )
    shop.reports["node-2"] = ReportedNodeHealth(runtime_error="failed")
    assert await shop.run(50) == ["runtime:node-2"]


async def test_new_leader_does_not_repeat_a_fault_that_is_reported_late(shop: Shop) -> None:
    shop.reports["node-3"] = DNS
    assert await shop.run(40) == ["machine:node-3:dns"]
    shop.change_leader()
    shop.reports.clear()
    await shop.run(10)
    shop.reports["node-3"] = DNS
    assert await shop.run(100) == []


async def test_flapping_cause_is_sent_while_requests_fail(shop: Shop) -> None:
    sent = []
    for report in [DNS, ReportedNodeHealth()] * 4:
        shop.reports["node-1"] = report
        sent += await shop.run(10, bad=10)
    assert sent == ["machine:node-1:dns"]


@pytest.mark.parametrize("is_silenced", [False, True])
async def test_standing_fault_does_not_hide_a_new_outage(shop: Shop, is_silenced: bool) -> None:
    shop.reports["node-1"] = DNS
    shop.cluster.submit(c.SilenceAlarm("machine" if is_silenced else "backup", 3_600_000))
    await shop.run(300, good=10)
    assert await shop.run(60, bad=10) == ["errors:web"]
    assert "no DNS server" in shop.alarms["errors:web"].hint


async def test_outage_soon_after_a_sent_fault_is_sent_if_it_lasts(shop: Shop) -> None:
    shop.reports["node-2"] = DNS
    await shop.run(40)
    shop.set_database("running")
    assert await shop.run(20) == []
    assert await shop.run(100) == ["machine:node-2:dns"]


async def test_receiver_of_errors_gets_them_with_their_cause(shop: Shop) -> None:
    shop.receiver, shop.reports["node-1"] = replace(shop.receiver, only=("errors",)), DNS
    assert await shop.run(90, bad=10) == ["machine:node-1:dns"]


async def test_two_short_pauses_send_nothing(shop: Shop) -> None:
    for _ in range(2):
        shop.set_database("running")
        assert await shop.run(20) == []
        shop.set_database("healthy")
        assert await shop.run(120) == []


async def test_long_move_sends_nothing_unless_the_service_stays_down(shop: Shop) -> None:
    shop.cluster.submit(c.MoveVolumes(("db",), "node-3"))
    shop.set_database("stopped")
    assert await shop.run(300, bad=10) == []
    shop.cluster.submit(c.EndVolumeMove(("db",)))
    assert await shop.run(50, bad=10) == []
    assert await shop.run(60, bad=10) == ["service:db"]


async def test_slow_stop_in_a_drain_sends_nothing_unless_the_service_stays_down(shop: Shop) -> None:
    shop.cluster.submit(c.DrainNode("node-2"))
    shop.set_database("stopping")
    assert await shop.run(100) == []
    shop.set_database("stopped")
    assert await shop.run(50) == []
    assert await shop.run(60) == ["service:db"]


async def test_joining_node_is_not_down_unless_its_agent_never_starts(shop: Shop) -> None:
    shop.cluster.add_node("node-4", 4)
    joined = replace(shop.state.nodes["node-4"], status="down")  # as after `mill join`
    shop.cluster.state = replace(shop.state, nodes={**shop.state.nodes, "node-4": joined})
    assert (await shop.run(100), shop.alarms) == ([], {})
    assert await shop.run(80) == ["node:node-4"]


async def test_new_leader_does_not_send_the_restarts_of_a_past_incident(shop: Shop) -> None:
    await shop.run(60)
    shop.reports["node-2"] = READ_ONLY
    for _ in range(3):
        crash_allocation(shop.cluster, shop.database, "exited with code 1")
    assert await shop.run(60) == ["log:node-2"]
    shop.reports.clear()
    shop.set_database("running", "healthy")
    shop.change_leader()
    assert await shop.run(100) == []
    crash_allocation(shop.cluster, shop.database, "exited with code 1")
    assert await shop.run(40) == ["restarts:db"]


@pytest.mark.parametrize("has_fault_ended", [False, True])
async def test_new_leader_sends_an_earlier_failure_that_no_incident_explains(
    shop: Shop, has_fault_ended: bool
) -> None:
    shop.reports["node-3"] = DNS
    assert await shop.run(60) == ["machine:node-3:dns"]
    if has_fault_ended:
        shop.reports.clear()
    await shop.run(400)
    for _ in range(3):
        crash_allocation(shop.cluster, shop.database, "exited with code 1")
    shop.set_database("running", "healthy")
    assert await shop.run(30) == []
    shop.change_leader()
    assert await shop.run(50) == ["restarts:db"]


@pytest.mark.parametrize(("up_s", "expected"), [(30, ["node:node-3"]), (120, [])])
async def test_short_outages_of_a_node_are_one_incident_if_they_follow_closely(
    shop: Shop, up_s: int, expected: list[str]
) -> None:
    sent = []
    for status, seconds in [("down", 10), ("ready", up_s)] * 4:
        shop.cluster.submit(c.SetNodeStatus("node-3", status))
        sent += await shop.run(seconds)
    assert sent == expected


@pytest.mark.parametrize("was_announced", [True, False])
async def test_run_that_a_short_fault_ends_is_sent_unless_its_incident_was(
    shop: Shop, was_announced: bool
) -> None:
    deploy_task(shop.cluster, TASK)
    run = start_run(shop.cluster, TASK)
    node = shop.state.runs[run].node
    shop.reports[node] = DNS if was_announced else ReportedNodeHealth()
    assert bool(await shop.run(60)) == was_announced
    shop.reports[node] = replace(shop.reports[node], log_error=READ_ONLY.log_error)
    end_run(shop.cluster, run, 1)
    await shop.run(10)
    shop.reports.clear()
    assert await shop.run(100) == ([] if was_announced else ["task:job"])


async def test_errors_name_a_repaired_fault_beside_their_last_cause(shop: Shop) -> None:
    shop.reports["node-2"] = READ_ONLY
    await shop.run(30, bad=10)
    shop.cluster.submit(c.RecordDrift("net.ipv4.ip_forward", "node-1", "it was disabled"))
    shop.reports.clear()
    assert all(text in shop.alarms["errors:web"].hint for text in ("Read-only", "ip_forward"))


@pytest.mark.parametrize(
    ("exit_codes", "earlier_s", "is_suspected"),
    [([0, 3], 0, True), ([3, 3], 0, False), ([3], 600, False)],
)
async def test_task_suspects_a_past_fault_only_if_it_began_to_fail_with_it(
    shop: Shop, exit_codes: list[int], earlier_s: int, is_suspected: bool
) -> None:
    deploy_task(shop.cluster, TASK)
    for exit_code in exit_codes:
        end_run(shop.cluster, start_run(shop.cluster, TASK), exit_code)
    await shop.run(earlier_s)
    shop.change_leader()
    shop.reports["node-1"] = FAULTS["edge:{}"]
    await shop.run(10)
    shop.reports.clear()
    assert ("an earlier fault" in shop.alarms[f"task:{TASK.name}"].hint) == is_suspected

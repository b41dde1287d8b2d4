"""For every pair of faults, each failure is named in a message, once for each outage and severity.

`make test` runs a seeded sample of the pairs, and `make soak PARTS=fault-points` all of them.
"""

from __future__ import annotations

import itertools
import random
import re
from typing import Any

import pytest

from reconciler.language.alarm_kinds import AlarmKind
from tests.alarms.faults import FAULTS
from tests.alarms.world import CRON_S, DELAY_S, TICK_S, Fault, Message, World
from tests.support.fault_points import sample_points

ALL_FAULTS = [fault for faults in FAULTS.values() for fault in faults]
TIMINGS = ((15, False), (60, False), (150, False), (60, True), (150, True))
"""The gap between the faults, and whether the leader changes in it. The second fault starts before
the first message, within the two minutes of an incident, or after them."""
LEVELS = {"warning": 1, "error": 2, "critical": 3}
SEVERITIES = {"soon": 1, "failed": 2, "now": 3}
OWN_CAUSES = ("oom", "processes", "room", "maintenance")
"""The kinds of alarm that no other fault can cause. Each may get one message of its own, even if an
earlier message has named the same service."""


def get_name(alarm_id: str) -> str:
    """Return the service or task that fails, or else the alarm's id."""
    kind, subject, *part = alarm_id.split(":")
    is_workload = AlarmKind(kind).traits.has_workload_subject and not part
    return subject if is_workload and kind not in ("stopped", "paused") else alarm_id


class Team:
    """Reads the messages, and compares them with what really fails."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.known: dict[str, int] = {}
        """The level at which each present failure was named."""
        self.warned: dict[tuple[str, str], int] = {}
        """The level at which a workload was named as resting on a failure, by both names."""
        self.unknown_s: dict[str, int] = {}
        self.may_repeat: set[str] = set()
        self.sent_ids: set[str] = set()

    def list_failures(self) -> dict[str, int]:
        world, failures = self.world, {}
        lost = world.list_lost_nodes()
        for fault, _ in world.faults:
            name = f"node:{fault.node}" if fault.is_node_lost else get_name(fault.alarm)
            is_hidden = (fault.report and fault.node in lost) or (
                name in world.workloads and world.workloads[name].node in lost
            )
            if AlarmKind(fault.alarm.partition(":")[0]).traits.notifies and not is_hidden:
                failures[name] = SEVERITIES[fault.severity]
        for name, workload in world.workloads.items():
            failure = world.find_failure(name)
            if workload.role != "task" and failure:
                failures[name] = SEVERITIES["now"]
            elif failure == "exits":
                failures[name] = SEVERITIES["failed"]
        return failures

    def list_foundations(self, name: str) -> set[str]:
        """Return the services that a workload declares, and the faults of all their machines."""
        workload = self.world.workloads.get(name)
        node = workload.node if workload else name.split(":")[1]
        foundations = {
            f"node:{node}" if fault.is_node_lost else fault.alarm
            for fault, _ in self.world.faults
            if fault.reaches_node and fault.node == node
        }
        if workload and workload.needs and workload.declares:
            foundations |= {workload.needs, *self.list_foundations(workload.needs)}
        return foundations - {name}

    def watch(self, seconds: int) -> None:
        for _ in range(seconds // TICK_S):
            count = len(self.world.messages)
            self.world.tick()
            failures = self.list_failures()
            self.known = {name: level for name, level in self.known.items() if name in failures}
            for key in [key for key in self.warned if key[1] not in failures]:
                del self.warned[key]
                self.may_repeat.add(key[0])  # It outlasts the fault that it was named with.
            for message in self.world.messages[count:]:
                self.read(message, failures)
            self.unknown_s = {
                name: self.unknown_s.get(name, 0) + TICK_S
                for name, level in failures.items()
                if not self.is_known(name, level) and not self.is_machine_known(name, level)
            }
            for name, unknown_s in self.unknown_s.items():
                is_task = name in self.world.workloads and self.world.workloads[name].role == "task"
                assert unknown_s <= 2 * DELAY_S + CRON_S * is_task, f"no message names {name}"

    def is_known(self, name: str, level: int) -> bool:
        warnings = [self.warned.get((name, under), 0) for under in self.list_foundations(name)]
        return max([self.known.get(name, 0), *warnings]) >= level

    def is_machine_known(self, name: str, level: int) -> bool:
        """Return True for a second fault of a machine, which may or may not get a message."""
        is_machine_fault = ":node-" in name and not name.startswith(("node:", "disk:", "memory:"))
        levels = [self.known.get(other, 0) for other in self.list_foundations(name)]
        return is_machine_fault and max(levels, default=0) >= level

    def read(self, message: Message, failures: dict[str, int]) -> None:
        affected = message.payload["affected"]
        assert set(affected) <= set(re.findall(r"[\w.-]+", message.text)), "the text omits a name"
        for entry in message.payload["began"]:
            names = self.list_names(entry, affected)
            news = [n for n in names if n in failures and not self.is_known(n, failures[n])]
            is_own = entry["kind"] in OWN_CAUSES and entry["id"] not in self.sent_ids
            assert news or is_own or self.may_repeat & names, f"not news: {entry['what']}"
            self.sent_ids.add(entry["id"])
            self.may_repeat -= names
        for entry in message.payload["began"]:
            level, names = LEVELS[entry["level"]], self.list_names(entry, affected)
            for name in names & failures.keys():
                self.known[name] = max(level, self.known.get(name, 0))
            for name in set(affected) & self.world.workloads.keys():
                for under in self.list_foundations(name) & names:
                    self.warned[name, under] = level

    def list_names(self, entry: dict[str, Any], affected: list[str]) -> set[str]:
        """Return the failures that one cause of a message names. Only five effects are listed."""
        names = {get_name(alarm["id"]) for alarm in (entry, *entry["so"])}
        if len(entry["so"]) == 5:
            names |= set(filter(self.world.find_failure, self.world.workloads.keys() & affected))
        return names


def play(first: Fault, second: Fault, gap_s: int, changes_leader: bool) -> None:
    """Start two faults, and then end the first. The leader may change before each later step."""
    world = World()
    team = Team(world)
    steps = [(world.start, first, gap_s), (world.start, second, 105), (world.end, first, 90)]
    try:
        for number, (act, fault, seconds) in enumerate(steps):
            if number and changes_leader:
                world.change_leader()
                team.unknown_s.clear()  # The delay starts again.
            act(fault)
            team.watch(seconds)
    except AssertionError as error:
        sent = [(message.at_s, message.began) for message in world.messages]
        error.add_note(f"{first.alarm}, {second.alarm}, {gap_s=}, {changes_leader=}: {sent}")
        raise


@pytest.mark.parametrize("kind", AlarmKind)
def test_each_kind_of_alarm_has_a_fault_that_raises_it(kind: AlarmKind) -> None:
    for fault in FAULTS[kind]:
        world = World()
        assert not world.alarms
        world.start(fault)
        world.run(240)
        assert world.alarms[fault.alarm].kind == kind


@pytest.mark.parametrize("first", ALL_FAULTS, ids=lambda fault: fault.alarm)
def test_each_failure_of_two_faults_is_named_once(first: Fault) -> None:
    others = [fault for fault in ALL_FAULTS if fault is not first]
    cases = list(itertools.product(others, TIMINGS))
    random.Random(first.alarm).shuffle(cases)
    for second, (gap_s, changes_leader) in sample_points(cases, stride=110):
        play(first, second, gap_s, changes_leader)

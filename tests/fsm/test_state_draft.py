"""A batch of entries gives the same states as single entries, and readers never see its draft."""

from __future__ import annotations

import pytest

from reconciler.fsm import commands as c
from reconciler.fsm.apply import CommandRejectedError
from reconciler.fsm.codec import LogEntry, encode_log_entry, encode_state_snapshot
from reconciler.fsm.state import State
from reconciler.language.spec import Volume
from reconciler.ledger.replicated_state import MIN_DRAFT_ALLOCATIONS, StateMachine
from reconciler.versioned_structs import UndecodableDataError
from tests.fsm.machine import FsmDriver, make_cluster, make_service

NODES = 8


class RecordingDriver(FsmDriver):
    """A driver that records each entry, with its rejection and the state that it results in."""

    def __init__(self, previous: FsmDriver) -> None:
        self.state, self.now_ms = previous.state, previous.now_ms
        self.initial = previous.state
        self.entries: list[tuple[int, bytes, str]] = []
        self.states = {self.state.index: self.state}

    def submit(self, command: c.AnyCommand) -> str:
        reason = super().submit(command)
        data = encode_log_entry(LogEntry(self.now_ms, command))
        self.entries.append((self.state.index, data, reason))
        self.states[self.state.index] = self.state
        return reason


@pytest.fixture(scope="module")
def log() -> RecordingDriver:
    """Return the entries of two updates in a cluster that is large enough for drafts."""
    cluster = make_cluster(NODES)
    volumes = (Volume(name="data", path="/data", size_bytes=10**9),)
    cluster.deploy(make_service("db", volumes=volumes))
    cluster.deploy(make_service("large", replicas=MIN_DRAFT_ALLOCATIONS), nodes=NODES)
    driver = RecordingDriver(cluster)
    for version in (1, 2):
        specs = [make_service(name, replicas=4, image=f"{name}:v{version}") for name in "ab"]
        driver.deploy(*specs, nodes=NODES)
    assert not driver.submit(c.SetNodeStatus("node-1", "down", "silent"))
    # The volume rejects this command after its allocation has been built.
    assert "volume data" in driver.submit(
        c.ScheduleAlloc(alloc="db-2", service="db", node="node-2", slot=0)
    )
    return driver


def assert_same_state(actual: State, expected: State) -> None:
    assert actual == expected
    assert encode_state_snapshot(actual) == encode_state_snapshot(expected)


@pytest.mark.parametrize("batch_size", [1, 5, 1000])
def test_every_visible_state_equals_that_of_single_entries_and_never_changes(
    log: RecordingDriver, batch_size: int
) -> None:
    machine, visible = StateMachine(), []
    machine.load_snapshot(encode_state_snapshot(log.initial))
    for start in range(0, len(log.entries), batch_size):
        entries = log.entries[start : start + batch_size]
        with machine.batch(len(entries)):
            for index, data, reason in entries:
                result = machine.apply(index, data)
                assert (result.reason if isinstance(result, CommandRejectedError) else "") == reason
                visible.append(machine.state)
        assert machine.state.index == index
    for state in (*visible, machine.state):
        assert_same_state(state, log.states[state.index])
    has_skipped_states = len({state.index for state in visible}) < len(visible)
    assert has_skipped_states == (batch_size > 1)


def test_entries_before_an_undecodable_entry_become_visible(log: RecordingDriver) -> None:
    machine, entries = StateMachine(), log.entries[:10]
    machine.load_snapshot(encode_state_snapshot(log.initial))
    last_index = entries[-1][0]

    def apply_batch() -> None:
        with machine.batch(len(entries) + 1):
            for index, data, _ in entries:
                machine.apply(index, data)
            machine.apply(last_index + 1, b"\xff")

    with pytest.raises(UndecodableDataError):
        apply_batch()
    assert_same_state(machine.state, log.states[last_index])


def test_replay_in_batches_does_not_move_the_visible_state_backwards(log: RecordingDriver) -> None:
    machine = StateMachine()
    machine.state = latest = log.state
    machine.reset()
    machine.load_snapshot(encode_state_snapshot(log.initial))
    for start in range(0, len(log.entries), 10):
        assert machine.state is latest
        with machine.batch(10):
            for index, data, _ in log.entries[start : start + 10]:
                machine.apply(index, data)
    assert machine.state is not latest
    assert_same_state(machine.state, latest)

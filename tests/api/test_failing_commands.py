"""A bug in the handler of a log command fails that command, and no other."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path

import pytest

from reconciler.fsm import apply_secrets
from reconciler.fsm import commands as c
from reconciler.fsm.codec import LogEntry, encode_log_entry
from reconciler.fsm.state import State
from reconciler.ledger import trial_runs
from reconciler.ledger.draft_ledger import DraftLedger
from reconciler.ledger.replicated_state import CommandFailedError, Ledger, StateMachine
from reconciler.raft.errors import CommandTooLargeError, LogFailedError
from tests.api.cluster import ApiTestCluster
from tests.executor.raft_cluster import raft_cluster
from tests.support.fake_replica import memory_ledger


def plant_bug(monkeypatch: pytest.MonkeyPatch, is_due: Callable[[State], bool]) -> list[str]:
    """Make setting the secret `planted` raise. Return the names for which the handler has run."""
    handler = apply_secrets.set_secret
    names: list[str] = []

    def set_secret(state: State, command: c.SetSecret) -> State:
        names.append(command.name)
        if command.name == "planted" and is_due(state):
            raise KeyError("hunter2")
        return handler(state, command)

    monkeypatch.setattr(apply_secrets, "set_secret", set_secret)
    return names


def make_command(name: str, value: bytes = b"x") -> c.SetSecret:
    return c.SetSecret(name, b"0" * 12, value)


async def propose_at_once(ledger: Ledger, *commands: c.SetSecret) -> list[type]:
    """Return the type of each command's result, which is `int` if it was committed."""
    results = await asyncio.gather(*map(ledger.propose_command, commands), return_exceptions=True)
    return [type(result) for result in results]


@pytest.mark.parametrize("node", [0, 1], ids=["leader", "follower"])
async def test_failing_command_writes_nothing_and_raises_an_alarm(
    two_nodes: ApiTestCluster, monkeypatch: pytest.MonkeyPatch, node: int
) -> None:
    plant_bug(monkeypatch, lambda _: True)
    api = two_nodes.client(node)
    response = await api.put("/v1/secrets/planted", json={"value": "v"})
    assert response.status_code == 500
    assert "the command SetSecret failed" in response.json()["detail"]
    assert not any(b"planted" in entry for entry in two_nodes.log.entries)

    assert (await api.put("/v1/secrets/other", json={"value": "v"})).is_success
    alarms = await api.get("/v1/alarms")
    subjects = [row["subject"] for row in alarms.json()["alarms"] if row["kind"] == "internal"]
    assert subjects == ["SetSecret"]
    assert "hunter2" not in response.text + alarms.text


async def test_rejected_command_raises_no_alarm(cluster: ApiTestCluster) -> None:
    command = c.RequeueBackupJob("data", "job")
    await asyncio.gather(cluster.nodes[0].ledger.propose_command(command), return_exceptions=True)
    assert "internal" not in (await cluster.client().get("/v1/alarms")).text


async def test_command_is_tried_after_those_that_are_not_committed_yet(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Also in a long queue, and when Raft's own entries have taken indexes after an election."""
    plant_bug(monkeypatch, lambda state: "last" in state.secrets)
    monkeypatch.setattr(trial_runs, "MAX_KEPT_ROWS", 100)
    many = [make_command(f"s{number}") for number in range(50)]
    commands = [make_command(name) for name in ("planted", "last", "planted", "after")]
    async with raft_cluster(tmp_path, 3, founders=3) as cluster:
        first = await cluster.leader()
        await first.replica.transfer_leadership()
        await cluster.until(lambda: cluster.leading() not in (None, first), "another leader")
        ledger = (await cluster.leader()).ledger
        results = await propose_at_once(ledger, *many, *commands)
        assert results == [int] * len(many) + [int, int, CommandFailedError, int]
        await cluster.until(
            lambda: all(node.ledger.state == ledger.state for node in cluster.nodes.values()),
            "the same state on all nodes",
        )


async def test_command_that_was_not_written_is_no_part_of_later_trials(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    plant_bug(monkeypatch, lambda state: "huge" not in state.secrets)
    async with raft_cluster(tmp_path, 1) as cluster:
        commands = make_command("a"), make_command("huge", bytes(4 << 20)), make_command("planted")
        results = await propose_at_once((await cluster.leader()).ledger, *commands)
        assert results == [int, CommandTooLargeError, CommandFailedError]


async def test_leader_applies_each_command_once(monkeypatch: pytest.MonkeyPatch) -> None:
    names = plant_bug(monkeypatch, lambda _: False)
    ledger, _ = memory_ledger()
    await propose_at_once(ledger, *map(make_command, "abc"))
    assert names == sorted(ledger.state.secrets) == ["a", "b", "c"]


async def test_command_that_no_node_could_decode_is_not_written() -> None:
    ledger, replica = memory_ledger()
    with pytest.raises(CommandFailedError, match="ExtendDeployWatch"):
        await ledger.propose_command(c.ExtendDeployWatch("d-1", 1.5))  # type: ignore[arg-type]
    assert not replica.entries


async def test_failing_step_of_a_cluster_file_raises_the_alarm(
    cluster: ApiTestCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    plant_bug(monkeypatch, lambda _: True)
    ledger = cluster.nodes[0].ledger
    with pytest.raises(CommandFailedError):
        await DraftLedger(ledger, ledger.state).propose_command(make_command("planted"))
    assert "command SetSecret" in (await cluster.client().get("/v1/alarms")).text


def test_committed_entry_that_raises_is_not_skipped(monkeypatch: pytest.MonkeyPatch) -> None:
    plant_bug(monkeypatch, lambda _: True)
    machine = StateMachine()
    with pytest.raises(LogFailedError, match=r"command SetSecret: .* \(at Raft log entry 1\)"):
        machine.apply(1, encode_log_entry(LogEntry(1, make_command("planted"))))
    assert machine.state.index == 0

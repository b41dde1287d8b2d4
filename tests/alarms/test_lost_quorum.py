"""A lost quorum is reported once it is back, and nothing else is taken for one."""

from __future__ import annotations

from pathlib import Path

import pytest

from reconciler.alarms.due_notifications import ReceiverTracker
from reconciler.alarms.quorum_announcements import list_quorum_announcements
from reconciler.alarms.rollback_announcements import RollbackAnnouncement
from reconciler.executor.rpc.leaderless_periods import LeaderlessPeriod
from reconciler.fsm.state_records import SentNotification
from reconciler.raft.leaderless_history import LeaderlessHistory
from tests.alarms.world import RECEIVER, START_MS
from tests.raft.cluster import running_cluster
from tests.support.wait import wait_until

Statuses = list[tuple[int, int | None]]
"""What one agent has seen since it started: the time, and its leader's term or None."""
SURVIVOR: Statuses = [(1, 1), (100, None), (190, 2)]


def announce(statuses: dict[str, Statuses], voters: str, now_s: int) -> list[RollbackAnnouncement]:
    periods = {}
    for node, changes in statuses.items():
        history = LeaderlessHistory()
        for at_s, term in changes:
            history.observe("leader" if term else None, term or 0, at_s)
        periods[node] = [
            LeaderlessPeriod(term, START_MS + 1000 * lost if lost else 0, START_MS + 1000 * found)
            for term, lost, found in history.periods
        ]
    return list(list_quorum_announcements("mill", periods, voters, START_MS + 1000 * now_s))


@pytest.mark.parametrize(
    ("statuses", "voters"),
    [
        pytest.param({"a": SURVIVOR, "b": [(185, None), (190, 2)]}, "abc", id="power cut"),
        pytest.param({"a": SURVIVOR, "b": SURVIVOR, "c": SURVIVOR}, "abc", id="partition"),
        pytest.param({"a": SURVIVOR, "b": [(190, 2)]}, "b", id="only voter of two nodes"),
        pytest.param({"a": [*SURVIVOR, (195, 3)], "b": [(190, 2), (195, 3)]}, "abc", id="handover"),
        pytest.param(
            {"a": SURVIVOR, "b": [(190, 2)], "c": [(1, 1), (20, None), (250, 2)]},
            "abc",
            id="earlier cut",
        ),
    ],
)
def test_lost_quorum_is_sent_once_with_its_duration(
    statuses: dict[str, Statuses], voters: str
) -> None:
    records: list[SentNotification] = []
    texts = []
    for now_s in (300, 305, 900):  # each time under a new leader
        tracker = ReceiverTracker("team webhook", 30)
        tracker.observe([], records, START_MS + 1000 * now_s, now_s)
        announcements = announce(statuses, voters, now_s)
        if message := tracker.build_due_notification(RECEIVER, "mill", frozenset(), announcements):
            records += message.told
            texts += [group.root.summary for group in message.began] + list(message.over)
    assert texts == ["the cluster had no quorum for 90 s, and has one again"]


@pytest.mark.parametrize(
    ("statuses", "voters"),
    [
        pytest.param({"a": [(1, 1), (188, None), (190, 2)], "b": [(190, 2)]}, "abc", id="election"),
        pytest.param({"a": [(100, None), (190, 2)]}, "a", id="restart of a single node"),
        pytest.param({"a": [(1, None), (190, 1)], "b": [(190, 1)]}, "abc", id="slow first start"),
        pytest.param({"a": [(1, 1), (100, None), (190, 1)], "b": [(190, 1)]}, "abc", id="cut off"),
        pytest.param(
            {"a": SURVIVOR, "b": [(1, 1), (189, 2)], "c": [(190, 2)]},
            "abc",
            id="cut off in an upgrade",
        ),
        pytest.param(
            {"a": SURVIVOR, "b": [(110, 2)], "c": [(110, 2)]},
            "abc",
            id="cut off while both others restart",
        ),
        pytest.param({"a": SURVIVOR, "b": [], "c": []}, "abc", id="cut off from older versions"),
    ],
)
def test_other_leaderless_time_is_no_lost_quorum(
    statuses: dict[str, Statuses], voters: str
) -> None:
    assert announce(statuses, voters, 300) == []


async def test_replicas_record_when_they_lost_and_found_a_leader(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, 3) as cluster:
        survivor = await cluster.wait_for_leader()
        others = [cluster.name_of(replica) for replica in cluster.followers()]
        await cluster.stop(*others)
        await wait_until(lambda: survivor.leader is None, "the leader steps down")
        await cluster.start(others[0])
        restarted = cluster.replicas[others[0]]
        await wait_until(lambda: survivor.leader and restarted.leader, "both know a leader")
        term, lost_s, _ = restarted.leaderless_history.periods[0]
        assert lost_s is None
        ((lost_s, found_s),) = [p[1:] for p in survivor.leaderless_history.periods if p[0] == term]
        assert lost_s < found_s

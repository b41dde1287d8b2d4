"""A clock that was wrong leaves no times in the future, and deletes nothing."""

from __future__ import annotations

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from pathlib import Path

import msgspec
import pytest

from reconciler.executor.agent.backups.restic import ResticSnapshot, order_tags, sort_snapshots
from reconciler.executor.leader.clock_correction import UNEXPLAINED_WAIT_S, is_correction_justified
from reconciler.fsm import commands as c
from reconciler.fsm.apply import apply
from reconciler.fsm.apply_clock import DEADLINE_FIELDS, FIXED_FIELDS, find_future_times
from reconciler.fsm.codec import LogEntry, decode_state_snapshot, encode_state_snapshot
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Token
from reconciler.pki.certificates import NodeIdentity, create_ca, issue_tls_identity, write_identity
from reconciler.util import clock_jumps
from reconciler.util.clock import FakeClock
from reconciler.util.clock_jumps import ClockJumpTracker
from tests.alarms.active_alarms import active_alarms
from tests.plan.cluster import PlanningCluster, make_service

START_MS, HOUR_MS, DAY_MS = FakeClock().wall_ms(), 3_600_000, 86_400_000
NOW_MS = START_MS + 600_000


def set_time(cluster: PlanningCluster, time_ms: int) -> None:
    entry = LogEntry(time_ms, c.RecordTokenUse(()))
    cluster.state, _ = apply(cluster.state, cluster.state.index + 1, entry)


def create_token(cluster: PlanningCluster, letter: str, lifetime_ms: int) -> None:
    expires_ms = cluster.state.time_ms + 1 + lifetime_ms
    cluster.submit(c.CreateToken(Token(id=letter, sha256=letter * 64, expires_ms=expires_ms)))


@pytest.fixture
def ahead() -> PlanningCluster:
    """Return a cluster that was used before and while its clock was a month ahead."""
    cluster = PlanningCluster(State(time_ms=START_MS))
    cluster.add_node("node-1", 1)
    cluster.deploy(make_service("web"))
    create_token(cluster, "a", 90 * DAY_MS)
    set_time(cluster, START_MS + 30 * DAY_MS)
    cluster.deploy(make_service("web", port=2))
    cluster.set_secret("key")
    create_token(cluster, "b", HOUR_MS)
    cluster.submit(c.SilenceAlarm("service", HOUR_MS))
    return cluster


def correct(state: State) -> State:
    corrected, rejection = apply(state, state.index + 1, LogEntry(NOW_MS, c.CorrectClock(NOW_MS)))
    assert rejection is None
    return corrected


def test_correction_leaves_no_event_in_the_future_and_keeps_their_order(
    ahead: PlanningCluster,
) -> None:
    before, state = ahead.state, correct(ahead.state)
    assert state.time_ms == NOW_MS
    assert find_future_times(state, NOW_MS).last_ms == 0
    times = [event.at_ms for event in state.events_after(0)]
    assert times == sorted(times)
    first, second = state.deploys.values()
    assert first == before.deploys[first.id]
    assert second.deadline_ms - second.started_ms == 60_000
    assert decode_state_snapshot(encode_state_snapshot(state)) == state
    assert apply(state, state.index + 1, LogEntry(NOW_MS, c.CorrectClock(NOW_MS)))[1] is not None


def test_tokens_and_silences_keep_their_intended_lifetimes(ahead: PlanningCluster) -> None:
    state = correct(ahead.state)
    assert state.tokens["a"] == ahead.state.tokens["a"]
    assert state.tokens["b"].expires_ms == pytest.approx(NOW_MS + HOUR_MS, abs=10)
    assert state.silences["service"] == NOW_MS + HOUR_MS


def test_alarm_names_the_clock_until_the_correction(ahead: PlanningCluster) -> None:
    (alarm,) = active_alarms(ahead, later_ms=NOW_MS - ahead.state.time_ms).values()
    assert "the clock is 30 days behind" in alarm.summary
    ahead.state = correct(ahead.state)
    assert active_alarms(ahead) == {}


def test_only_a_clock_that_explains_the_records_is_believed_at_once(ahead: PlanningCluster) -> None:
    def is_believed(now_ms: int, waited_s: float = 0.0) -> bool:
        return is_correction_justified(find_future_times(ahead.state, now_ms), now_ms, waited_s)

    assert is_believed(NOW_MS)
    assert not is_believed(START_MS - DAY_MS)
    assert is_believed(START_MS - DAY_MS, UNEXPLAINED_WAIT_S)
    assert not is_believed(START_MS - 3650 * DAY_MS, 100 * UNEXPLAINED_WAIT_S)
    set_time(ahead, START_MS + 60 * DAY_MS)  # The later records cover more than the gap allows.
    assert not is_believed(NOW_MS)


def iter_field_names(kind: object, seen: set[type]) -> Iterator[str]:
    if isinstance(kind, msgspec.inspect.StructType):
        if kind.cls not in seen:
            seen.add(kind.cls)
            for field in kind.fields:
                yield field.name
                yield from iter_field_names(field.type, seen)
    elif isinstance(kind, msgspec.inspect.Type):
        for part in msgspec.structs.astuple(kind):
            for item in part if isinstance(part, tuple) else (part,):
                yield from iter_field_names(item, seen)


def test_every_stored_time_that_sounds_like_a_deadline_is_listed() -> None:
    """Any other time in the future counts as an event that a wrong clock recorded."""
    names = set(iter_field_names(msgspec.inspect.type_info(State), set()))
    assert "watch_until_ms" in names
    assert {
        name
        for name in names
        if name.endswith("_ms")
        and {"until", "deadline", "expires", "next", "retry", "ends"} & set(name.split("_"))
    } <= DEADLINE_FIELDS | FIXED_FIELDS


def test_backups_keep_their_order_although_one_is_dated_in_the_future() -> None:
    def make_snapshot(name: str, at_ms: int, tags: tuple[str, ...] = ()) -> ResticSnapshot:
        return ResticSnapshot(name, name, datetime.fromtimestamp(at_ms / 1000, UTC), tags)

    stored = [make_snapshot("before", START_MS), make_snapshot("ahead", START_MS + 30 * DAY_MS)]
    for day in (1, 2, 31):
        now_ms = START_MS + day * DAY_MS
        tags = order_tags(sort_snapshots(stored, now_ms), now_ms)
        stored.append(make_snapshot(f"day {day}", now_ms, tags))
        listed = sort_snapshots(reversed(stored), now_ms)
        assert [item.id for item in listed] == [item.id for item in stored]
        assert max(item.started_at_ms for item in listed) == now_ms
    assert tags == ()


def test_retention_follows_a_forward_jump_only_once_it_has_lasted_for_a_day() -> None:
    tracker = ClockJumpTracker(START_MS, 0)

    def measure(uptime_ms: int, offset_ms: int) -> int:
        return tracker.measure_unconfirmed_jump_ms(START_MS + uptime_ms + offset_ms, uptime_ms)

    assert measure(100 * DAY_MS, 5_000) == 0
    assert measure(101 * DAY_MS, 30 * DAY_MS + 5_000) == 30 * DAY_MS
    assert measure(101 * DAY_MS + HOUR_MS, 0) == 0
    assert measure(102 * DAY_MS, 30 * DAY_MS) == 30 * DAY_MS
    assert measure(103 * DAY_MS - 1, 30 * DAY_MS) == 30 * DAY_MS
    assert measure(103 * DAY_MS, 30 * DAY_MS) == 0


def test_node_certificate_issued_after_a_jump_stays_valid_once_that_is_corrected(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    true_time = datetime.now(UTC) - timedelta(days=1000)
    monkeypatch.setattr(clock_jumps, "_system_tracker", None)  # restores it afterwards
    authority = create_ca()
    write_identity(tmp_path / "plain", issue_tls_identity(authority, "node-1"))
    clock_jumps.watch_system_clock(round(true_time.timestamp() * 1000))
    write_identity(tmp_path / "jumped", issue_tls_identity(authority, "node-1"))
    assert NodeIdentity("node-1", tmp_path / "plain", lambda: true_time).is_not_yet_valid()
    assert not NodeIdentity("node-1", tmp_path / "jumped", lambda: true_time).is_not_yet_valid()
    assert NodeIdentity("node-1", tmp_path / "jumped").seconds_until_renewal() > 200 * 86_400

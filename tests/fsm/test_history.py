"""The cluster's event history stays complete and ordered in its chunks, however long it grows."""

from __future__ import annotations

from itertools import pairwise

import msgspec
import pytest

from reconciler.fsm import commands as c
from reconciler.fsm.apply_cluster import MIN_RETAINED_EVENTS
from reconciler.fsm.apply_helpers import emit_event
from reconciler.fsm.codec import decode_state_snapshot, encode_state_snapshot
from reconciler.fsm.events import ClusterEventData, Event
from reconciler.fsm.state import EVENT_CHUNK_SIZES, State
from reconciler.fsm.state_records import PinnedSecretVersion
from tests.fsm.machine import make_cluster, make_service


def append_events(state: State, count: int) -> State:
    """Return the state with `count` more events, one per log entry."""
    for index in range(state.index + 1, state.index + 1 + count):
        state = msgspec.structs.replace(state, index=index)
        state = emit_event(state, "", ClusterEventData(kind="secret_set", subject="s"))
    return state


def event_indexes(state: State) -> list[int]:
    return [event.index for chunk in state.events for event in chunk]


@pytest.mark.parametrize("count", [1, 15, 16, 17, 255, 256, 257, 271, 272, 273, 9_000])
def test_every_event_is_stored_once_in_order(count: int) -> None:
    state = append_events(State(), count)
    assert event_indexes(state) == list(range(1, count + 1))
    for after in (0, count // 2, count - 1, count):
        assert [event.index for event in state.events_after(after)] == [
            *range(after + 1, count + 1)
        ]


def test_event_chunks_stay_few_and_last_chunk_stays_small() -> None:
    state = State()
    for _ in range(90):
        state = append_events(state, 100)
        sizes = [len(chunk) for chunk in state.events]
        assert all(before >= after for before, after in pairwise(sizes))
        assert set(sizes[:-1]) <= set(EVENT_CHUNK_SIZES)
        assert sizes[-1] <= EVENT_CHUNK_SIZES[0]
        assert len(sizes) <= len(event_indexes(state)) // EVENT_CHUNK_SIZES[-1] + 17


def test_history_with_other_chunk_sizes_can_be_extended() -> None:
    events = tuple(
        Event(index, 0, "", ClusterEventData(kind="k", subject="s")) for index in range(1, 601)
    )
    state = State(index=600, events=(events[:256], events[256:512], events[512:]))
    assert event_indexes(append_events(state, 3_000)) == list(range(1, 3_601))


def test_history_restored_from_snapshot_grows_like_original() -> None:
    state = append_events(State(), 1_500)
    assert append_events(decode_state_snapshot(encode_state_snapshot(state)), 700) == append_events(
        state, 700
    )


def test_trim_keeps_newest_events_and_drops_old_ones() -> None:
    machine = make_cluster()
    machine.state = append_events(machine.state, MIN_RETAINED_EVENTS + 5 * EVENT_CHUNK_SIZES[-1])
    before = event_indexes(machine.state)
    machine.submit(c.Trim(machine.now_ms + 1))
    after = event_indexes(machine.state)
    assert after == before[-len(after) :]
    assert MIN_RETAINED_EVENTS <= len(after) <= MIN_RETAINED_EVENTS + EVENT_CHUNK_SIZES[-1]


def test_old_secret_versions_are_dropped_unless_pinned() -> None:
    machine = make_cluster()
    set_secret = c.SetSecret(name="db", nonce=b"n" * 12, sealed=b"s")
    machine.submit(set_secret)
    machine.submit(set_secret)
    machine.deploy(make_service(), secrets=(PinnedSecretVersion("db", 2),))
    for _ in range(30):
        machine.submit(set_secret)
    versions = [secret_version.version for secret_version in machine.state.secrets["db"].versions]
    assert versions == [2, *range(13, 33)]

"""Fuzzing: arbitrary journal bytes and peer frames are either decoded correctly or rejected."""

from __future__ import annotations

import contextlib

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from reconciler.raft import journal, messages
from reconciler.raft.disk import replace_file_atomically
from reconciler.raft.errors import LogCorruptError
from reconciler.raft.journal import Journal, RaftEntry
from reconciler.raft.settings_and_members import Membership, RaftMember
from reconciler.versioned_structs import DECODE_ERRORS
from tests.raft.helpers import journal_bytes, make_entry, write_batches
from tests.sim.disk import SimDisk
from tests.support.fuzz import fuzz_settings, mutated

pytestmark = pytest.mark.stored_data


def journal_file(batches: int) -> bytes:
    disk, _ = write_batches(batches)
    return journal_bytes(disk).rstrip(b"\0")


FILES = [journal_file(batches) for batches in (1, 4)] + [
    journal.encode_journal_file(3, "node-2", [make_entry(index, 2) for index in range(7, 12)])
]
ENTRIES = [journal.recover_journal_contents(data, "x").entries for data in FILES]


@fuzz_settings(300)
@given(st.one_of(st.tuples(st.just(n), mutated([data])) for n, data in enumerate(FILES)))
@example((0, FILES[0].replace(journal.encode_entry(83, make_entry(1)), b"")))
def test_mutated_journal_is_rejected_or_yields_original_prefix(case: tuple[int, bytes]) -> None:
    """Each file is mutated with its own bytes only: a whole record of another journal is valid."""
    file_number, data = case
    original = ENTRIES[file_number]
    with contextlib.suppress(LogCorruptError):
        entries = journal.recover_journal_contents(data, "x").entries
        skipped = original.index(entries[0]) if entries else 0
        assert entries == original[skipped : skipped + len(entries)]
        if skipped:  # it looks compacted, but no snapshot covers the gap
            disk = SimDisk("node-1")
            replace_file_atomically(disk, journal.JOURNAL_FILE, (data,))
            with pytest.raises(LogCorruptError, match="are missing"):
                journal.check_no_gap_after_snapshot(Journal(disk), original[0].index, "x")


NUMBERS = st.sampled_from([0, 1, 2, 3, 11, 60, 1 << 31, (1 << 64) - 1])


@fuzz_settings(300)
@given(
    st.lists(
        st.tuples(
            st.sampled_from(
                [
                    journal.ENTRY_RECORD,
                    journal.TRUNCATE_RECORD,
                    journal.VOTE_RECORD,
                    journal.BASE_RECORD,
                ]
            ),
            NUMBERS,
            NUMBERS,
            NUMBERS,
            st.binary(max_size=6),
        ),
        max_size=8,
    )
)
def test_arbitrary_records_are_rejected_or_yield_consecutive_entries(
    parts: list[tuple[int, int, int, int, bytes]],
) -> None:
    data = journal.MAGIC + b"".join(journal.encode_record(*part) for part in parts)
    with contextlib.suppress(LogCorruptError):
        state = journal.recover_journal_contents(data, "x")
        indices = [item.index for item in state.entries]
        assert indices == list(range(indices[0], indices[0] + len(indices))) if indices else True


MESSAGES: list[messages.RaftMessage] = [
    messages.RequestVote(3, 7, 2),
    messages.VoteGranted(3),
    messages.TimeoutNow(3),
    messages.PreVote(4, 7, 2),
    messages.AppendEntries(3, 9, 6, 6, 2, [RaftEntry(b"\0x", 7, 3), RaftEntry(b"", 8, 3)]),
    messages.AppendResponse(3, 9, 9, True, False),
    messages.SnapshotChunk(3, 1, 7, 3, 100, 50, b"half"),
    messages.PreVoteReply(4, False, 3),
    messages.HigherTermNotice(5),
    messages.TermRequest(0, 1),
    messages.TermResponse(5, 1, Membership((RaftMember("node-1", "10.0.0.1", 4401),))),
]


@fuzz_settings(400)
@given(mutated([messages.encode_raft_message(message) for message in MESSAGES]))
def test_mutated_frame_round_trips_or_raises_decoding_error(data: bytes) -> None:
    with contextlib.suppress(*DECODE_ERRORS):
        message = messages.decode_raft_message(data)
        assert messages.decode_raft_message(messages.encode_raft_message(message)) == message


def test_valid_messages_and_journal_round_trip() -> None:
    assert [
        messages.decode_raft_message(messages.encode_raft_message(message)) for message in MESSAGES
    ] == MESSAGES
    disk, _ = write_batches(4)
    assert Journal(disk).slice_entries_by_position(slice(None)) == ENTRIES[1]

"""The journal keeps everything that was synced and rejects corrupt files."""

from __future__ import annotations

import contextlib
import random
from dataclasses import dataclass
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from reconciler.raft import journal as records
from reconciler.raft.disk import OsDisk
from reconciler.raft.errors import LogCorruptError, LogFailedError
from reconciler.raft.journal import JOURNAL_FILE, Journal, RaftEntry
from tests.raft.helpers import journal_bytes, make_entry, write_batches
from tests.sim.disk import SimDisk

pytestmark = pytest.mark.stored_data


def disk_with_journal(data: bytes) -> SimDisk:
    disk = SimDisk("node-1")
    disk.create(JOURNAL_FILE).write_at(0, data)
    return disk


def test_synced_entries_survive_power_cut() -> None:
    disk, _ = write_batches(4)
    disk.crash(random.Random(1))
    journal = Journal(disk)
    assert journal.slice_entries_by_position(slice(None)) == [
        make_entry(index) for index in range(1, 13)
    ]


def test_term_and_vote_are_durable_when_store_vote_returns() -> None:
    disk = SimDisk("node-1")
    Journal(disk).store_term_and_vote(7, "node-2")
    disk.crash(random.Random(1))
    journal = Journal(disk)
    assert (journal.term, journal.voted_for) == (7, "node-2")


def test_journal_torn_at_any_length_recovers_a_clean_prefix() -> None:
    disk, ends = write_batches(8)
    data = journal_bytes(disk)
    for length in range(ends[0], ends[-1] + 1):
        journal = Journal(disk_with_journal(data[:length] + bytes(64)))
        entries = journal.slice_entries_by_position(slice(None))
        assert entries == [make_entry(index + 1) for index in range(len(entries))]
        synced = sum(end <= length for end in ends[1:])
        assert len(entries) >= 3 * synced, "a whole batch before the tear is kept"


def test_bit_flip_before_last_batch_is_reported_at_its_record() -> None:
    disk, ends = write_batches(6)
    data = journal_bytes(disk)
    starts = []
    offset = len(records.MAGIC)
    while (record := records.decode_record(data, offset)) is not None:
        starts.append(offset)
        offset = record.end
    for position in range(ends[-2]):
        damaged = bytearray(data)
        damaged[position] ^= 1 << (position % 8)
        with pytest.raises(LogCorruptError) as caught:
            Journal(disk_with_journal(bytes(damaged)))
        assert caught.value.path == f"node-1/{JOURNAL_FILE}"
        assert caught.value.offset_bytes == max((s for s in starts if s <= position), default=0)


def test_bit_flip_in_last_batch_is_rejected_after_clean_close() -> None:
    disk, ends = write_batches(2)
    Journal(disk).close()
    disk.flip(JOURNAL_FILE, ends[-1] - 1, 0x10)
    with pytest.raises(LogCorruptError):
        Journal(disk)


def test_rewritten_file_truncated_below_base_length_is_rejected() -> None:
    disk, _ = write_batches(4)
    journal = Journal(disk)
    journal.compact(7)
    data = journal_bytes(disk)
    with pytest.raises(LogCorruptError):
        Journal(disk_with_journal(data[: journal.size_bytes - 1]))


def test_empty_journal_file_is_rejected() -> None:
    with pytest.raises(LogCorruptError) as caught:
        Journal(disk_with_journal(b""))
    assert caught.value.offset_bytes == 0


@given(st.randoms(use_true_random=False), st.integers(1, 12))
def test_torn_last_batch_loses_no_synced_entry(rng: random.Random, unsynced: int) -> None:
    disk, _ = write_batches(3)
    journal = Journal(disk)
    for index in range(10, 10 + unsynced):
        journal.append(RaftEntry(rng.randbytes(rng.randrange(1, 900)), index, 1))
    with_fault = disk
    with_fault.broken = True  # the write arrives in the cache, the sync fails
    with pytest.raises(LogFailedError):
        journal.sync()
    disk.broken = False
    disk.crash(rng)
    entries = Journal(disk).slice_entries_by_position(slice(None))
    assert entries[:9] == [make_entry(index) for index in range(1, 10)]
    assert [item.index for item in entries] == list(range(1, len(entries) + 1))


@pytest.mark.parametrize("fault", ["full", "broken"])
def test_failed_write_closes_journal_permanently(fault: str) -> None:
    disk, _ = write_batches(1)
    journal = Journal(disk)
    setattr(disk, fault, True)
    journal.append(make_entry(4))
    with pytest.raises(LogFailedError) as caught:
        journal.sync()
    assert f"node-1/{JOURNAL_FILE}" in str(caught.value)
    setattr(disk, fault, False)
    with pytest.raises(LogFailedError, match="cannot write"):
        journal.sync()
    journal.close_without_sync()
    assert Journal(disk).last_entry.index >= 3


def test_group_commit_syncs_many_entries_once() -> None:
    disk = SimDisk("node-1")
    journal = Journal(disk)
    before = disk.syncs
    for index in range(1, 101):
        journal.append(make_entry(index))
    journal.sync()
    journal.sync()
    assert disk.syncs - before == 1


def test_log_directory_is_private_and_locked(tmp_path: Path) -> None:
    disk = OsDisk(tmp_path / "log")
    journal = Journal(disk)
    journal.append(make_entry(1))
    journal.sync()
    assert (tmp_path / "log").stat().st_mode & 0o777 == 0o700
    assert (tmp_path / "log" / JOURNAL_FILE).stat().st_mode & 0o777 == 0o600
    with pytest.raises(LogFailedError, match="another process"):
        OsDisk(tmp_path / "log")
    journal.close()
    disk.close()
    reopened = OsDisk(tmp_path / "log")
    journal = Journal(reopened)
    assert journal.last_entry == make_entry(1)
    journal.close()
    reopened.close()


@dataclass(frozen=True)
class JournalView:
    entries: tuple[RaftEntry, ...]
    term: int
    vote: str | None


def view_of(journal: Journal) -> JournalView:
    return JournalView(
        tuple(journal.slice_entries_by_position(slice(None))), journal.term, journal.voted_for
    )


OPERATIONS = st.lists(
    st.sampled_from(["append", "append", "append", "cut", "vote", "sync", "compact", "reset"]),
    max_size=40,
)


@settings(max_examples=300)
@given(OPERATIONS, st.randoms(use_true_random=False))
def test_crash_recovers_a_state_at_or_after_last_sync(
    operations: list[str], rng: random.Random
) -> None:
    disk = SimDisk("node-1")
    journal = Journal(disk)
    journal.append(make_entry(1))
    journal.sync()
    possible = [view_of(journal)]  # since the last sync, in order
    for operation in operations:
        first, last = journal.first_index, journal.last_entry
        match operation:
            case "append":
                journal.append(make_entry(last.index + 1, journal.term or 1))
            case "cut" if last.index > first:
                journal.truncate_from(rng.randint(first + 1, last.index))
            case "vote":
                journal.store_term_and_vote(
                    max(journal.term, last.term) + 1, rng.choice(["node-2", None])
                )
            case "sync":
                journal.sync()
            case "compact":
                journal.compact(rng.randint(first, last.index))
            case "reset":
                journal.reset(make_entry(last.index + 5, last.term))
        if not journal.has_unsynced_records:
            possible.clear()
        possible.append(view_of(journal))
    journal.close_without_sync()
    disk.crash(rng)
    assert view_of(Journal(disk)) in possible


def decode_entries_naively(data: bytes) -> list[RaftEntry]:
    """Return a file's entries by decoding one record at a time, up to the first invalid one."""
    entries: list[RaftEntry] = []
    offset = len(records.MAGIC)
    while (record := records.decode_record(data, offset)) is not None:
        if record.kind == records.ENTRY_RECORD:
            entries.append(RaftEntry(record.payload, record.index, record.term))
        elif record.kind == records.TRUNCATE_RECORD:
            del entries[record.index - entries[0].index :]
        offset = record.end
    return entries


@settings(max_examples=200)
@given(OPERATIONS, st.integers(1, 3), st.randoms(use_true_random=False))
def test_repeated_reopening_preserves_contents_and_detects_corruption(
    operations: list[str], reopen_count: int, rng: random.Random
) -> None:
    disk = SimDisk("node-1")
    journal = Journal(disk)
    journal.append(make_entry(1))
    for operation in operations:
        first, last = journal.first_index, journal.last_entry
        match operation:
            case "cut" if last.index > first:
                journal.truncate_from(rng.randint(first + 1, last.index))
            case "vote":
                journal.store_term_and_vote(
                    max(journal.term, last.term) + 1, rng.choice(["node-2", None])
                )
            case "sync":
                journal.sync()
            case _:
                term = max(journal.term, last.term)
                journal.append(RaftEntry(rng.randbytes(rng.randrange(90)), last.index + 1, term))
    journal.sync()
    expected = view_of(journal)
    journal.close_without_sync()
    for _ in range(reopen_count):
        journal = Journal(disk)
        assert view_of(journal) == expected
        journal.close_without_sync()
    data = journal_bytes(disk)
    assert decode_entries_naively(data) == list(expected.entries)
    assert len(data) == journal.size_bytes
    damaged = bytearray(data)
    damaged[rng.randrange(len(data))] ^= 1 << rng.randrange(8)
    with pytest.raises(LogCorruptError):
        Journal(disk_with_journal(bytes(damaged)))
    with pytest.raises(LogCorruptError):
        Journal(disk_with_journal(data[: rng.randrange(len(data))]))


@pytest.mark.parametrize("wrong", ["index", "term", "batch", "length"])
def test_valid_record_out_of_sequence_is_rejected(wrong: str) -> None:
    disk, ends = write_batches(3)
    record = {
        "index": records.encode_entry(ends[-1], make_entry(11)),
        "term": records.encode_entry(ends[-1], make_entry(10, term=0)),
        "batch": records.encode_entry(ends[-1] + 1, make_entry(10)),
        "length": records.encode_entry(ends[-1], make_entry(10))[:-1],
    }[wrong]
    data = journal_bytes(disk)[: ends[-1]] + record
    if wrong == "length":  # a torn write
        assert Journal(disk_with_journal(data)).last_entry == make_entry(9)
        return
    with pytest.raises(LogCorruptError) as caught:
        Journal(disk_with_journal(data))
    assert caught.value.offset_bytes == ends[-1]


class PowerLostError(Exception):
    """Raised at the point where the simulated power failure occurs."""


class PowerCutDisk(SimDisk):
    """A simulated disk that loses power at its n-th call."""

    def __init__(self, calls: int) -> None:
        super().__init__("node-1")
        self.calls_left = calls

    def check_space(self) -> None:
        self._count()

    def check_sync(self) -> None:
        self._count()

    def rename(self, old: str, new: str) -> None:
        self._count()
        super().rename(old, new)

    def _count(self) -> None:
        self.calls_left -= 1
        if self.calls_left == 0:
            raise PowerLostError


@pytest.mark.parametrize("call", range(1, 8))
@pytest.mark.parametrize("seed", range(5))
def test_power_cut_during_compaction_leaves_old_or_new_journal(call: int, seed: int) -> None:
    disk = PowerCutDisk(-1)
    journal = Journal(disk)
    for index in range(1, 10):
        journal.append(make_entry(index))
    journal.sync()
    disk.calls_left = call
    with contextlib.suppress(PowerLostError):
        journal.compact(6)
    disk.calls_left = -1
    disk.crash(random.Random(seed))
    after = Journal(disk)
    assert after.first_index in (1, 6)
    assert after.last_entry == make_entry(9)


@pytest.mark.parametrize("seed", range(20))
def test_entries_read_at_startup_become_durable(seed: int) -> None:
    # Without the rewrite at startup, an entry read from the cache would count as stored and then be
    # lost in the power cut.
    disk = SimDisk("node-1", random.Random(seed))
    journal = Journal(disk)
    journal.append(make_entry(1))
    journal.sync()
    journal.append(make_entry(2))
    disk.broken = True
    with pytest.raises(LogFailedError):
        journal.sync()
    disk.repair()
    journal = Journal(disk)
    last = journal.last_entry.index
    journal.append(make_entry(last + 1))
    journal.sync()
    disk.crash(random.Random(seed))
    assert Journal(disk).last_entry == make_entry(last + 1)

"""The asyncio interface to the Raft log, which runs in its own thread.

That thread owns all Raft state. Commands and reads are passed in through queues. Results, the
applied index and leadership changes come back in one `call_soon_threadsafe` per tick. A disk
failure closes this node's log until the disk is writable again (`disk_failure_reason`); any other
exception in the thread stops the node (`fatal`).
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable, Mapping
from typing import Any

from msgspec.structs import replace

from reconciler.errors import MillError, Unprocessable
from reconciler.raft.consensus import ProposalCallback
from reconciler.raft.disk import OsDisk
from reconciler.raft.errors import (
    CommandTooLargeError,
    DiskFailedError,
    LeadershipTransferError,
    LearnerNotCaughtUpError,
    LogBusyError,
    LogClosedError,
    LogCorruptError,
    LogFailedError,
    MembershipChangeInProgressError,
    NoQuorumError,
    NotLeaderError,
    OutcomeUnknownError,
)
from reconciler.raft.history_archive import IndexNotRetainedError, SnapshotAndEntriesToReplay
from reconciler.raft.leaderless_history import LeaderlessHistory
from reconciler.raft.messages import MAX_COMMAND_BYTES
from reconciler.raft.raft_thread import DiskOpener, RaftResultBatch, RaftStatus, RaftThread
from reconciler.raft.settings_and_members import (
    AddLearner,
    DemoteVoter,
    FollowerProgress,
    Membership,
    MembershipChange,
    PromoteLearner,
    RaftMember,
    RaftSettings,
    RaftStateMachine,
    RaftTimings,
    RemoveMember,
)

__all__ = [
    "AddLearner",
    "CommandTooLargeError",
    "DemoteVoter",
    "FollowerProgress",
    "IndexNotRetainedError",
    "LeadershipTransferError",
    "LearnerNotCaughtUpError",
    "LogBusyError",
    "LogClosedError",
    "LogCorruptError",
    "LogFailedError",
    "Membership",
    "MembershipChange",
    "MembershipChangeInProgressError",
    "NoQuorumError",
    "NotLeaderError",
    "OutcomeUnknownError",
    "PromoteLearner",
    "RaftMember",
    "RaftReplica",
    "RaftSettings",
    "RaftStateMachine",
    "RaftTimings",
    "RemoveMember",
    "SnapshotAndEntriesToReplay",
]

MAX_PENDING_PROPOSALS = 4096  # more would only queue up
MAX_PROPOSED_BYTES = 64 << 20  # total size of pending proposals, to bound memory
MAX_PENDING_READS = 16384
STOP_TRANSFER_TIMEOUT_S = 2.5  # longer than a transfer takes; after it the node stops anyway

_log = logging.getLogger(__name__)


class RaftReplica:
    """One node's copy of the Raft log. Call its methods only in the event loop that ran `start`."""

    fatal: asyncio.Future[None]

    def __init__(
        self, settings: RaftSettings, machine: RaftStateMachine, open_disk: DiskOpener = OsDisk
    ) -> None:
        self._settings = settings
        self._machine = machine
        self._open_disk = open_disk
        self._status = RaftStatus(Membership(settings.members))
        self._on_applied: list[Callable[[int], None]] = []
        self._on_leadership: list[Callable[[bool, int], None]] = []
        self._on_closed: list[Callable[[str], None]] = []
        self._engine: RaftThread | None = None
        self._reopener: RaftLogReopener | None = None
        self._reopen_task: asyncio.Task[None] | None = None
        self._stopping = False
        self.leaderless_history = LeaderlessHistory()
        self._pending_proposals = 0
        self._proposed_bytes = 0
        self._pending_reads = 0

    @property
    def is_leader(self) -> bool:
        """True if this node leads and has applied all committed entries. May be stale."""
        return self._status.leading

    @property
    def has_quorum(self) -> bool:
        """True if this node leads and a majority responded within the step-down timeout.

        Unlike `is_leader`, this is false immediately after a long pause of the process.
        """
        return self._engine is not None and self._engine.has_quorum()

    @property
    def leader(self) -> str | None:
        """The leader's name, or None if it has been unresponsive for longer than an
        election takes.
        """
        return self._status.leader

    @property
    def term(self) -> int:
        return self._status.term

    @property
    def applied_index(self) -> int:
        """The highest index applied on this node. It starts over when the log is reopened."""
        return self._status.applied_index

    @property
    def disk_failure_reason(self) -> str:
        """The disk failure that closed this node's log, with the directory, or "" if the log is
        open.

        While the log is closed, the term, leader and state keep their last values.
        """
        return "" if self._reopener is None else self._reopener.reason

    @property
    def membership(self) -> Membership:
        """The membership in effect on this node, which may not be committed yet."""
        return self._status.membership

    def follower_progress(self) -> Mapping[str, FollowerProgress]:
        """Return each follower's progress by name, or an empty mapping if this node is not the
        leader.
        """
        return {} if self._engine is None else self._engine.follower_progress()

    def find_missed_indexes(self) -> range | None:
        """Return the committed indexes that the log lacked when it was opened, or None if that is
        not known yet.
        """
        return None if self._engine is None else self._engine.raft.find_missed_indexes()

    def rejoin_with_older_disk(self) -> None:
        """Abstain from elections as after a lost log, because the disk is an older copy."""
        if self._engine is not None:
            self._engine.request_rejoin()

    def add_applied_callback(self, callback: Callable[[int], None]) -> None:
        """Register `callback(applied_index)`, called in the event loop after one or more entries
        are applied.
        """
        self._on_applied.append(callback)

    def add_leadership_callback(self, callback: Callable[[bool, int], None]) -> None:
        """Register `callback(leading, term)`, called in the event loop for each leadership change,
        in order.
        """
        self._on_leadership.append(callback)

    def add_log_closed_callback(self, callback: Callable[[str], None]) -> None:
        """Register a callback that runs in the event loop when a disk failure closes the Raft log,
        or the log reopens.

        It receives the reason whenever that changes; "" means reopened.
        """
        self._on_closed.append(callback)

    def reload_tls_certificate(self) -> None:
        """Reload the certificate files for new connections. Raises LogFailedError."""
        if self._engine is not None:
            self._engine.reload_tls_identity()

    async def start(self) -> None:
        """Open the log and start the Raft thread. Raises LogCorruptError or LogFailedError.

        If the disk is not writable, the log starts out closed.
        """
        assert self._engine is None, "a replica starts once"
        loop = asyncio.get_running_loop()
        self.fatal = loop.create_future()
        self.fatal.add_done_callback(_mark_exception_retrieved)
        try:
            self._start_engine(await asyncio.to_thread(self._open_engine, loop))
        except DiskFailedError as error:
            self._close_and_reopen(error, loop)

    async def stop(self) -> None:
        """Transfer leadership if possible, then stop the Raft thread and close the files."""
        if self._stopping or (self._engine is None and self._reopener is None):
            return
        self._stopping = True
        if self._engine is not None and self.is_leader:
            with contextlib.suppress(TimeoutError, MillError):
                async with asyncio.timeout(STOP_TRANSFER_TIMEOUT_S):
                    await self._request_transfer(self._engine, None)
        if self._reopener is not None:
            self._reopener.stop()
        if self._reopen_task is not None:
            await self._reopen_task
        if self._engine is not None:
            await asyncio.to_thread(self._engine.stop)
        if not self.fatal.done():
            self.fatal.cancel()

    async def propose(self, command: bytes, timeout_s: float = 10.0) -> tuple[int, object]:
        """Commit a command, and return its index and result once it is applied on this node.

        Raises NotLeaderError, LogBusyError, LogClosedError or CommandTooLargeError if nothing was
        written, and otherwise OutcomeUnknownError.
        """
        engine = self._require_engine()
        if len(command) > MAX_COMMAND_BYTES:
            raise CommandTooLargeError(len(command), MAX_COMMAND_BYTES)
        if (
            self._pending_proposals >= MAX_PENDING_PROPOSALS
            or self._proposed_bytes + len(command) > MAX_PROPOSED_BYTES
        ):
            raise LogBusyError(self._pending_proposals)
        self._pending_proposals += 1
        self._proposed_bytes += len(command)
        try:
            return await _call_engine(engine, timeout_s, lambda done: engine.propose(command, done))
        except TimeoutError as error:
            raise OutcomeUnknownError(
                "the change to the cluster state was not confirmed by a quorum of nodes within "
                f"{timeout_s:g} s"
            ) from error
        finally:
            self._pending_proposals -= 1
            self._proposed_bytes -= len(command)

    async def read_index(self, timeout_s: float = 5.0) -> int:
        """Wait until this leader's state includes every write committed before the call, and return
        the index.

        A quorum confirms the leadership. With a lease instead, a paused process could return data
        that was already stale when the request arrived.

        Raises NotLeaderError, LogClosedError, or NoQuorumError if too few nodes respond before the
        timeout.
        """
        engine = self._require_engine()
        if self._pending_reads >= MAX_PENDING_READS:
            raise LogBusyError(self._pending_reads)
        self._pending_reads += 1
        try:
            index, _ = await _call_engine(
                engine,
                timeout_s,
                lambda done: engine.request_read_index(
                    lambda index, error: done(index, None, error)
                ),
            )
            return index
        except TimeoutError as error:
            raise NoQuorumError(
                "cannot read the cluster state, because this node's Raft "
                f"leadership was not confirmed within {timeout_s:g} s"
            ) from error
        finally:
            self._pending_reads -= 1

    async def change_membership(self, change: MembershipChange, timeout_s: float = 10.0) -> int:
        """Commit one membership change and return the index of its entry.

        A change that is already in effect writes nothing. A leader that is to be demoted or removed
        first transfers leadership and then raises NotLeaderError, so that the caller retries on the
        new leader.

        Raises NotLeaderError, MembershipChangeInProgressError, LearnerNotCaughtUpError,
        LeadershipTransferError, NotFound, Conflict or Unprocessable if nothing was written, and
        otherwise OutcomeUnknownError.
        """
        engine = self._require_engine()
        if isinstance(change, DemoteVoter | RemoveMember) and change.name == self._settings.me.name:
            if self.is_leader:
                await self.transfer_leadership()
            raise NotLeaderError(self._other_leader)
        try:
            index, _ = await _call_engine(
                engine, timeout_s, lambda done: engine.change_membership(change, done)
            )
        except TimeoutError as error:
            raise OutcomeUnknownError(
                "the change to the cluster state was not confirmed by a quorum of nodes within "
                f"{timeout_s:g} s"
            ) from error
        return index

    async def transfer_leadership(self, to: str | None = None) -> None:
        """Transfer leadership to the voter `to`, or to a caught-up voter, and become a follower.

        Proposals made meanwhile wait and then raise NotLeaderError without being written. Raises
        NotLeaderError, MembershipChangeInProgressError, or LeadershipTransferError if this node
        remains the leader.
        """
        await self._request_transfer(self._require_engine(), to)

    async def _request_transfer(self, engine: RaftThread, to: str | None) -> None:
        if to != self._settings.me.name:
            await _call_engine(
                engine,
                None,
                lambda done: engine.transfer_leadership(to, lambda error: done(0, None, error)),
            )

    @property
    def _other_leader(self) -> str | None:
        return None if self.leader == self._settings.me.name else self.leader

    async def confirm_leader(self, timeout_s: float = 5.0) -> int:
        """Confirm with a quorum that this node is the leader, and return its term. Raises like
        `read_index`.
        """
        await self.read_index(timeout_s)
        return self.term

    async def read_replay_input_for_index(self, index: int) -> SnapshotAndEntriesToReplay:
        """Return the snapshot and the later commands that produce the state at `index`.

        Reads this node's files and memory in a worker thread. Raises IndexNotRetainedError, with
        the oldest available index, or Unprocessable if `index` is not applied here.
        """
        engine = self._require_engine()
        if not 0 < index <= self.applied_index:
            raise Unprocessable(
                f"cannot read the cluster state: Raft log index {index} is not available: this "
                f"node is at index {self.applied_index}",
                hint="request an earlier index, or try again later",
            )
        return await asyncio.to_thread(engine.read_replay_input_for_index, index)

    def _require_engine(self) -> RaftThread:
        if self._stopping:
            raise NotLeaderError
        if self._reopener is not None:
            raise LogClosedError(self._reopener.reason)
        if self._engine is None:
            raise NotLeaderError
        if self.fatal.done():
            raise LogFailedError(
                "this node's Raft log has stopped", hint="check the agent's log for the cause"
            )
        return self._engine

    def _open_engine(self, loop: asyncio.AbstractEventLoop) -> RaftThread:
        return RaftThread(self._settings, self._machine, loop, self._deliver, self._open_disk)

    def _start_engine(self, engine: RaftThread) -> None:
        self._engine = engine
        self._reopener = None
        self._status = engine.status()
        engine.start()

    def _close_and_reopen(self, error: MillError, loop: asyncio.AbstractEventLoop) -> None:
        """Discard the failed engine, and open a new one as soon as the disk allows."""
        previous = self._engine
        self._engine = None
        if self.leader == self._settings.me.name:
            self._status = replace(self._status, leader=None)
        reopener = self._reopener = RaftLogReopener(
            str(self._settings.directory),
            error,
            self._settings.timing.reopen_s,
            lambda: self._open_engine(loop),
        )
        self._reopen_task = loop.create_task(self._reopen(reopener, previous))
        self._notify_closed(reopener.reason)

    async def _reopen(self, reopener: RaftLogReopener, previous: RaftThread | None) -> None:
        try:
            engine = await reopener.reopen(previous, self._notify_closed)
        except Exception as error:  # a bug: fatal, as it would be in the Raft thread
            if not self.fatal.done():
                self.fatal.set_exception(error)
            raise
        if engine is not None:
            self._start_engine(engine)
            self._notify_closed("")

    def _notify_closed(self, reason: str) -> None:
        for on_closed in tuple(self._on_closed):
            on_closed(reason)

    def _deliver(self, update: RaftResultBatch) -> None:
        """Process an update from the Raft thread in the event loop. Callers rely on the order of
        the steps.
        """
        applied_changed = update.status.applied_index != self._status.applied_index
        self._status = update.status
        self.leaderless_history.observe(self.leader, self.term, time.monotonic())
        for complete in update.completions:
            complete()
        for leading, term in update.leadership_changes:
            for on_leadership in tuple(self._on_leadership):
                on_leadership(leading, term)
        if applied_changed:
            for on_applied in tuple(self._on_applied):
                on_applied(self.applied_index)
        if update.fatal is None or self.fatal.done():
            return
        if (
            isinstance(update.fatal, MillError)
            and is_disk_error(update.fatal)
            and not self._stopping
        ):
            self._close_and_reopen(update.fatal, asyncio.get_running_loop())
        else:
            self.fatal.set_exception(update.fatal)


async def _call_engine(
    engine: RaftThread, timeout_s: float | None, submit: Callable[[ProposalCallback], None]
) -> tuple[int, object]:
    """Submit a request to the Raft thread and return its index and result. Raises TimeoutError."""
    future: asyncio.Future[tuple[int, object]] = engine.loop.create_future()
    future.add_done_callback(_mark_exception_retrieved)
    submit(lambda index, result, error: engine.resolve_future(future, (index, result), error))
    return await asyncio.wait_for(future, timeout_s)


def _mark_exception_retrieved(future: asyncio.Future[Any]) -> None:
    """Retrieve the future's exception, so that asyncio does not report it if the future is never
    awaited.
    """
    if not future.cancelled():
        future.exception()


# Reopening the log after a disk failure.
#
# Only the node's Raft log is unavailable meanwhile. An open file is never retried: each attempt
# creates a new engine, which verifies the whole directory (see `disk_and_quorum_recovery.py`).


def is_disk_error(error: BaseException) -> bool:
    """Return True if `error` is a disk failure or a corrupt Raft file, which only closes the Raft
    log.

    Any other error is a bug that stops the node.
    """
    return isinstance(error, DiskFailedError | LogCorruptError)


def format_log_closed_reason(error: MillError, directory: str) -> str:
    """Return a one-line reason why the log is closed, including its directory."""
    if isinstance(error, DiskFailedError):
        return f"{error.reason} ({directory})"
    return f"{error} ({directory})"


class RaftLogReopener:
    """Retries opening the log after a disk failure, until it succeeds or `stop` is called."""

    def __init__(
        self,
        directory: str,
        error: MillError,
        retry_interval_s: float,
        open_engine: Callable[[], RaftThread],
    ) -> None:
        self.reason = format_log_closed_reason(error, directory)
        self._directory = directory
        self._retry_interval_s = retry_interval_s
        self._open_engine = open_engine
        self._stopped = asyncio.Event()

    def stop(self) -> None:
        """Stop retrying. An attempt in progress runs to completion."""
        self._stopped.set()

    async def reopen(
        self, previous: RaftThread | None, on_reason: Callable[[str], None]
    ) -> RaftThread | None:
        """Retry opening the Raft log until it succeeds, and return the new, unstarted engine, or
        None if `stop` was called.

        Calls `on_reason` when the failure reason changes.
        """
        if previous is not None:
            await self._stop_engine(previous)
        while not await self._wait_for_stop():
            try:
                return await asyncio.to_thread(self._open_engine)
            except MillError as error:
                self._update_reason(error, on_reason)
        return None

    async def _stop_engine(self, previous: RaftThread) -> None:
        try:
            await asyncio.to_thread(previous.stop)
        except OSError as error:  # close(2) repeating the error that the sync already reported
            _log.warning("log_close_failed folder=%s reason=%s", self._directory, error)

    async def _wait_for_stop(self) -> bool:
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self._stopped.wait(), self._retry_interval_s)
        return self._stopped.is_set()

    def _update_reason(self, error: MillError, on_reason: Callable[[str], None]) -> None:
        reason = format_log_closed_reason(error, self._directory)
        if reason != self.reason:
            _log.error("log_stays_closed folder=%s reason=%s", self._directory, error)
            self.reason = reason
            on_reason(reason)

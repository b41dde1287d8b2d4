"""The Raft thread and its resources: files, sockets, the consensus core and its queues."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import threading
from collections import deque
from collections.abc import Callable
from pathlib import Path
from typing import Protocol

import msgspec

from reconciler.errors import MillError
from reconciler.raft.consensus import ProposalCallback, RaftNode, RaftNodeDependencies
from reconciler.raft.disk import Disk, OsDisk
from reconciler.raft.disk_and_quorum_recovery import open_verified_journal
from reconciler.raft.errors import LogFailedError, NotLeaderError, OutcomeUnknownError
from reconciler.raft.history_archive import CompactedLogArchive, SnapshotAndEntriesToReplay
from reconciler.raft.membership import TransferCallback
from reconciler.raft.replication import ReadCallback
from reconciler.raft.settings_and_members import (
    FollowerProgress,
    Membership,
    MembershipChange,
    RaftSettings,
    RaftStateMachine,
)
from reconciler.raft.snapshot import SnapshotStore
from reconciler.raft.socket_poller import EpollPoller
from reconciler.raft.transport import TlsTransport
from reconciler.util.clock_jumps import settled_time_ms

STOP_TIMEOUT_S = 10.0  # the Raft thread's last tick may be in the middle of a slow sync
MAX_WAIT_S = 1.0  # a tick waits for a message or its next deadline, but no longer than this

_log = logging.getLogger(__name__)


class LockedDisk(Disk, Protocol):
    """A disk that is locked for exclusive use until it is closed."""

    def close(self) -> None: ...


DiskOpener = Callable[[Path], LockedDisk]


class RaftStatus(msgspec.Struct, frozen=True):
    """The Raft thread's latest published status. Replaced atomically, so any thread may read it."""

    membership: Membership
    leading: bool = False
    leader: str | None = None
    term: int = 0
    applied_index: int = 0


class RaftResultBatch(msgspec.Struct, frozen=True):
    """The results of one or more Raft ticks, delivered to the event loop as one batch."""

    status: RaftStatus
    completions: list[Callable[[], None]]
    leadership_changes: list[tuple[bool, int]]
    fatal: BaseException | None


class RaftThread:
    """Runs Raft in a dedicated thread, owns its journal, snapshots and sockets, and passes results
    to the asyncio event loop.

    It implements `RaftListener`. Raises LogCorruptError, DiskFailedError, or LogFailedError if the
    address or directory is in use.
    """

    def __init__(
        self,
        settings: RaftSettings,
        machine: RaftStateMachine,
        loop: asyncio.AbstractEventLoop,
        deliver: Callable[[RaftResultBatch], None],
        open_disk: DiskOpener = OsDisk,
    ) -> None:
        self.loop = loop
        self._deliver = deliver
        self._completions: list[Callable[[], None]] = []
        self._leadership_changes: list[tuple[bool, int]] = []
        self._pending_updates: deque[RaftResultBatch] = deque()
        self._leading = False
        self._fatal: BaseException | None = None
        self._published_status = RaftStatus(Membership(settings.members))
        self._delivery_scheduled = False
        self._stop_requested = False
        self._stopped = False
        with contextlib.ExitStack() as cleanup:
            self._disk = open_disk(settings.directory)
            cleanup.callback(self._disk.close)
            self._journal = open_verified_journal(self._disk)
            cleanup.callback(self._journal.close_without_sync)
            self._poller = EpollPoller()
            cleanup.callback(self._poller.close)
            self._transport = transport = TlsTransport(settings, self._poller)
            cleanup.callback(transport.destroy)
            self._archive = CompactedLogArchive(
                settings.directory, lambda: settled_time_ms() / 1000
            )
            parts = RaftNodeDependencies(
                self._journal,
                SnapshotStore(self._disk),
                machine,
                transport,
                self._poller,
                self,
                self._disk,
                self._archive,
            )
            self.raft = RaftNode(
                settings.me.name,
                settings.members,
                parts,
                settings.timing,
                settings.snapshot_bytes,
                settings.snapshot_entries,
            )
            self.raft.addOnTickCallback(transport.tick)
            cleanup.pop_all()
        name = f"log-{settings.me.name}"
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)

    def start(self) -> None:
        self._thread.start()

    def propose(self, command: bytes, done: ProposalCallback) -> None:
        """Queue a command for appending to the Raft log, and wake the Raft thread."""
        self.raft.propose(command, done)
        self._poller.wake()
        if self._stopped:
            raise OutcomeUnknownError(
                "this node's Raft log stopped before the change was confirmed"
            )

    def request_read_index(self, done: ReadCallback) -> None:
        """Queue a request for the log index at which a linearizable read is safe, and wake the Raft
        thread.
        """
        self.raft.reads.queue_linearizable_read(done)
        self._wake()

    def change_membership(self, change: MembershipChange, done: ProposalCallback) -> None:
        """Queue a membership change and wake the Raft thread."""
        self.raft.members.request_change(change, done)
        self._wake()

    def transfer_leadership(self, to: str | None, done: TransferCallback) -> None:
        """Queue a leadership transfer and wake the Raft thread."""
        self.raft.transfer_leadership(to, done)
        self._wake()

    def request_rejoin(self) -> None:
        """Make the Raft thread treat its log as an older copy."""
        self.raft.is_rejoin_requested = True
        self._poller.wake()

    def _wake(self) -> None:
        self._poller.wake()
        if self._stopped:
            raise NotLeaderError

    def has_quorum(self) -> bool:
        """Return True if this node leads and a quorum responded recently. Thread-safe."""
        return self.raft.members.has_quorum()

    def follower_progress(self) -> dict[str, FollowerProgress]:
        """Return each follower's progress, or an empty dict if this node is not the leader."""
        return self.raft.members.follower_progress()

    def reload_tls_identity(self) -> None:
        """Reload the certificate and key from disk."""
        self._transport.reload_tls_identity()

    def stop(self) -> None:
        """Stop the Raft thread and close its resources. Blocks."""
        self._stop_requested = True
        if self._thread.is_alive():
            self._poller.wake()
            self._thread.join(STOP_TIMEOUT_S)
        if self._thread.is_alive():
            raise LogFailedError(
                "timed out waiting for the Raft thread to stop",
                hint="check whether the disk is responding",
            )
        self._poller.close()
        self._disk.close()

    def read_replay_input_for_index(self, index: int) -> SnapshotAndEntriesToReplay:
        """Return the snapshot and commands that produce the state at an applied index.

        Blocks, and may be called from any thread. Raises IndexNotRetainedError.
        """
        return self._archive.read_history(index, self._journal.copy_entries())

    def status(self) -> RaftStatus:
        """Return the current status. Call only in the Raft thread, or before it starts."""
        raft = self.raft
        return RaftStatus(
            raft.members.current_membership,
            self._leading,
            raft.elections.responsive_leader,
            raft.term,
            raft.applied_index,
        )

    def resolve_future[T](
        self, future: asyncio.Future[T], value: T, error: MillError | None
    ) -> None:
        """Schedule `future` to be resolved in the event loop, unless it was cancelled meanwhile."""

        def settle() -> None:
            if future.done():
                return
            if error is not None:
                future.set_exception(error)
            else:
                future.set_result(value)

        self._completions.append(settle)

    def on_leadership_change(self, leading: bool, term: int) -> None:
        """Record a leadership change, preserving the order of changes."""
        self._leading = leading
        self._leadership_changes.append((leading, term))

    def publish_updates_to_event_loop(self) -> None:
        """Send the Raft status, results and leadership changes since the last flush to the asyncio
        event loop, with a single wake-up.
        """
        if (
            not self._completions
            and not self._leadership_changes
            and self._fatal is None
            and self._is_status_published()
        ):
            return
        self._published_status = status = self.status()
        # Deliver results together with the status that includes them, never before it.
        self._pending_updates.append(
            RaftResultBatch(status, self._completions, self._leadership_changes, self._fatal)
        )
        self._completions = []
        self._leadership_changes = []
        if not self._delivery_scheduled:
            self._delivery_scheduled = True
            # If the loop is closed, there is no receiver left.
            with contextlib.suppress(RuntimeError):
                self.loop.call_soon_threadsafe(self._deliver_updates)

    def _is_status_published(self) -> bool:
        """Return True if the status is unchanged since it was last published. Runs several times
        per tick.
        """
        raft = self.raft
        published = self._published_status
        return (
            raft.applied_index == published.applied_index
            and raft.term == published.term
            and raft.elections.responsive_leader == published.leader
            and self._leading == published.leading
            and raft.members.current_membership is published.membership
        )

    def _deliver_updates(self) -> None:
        """Merge and deliver the pending updates, in the event loop.

        The flag is cleared first, so that an update arriving meanwhile schedules another call.
        """
        self._delivery_scheduled = False
        merged = self._pending_updates.popleft() if self._pending_updates else None
        while merged is not None and self._pending_updates:
            update = self._pending_updates.popleft()
            merged = RaftResultBatch(
                update.status,
                merged.completions + update.completions,
                merged.leadership_changes + update.leadership_changes,
                update.fatal,
            )
        if merged is not None:
            self._deliver(merged)

    def _run(self) -> None:
        try:
            while not self._stop_requested:
                self.raft.doTick(MAX_WAIT_S)
            self._journal.close()
        except BaseException as error:  # noqa: BLE001  # fail-stop: logged and passed on
            _log.critical("log_failed error=%r", error, exc_info=error)
            self._fatal = error
            self._journal.close_without_sync()
        finally:
            self._shut_down()

    def _shut_down(self) -> None:
        self.raft.transport.destroy()
        self.raft.fail_pending_requests()
        if self._leading:
            self.on_leadership_change(False, self.raft.term)
        self._stopped = True
        self.publish_updates_to_event_loop()

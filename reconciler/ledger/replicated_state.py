"""The ledger: read the replicated state, wait for changes and propose commands.

It connects the Raft replica (bytes and indexes) to the state machine (commands and states), so that
leader loops, the API and the edge deal with neither.
"""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING, Protocol

import structlog
from msgspec.structs import replace

from reconciler.errors import MillError
from reconciler.fsm.apply import CommandRejectedError, DuplicateRequest, apply
from reconciler.fsm.apply_helpers import ResourceMissingError
from reconciler.fsm.codec import (
    LogEntry,
    decode_log_entry,
    decode_state_snapshot,
    encode_log_entry,
    encode_state_snapshot,
)
from reconciler.fsm.commands import AnyCommand
from reconciler.fsm.node_versions import check_all_nodes_support_format, required_format_of_command
from reconciler.fsm.state import State
from reconciler.ledger.trial_runs import Trial, TrialQueue
from reconciler.raft.errors import LogFailedError, NotLeaderError, OutcomeUnknownError
from reconciler.util.asyncio_helpers import completes_within
from reconciler.util.clock import Clock
from reconciler.util.containment import FailureTracker, describe_error
from reconciler.versioned_structs import BASE_REQUIREMENT, UndecodableDataError

if TYPE_CHECKING:
    from reconciler.raft.async_replica import RaftReplica
    from reconciler.raft.history_archive import SnapshotAndEntriesToReplay


log = structlog.get_logger()


class ProposalRejectedError(MillError):
    """The state machine rejected the command because its precondition no longer holds; nothing
    changed.
    """

    problem_type = "command-refused"
    status = 409

    def __init__(self, refusal: CommandRejectedError) -> None:
        super().__init__(refusal.reason, hint=refusal.hint)
        self.refusal = refusal
        if isinstance(refusal, ResourceMissingError):  # it vanished after the handler's own check
            self.status = 404


class CommandFailedError(MillError):
    """The leader's trial of a command raised an exception, which is a bug; nothing was written."""

    problem_type = "command-failed"

    def __init__(self, name: str, error: Exception) -> None:
        super().__init__(
            f"cannot change the cluster state: the command {name} failed because of a bug in mill "
            f"({describe_error(error)}); that change was not written",
            hint="report the bug, with the details from the leader's log: journalctl -u mill",
        )


_recorded_commands: ContextVar[list[AnyCommand] | None] = ContextVar("noted", default=None)


@contextmanager
def record_proposed_commands() -> Iterator[list[AnyCommand]]:
    """Collect the Raft commands that the current asyncio task and its children commit inside the
    `with` block.

    Commands whose outcome is unknown are included, because they may have been committed.
    """
    commands: list[AnyCommand] = []
    token = _recorded_commands.set(commands)
    try:
        yield commands
    finally:
        _recorded_commands.reset(token)


class StateMachine:
    """The Raft state machine, which holds the current cluster state. Only called in the Raft
    thread, except for `trials`.

    `state` never moves backwards. While a reopened log replays its entries the previous state stays
    visible, so that traffic is not routed to allocations that stopped long ago.
    """

    def __init__(self) -> None:
        self.state = State()
        self._replay_state: State | None = None  # set while a replay has not caught up with `state`
        self.trials = TrialQueue(lambda: self._newest)

    def apply(self, index: int, command: bytes) -> object:
        """Apply one committed Raft log entry to the cluster state, and return the command's result.

        Raises `UndecodableDataError` if a newer version wrote the entry. That stops the node, like
        any other exception: skipping the entry would make the state diverge from the other nodes.
        """
        with self.trials.lock:
            if tried := self.trials.take_result(index, command):
                self._set_state(tried.after)
                return tried.outcome
            try:
                state, result = apply(self._newest, index, decode_log_entry(command))
            except UndecodableDataError as error:
                raise UndecodableDataError(
                    error.what, at=f"Raft log entry {index}", hint=error.hint
                ) from error
            except Exception as error:
                name = type(decode_log_entry(command).command).__name__
                raise LogFailedError(
                    f"cannot apply the committed command {name}: {describe_error(error)}",
                    at=f"Raft log entry {index}",
                    hint='report this bug, and see "Every agent stops at one log entry" in '
                    "docs/troubleshooting/disaster-recovery.md",
                ) from error
            self._set_state(state)
            return result

    def serialize_snapshot(self) -> bytes:
        """Serialize the newest state for a snapshot."""
        return encode_state_snapshot(self._newest)

    def load_snapshot(self, snapshot: bytes) -> None:
        """Load the state from a snapshot."""
        state = decode_state_snapshot(snapshot)
        with self.trials.lock:
            self.trials.clear()
            self._set_state(state)

    def reset(self) -> None:
        """Prepare to replay the Raft log from an empty cluster state.

        Readers keep seeing the previous `state` until the replay catches up with it.
        """
        with self.trials.lock:
            self.trials.clear()
            self._replay_state = State()

    @property
    def _newest(self) -> State:
        return self._replay_state or self.state

    def _set_state(self, state: State) -> None:
        if state.index >= self.state.index:
            self.state = state
            self._replay_state = None
        else:
            self._replay_state = state


class StateSource(Protocol):
    """A cluster state that can be read and watched: the ledger, or a view of it."""

    @property
    def state(self) -> State: ...

    async def wait_for_change(self, seen: State) -> State: ...


class Ledger:
    """A node's interface to the Raft-replicated cluster state: read it, wait for changes, propose
    commands.

    `state` is immutable, so it is safe to keep a reference.
    """

    def __init__(
        self,
        replica: RaftReplica,
        machine: StateMachine,
        clock: Clock,
        failures: FailureTracker | None = None,
    ) -> None:
        self._failures = failures or FailureTracker(clock)
        self._replica = replica
        self._machine = machine
        self._clock = clock
        self._state_changed = asyncio.Event()
        self._recovered: State | None = None

    @property
    def state(self) -> State:
        """The latest state applied on this node. On a follower it may be slightly stale."""
        state = self._machine.state
        if (recovered := self._recovered) is not None:
            if state.index < recovered.index:
                return recovered
            self._recovered = None
        return state

    @property
    def is_state_recovered(self) -> bool:
        """True while `state` is from before this node's restart, and Raft has not caught up."""
        return self.state is self._recovered

    def use_recovered_state(self, state: State | None) -> None:
        """Serve a state that this node applied before it restarted, until Raft catches up or this
        is called with None.
        """
        self._recovered = state
        self.notify_state_changed(0)

    @property
    def is_leader(self) -> bool:
        """True if this node is the leader."""
        return self._replica.is_leader

    @property
    def raft_term(self) -> int:
        return self._replica.term

    @property
    def leader(self) -> str | None:
        return self._replica.leader

    @property
    def clock(self) -> Clock:
        """The clock used to timestamp commands."""
        return self._clock

    async def propose_command(self, command: AnyCommand, timeout_s: float = 10.0) -> int:
        """Commit a command through Raft, and return the index of its log entry. Only the leader may
        call this.

        For a repeated request, returns the index of the entry that first carried it out. Raises
        ProposalRejectedError, `OutdatedNodeError` (a node is too old for the command),
        CommandFailedError or NotLeaderError if nothing changed, and otherwise OutcomeUnknownError.
        """
        requirement = required_format_of_command(command, self.state)
        if requirement.format > BASE_REQUIREMENT.format:
            check_all_nodes_support_format(requirement, self.state)
            command = replace(command, needs=requirement.format)
        entry = encode_log_entry(LogEntry(self._clock.wall_ms(), command))
        recorded = _recorded_commands.get()
        trial = self._try_entry(entry, command)
        try:
            index, result = await self._replica.propose(entry, timeout_s)
        except BaseException as error:
            if isinstance(error, MillError) and not isinstance(error, OutcomeUnknownError):
                self._machine.trials.withdraw(trial)
            if recorded is not None and not (isinstance(error, MillError) and error.unwritten):
                recorded.append(command)
            raise
        if isinstance(result, CommandRejectedError):
            raise ProposalRejectedError(result)
        if recorded is not None:
            recorded.append(command)
        return result.index if isinstance(result, DuplicateRequest) else index

    def _try_entry(self, entry: bytes, command: AnyCommand) -> Trial:
        """Try an entry. Propose it without an `await` in between, so that both keep their order."""
        try:
            return self._machine.trials.try_entry(entry, self.raft_term)
        except Exception as error:
            if not self.is_leader:  # its state may be too old for the command
                raise NotLeaderError(self.leader) from error
            raise self._report_failed_command(command, error) from error

    def _report_failed_command(self, command: AnyCommand, error: Exception) -> CommandFailedError:
        """Raise the `internal` alarm for a command, and return the error for its caller."""
        name = type(command).__name__
        self._failures.record_bug("the Raft log", "command", name, error)
        return CommandFailedError(name, error)

    async def read_linearizable(self) -> State:
        """Return a linearizable read of the state, which includes every write acknowledged before
        the call.
        """
        await self._replica.read_index()
        return self.state

    def notify_state_changed(self, _index: int) -> None:
        """Wake the tasks that are waiting for the cluster state to change.

        Called in the event loop after Raft entries or a snapshot were applied.
        """
        self._state_changed.set()
        self._state_changed = asyncio.Event()

    async def wait_for_notification(self) -> None:
        """Wait for the next call of `notify_state_changed`."""
        await self._state_changed.wait()

    async def wait_for_change(self, seen: State) -> State:
        """Wait until the state differs from `seen`, and return the latest state."""
        while True:
            state_changed = self._state_changed
            if self.state is not seen:
                return self.state
            await state_changed.wait()

    async def wait_until(self, predicate: Callable[[State], bool]) -> State:
        """Wait for a state that satisfies `predicate`, and return it. The caller must apply a
        timeout.
        """
        state = self.state
        while not predicate(state):
            state = await self.wait_for_change(state)
        return state

    async def wait_until_or_timeout(
        self, timeout_s: float, predicate: Callable[[State], bool]
    ) -> bool:
        """Wait up to `timeout_s` seconds for the cluster state to satisfy `predicate`, and return
        whether it did.
        """
        return await completes_within(timeout_s, self.wait_until(predicate))

    async def watch_state(self) -> AsyncIterator[State]:
        """Yield the current state, and again after each change. Slow consumers skip intermediate
        states.
        """
        state = self.state
        while True:
            yield state
            state = await self.wait_for_change(state)


# Past states are rebuilt by replaying the log.


MAX_CACHED_STATES = 4
"""Past states are cached for repeated queries, such as a page view or a diff of two indexes."""


class StateHistory:
    """Rebuilds the cluster state at past Raft log indexes by replaying the log.

    Only one state is rebuilt at a time, to bound memory and CPU use.
    """

    def __init__(self, replica: RaftReplica) -> None:
        self._replica = replica
        self._lock = asyncio.Lock()
        self._states: OrderedDict[int, State] = OrderedDict()

    async def state_at(self, index: int) -> State:
        """Return the state after entry `index`. Raises IndexNotRetainedError (404) or Unprocessable
        (422).
        """
        async with self._lock:
            state = self._states.get(index)
            if state is None:
                replay_input = await self._replica.read_replay_input_for_index(index)
                state = await asyncio.to_thread(replay_state, replay_input)
            self._states[index] = state
            self._states.move_to_end(index)
            while len(self._states) > MAX_CACHED_STATES:
                self._states.popitem(last=False)
            return state


def replay_state(replay_input: SnapshotAndEntriesToReplay) -> State:
    """Rebuild a past cluster state by applying Raft log commands to the snapshot that precedes
    them.
    """
    machine = StateMachine()
    if replay_input.base is not None:
        machine.load_snapshot(replay_input.base)
    for index, command in replay_input.commands:
        machine.apply(index, command)
    return machine.state

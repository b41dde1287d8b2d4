"""A ledger that applies commands to a private copy of the state, and writes nothing."""

from __future__ import annotations

from reconciler.fsm.apply import CommandRejectedError, apply
from reconciler.fsm.codec import LogEntry
from reconciler.fsm.commands import AnyCommand
from reconciler.fsm.state import State
from reconciler.ledger.replicated_state import Ledger, ProposalRejectedError


class DraftLedger(Ledger):
    """Collects the commands of several operations, so that they can become one log entry."""

    def __init__(self, ledger: Ledger, state: State) -> None:
        super().__init__(ledger._replica, ledger._machine, ledger.clock, ledger._failures)
        self._next_index = state.index + 1
        self._state = state
        self.commands: tuple[AnyCommand, ...] = ()

    @property
    def state(self) -> State:
        return self._state

    async def propose_command(self, command: AnyCommand, timeout_s: float = 10.0) -> int:
        """Apply a command to the copy. Raises like the real ledger."""
        entry = LogEntry(self.clock.wall_ms(), command)
        try:
            state, result = apply(self._state, self._next_index, entry)
        except Exception as error:
            raise self._report_failed_command(command, error) from error
        if isinstance(result, CommandRejectedError):
            raise ProposalRejectedError(result)
        self._state, self.commands = state, (*self.commands, command)
        return state.index

    def restore(self, state: State, commands: tuple[AnyCommand, ...]) -> None:
        """Return to an earlier `state` and `commands`, after an operation has failed halfway."""
        self._state = state
        self.commands = commands

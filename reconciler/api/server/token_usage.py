"""Record when each API token was last used."""

from __future__ import annotations

import structlog

from reconciler.alarms.expiry_rules import is_token_expiring
from reconciler.errors import MillError
from reconciler.fsm.apply_clock import CLOCK_TOLERANCE_MS
from reconciler.fsm.commands import RecordTokenUse
from reconciler.fsm.state import State
from reconciler.fsm.state_records import EndedSession
from reconciler.ledger.replicated_state import Ledger
from reconciler.util.aligned_timers import sleep_until_next_tick
from reconciler.util.clock_jumps import settled_time_ms

log = structlog.get_logger()
TOKEN_USE_RESOLUTION_MS = 3_600_000
"""A token in constant use adds only one small log entry per hour."""
TOKEN_USE_FLUSH_INTERVAL_S = 60.0
CHECKS_PER_FLUSH = 15


def build_token_use(
    ids: tuple[str, ...], now_ms: int, ended: EndedSession | None = None
) -> RecordTokenUse:
    """Return the command that records uses or a logout, and forgets the expired logouts."""
    return RecordTokenUse(ids, ended, settled_time_ms(now_ms) - CLOCK_TOLERANCE_MS)


class TokenUsageTracker:
    """Tracks which API tokens are in use, so that operators can see which to revoke.

    Uses are written to the Raft log hourly. The leader handles every relevant request, so tracking
    its own API is enough.
    """

    def __init__(self) -> None:
        self._seen: set[str] = set()

    def record_use(self, token_id: str) -> None:
        """Note that a valid token was used."""
        self._seen.add(token_id)

    def pop_recently_used_token_ids(self, state: State, now_ms: int) -> tuple[str, ...]:
        """Return the ids of the recently used tokens whose stored last-use time needs an update.

        These are the tokens used since the last call whose recorded use is older than
        TOKEN_USE_RESOLUTION_MS.
        """
        seen = self._seen
        self._seen = set()
        return tuple(
            sorted(
                token_id
                for token_id in seen & state.tokens.keys()
                if now_ms - state.tokens[token_id].used_ms >= TOKEN_USE_RESOLUTION_MS
            )
        )

    async def flush_periodically(self, ledger: Ledger) -> None:
        """Write token usage to the Raft log periodically, until cancelled. Runs on the leader."""
        while True:
            for _ in range(CHECKS_PER_FLUSH):
                await sleep_until_next_tick(TOKEN_USE_FLUSH_INTERVAL_S / CHECKS_PER_FLUSH)
                tokens = ledger.state.tokens
                now_ms = ledger.clock.wall_ms()
                if any(
                    is_token_expiring(tokens[key], now_ms) for key in self._seen & tokens.keys()
                ):
                    break  # Its alarm depends on the recorded use.
            due = self.pop_recently_used_token_ids(ledger.state, ledger.clock.wall_ms())
            if due:
                try:
                    await ledger.propose_command(build_token_use(due, ledger.clock.wall_ms()))
                except MillError as error:
                    log.info("token_uses_not_kept", reason=error.what)

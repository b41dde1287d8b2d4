"""The leader's loop that ends a rebuild or a drill, and the errors of reading its backup.

The loops for images, volumes and services do the work. All progress is in the state, so a new
leader carries on.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable

import msgspec

from reconciler.errors import Conflict, MillError, NotFound
from reconciler.fsm.cluster_restore import is_rebuilding
from reconciler.fsm.commands import FinishRestore
from reconciler.fsm.state_records import VolumeBackups
from reconciler.ledger.replicated_state import Ledger
from reconciler.plan.cluster_rebuild import RebuildItem, assess_rebuild, is_complete, is_recovered
from reconciler.util.containment import contain

POLL_INTERVAL_S = 0.25
SETTLE_TIME_S = 3.0
"""An obstacle must last this long to end a rebuild: it may be the gap between two restores."""
CHECK_START_TIMEOUT_S = 120.0
"""How long a drill tries to start a check, which allows the volume's node to reboot."""


class RebuildController(msgspec.Struct):
    """Finishes a rebuild once nothing is on its way. `verify` starts the check of a volume."""

    ledger: Ledger
    verify: Callable[[str], Awaitable[object]]
    check_start_timeout_s: float = CHECK_START_TIMEOUT_S

    async def run(self) -> None:
        while True:
            await self.ledger.wait_until(is_rebuilding)
            await self._wait_until_recovered()
            recovered_ms = self.ledger.clock.wall_ms()
            await self._run_checks()
            if is_rebuilding(self.ledger.state):
                await self.ledger.propose_command(FinishRestore(recovered_ms=recovered_ms))

    def _assess(self) -> list[RebuildItem]:
        return assess_rebuild(self.ledger.state, self.ledger.clock.wall_ms())

    async def _wait_until_recovered(self) -> None:
        clock = self.ledger.clock
        pending_at = clock.monotonic()
        while is_rebuilding(self.ledger.state):
            items = [item for item in self._assess() if item.kind not in ("check", "backup")]
            if not is_recovered(items):
                pending_at = clock.monotonic()
            elif is_complete(items) or clock.monotonic() - pending_at >= SETTLE_TIME_S:
                return
            await self._wait_for_job_change()

    async def _wait_for_job_change(self) -> None:
        """Wait for one poll interval, or until a restore or a check starts or ends."""
        seen = self.ledger.state.backups
        await self.ledger.wait_until_or_timeout(
            POLL_INTERVAL_S, lambda state: state.backups is not seen
        )

    async def _run_checks(self) -> None:
        """Run a drill's checks one at a time, since each needs room for a copy of its volume.

        Give up on those that cannot start in time; the report says why they have not run.
        """
        clock = self.ledger.clock
        busy_at = clock.monotonic()
        while pending := [
            i.name for i in self._assess() if (i.kind, i.status) == ("check", "pending")
        ]:
            jobs = {
                name: self.ledger.state.backups.get(name, VolumeBackups()).job for name in pending
            }
            idle = [name for name, job in jobs.items() if job is None]
            if not idle or any(job and job.kind == "verify" for job in jobs.values()):
                busy_at = clock.monotonic()
            elif clock.monotonic() - busy_at > self.check_start_timeout_s:
                return
            else:
                await self._start_one_check(idle)
            await self._wait_for_job_change()

    async def _start_one_check(self, volumes: list[str]) -> None:
        for name in volumes:
            with contain("check of volume", name):
                await self.verify(name)
                return


def explain_unreadable_backup(problem_type: str, message: str, location: str) -> MillError:
    """Return the error for a failure to read a cluster backup, with the status that the user's
    exit code depends on. Nothing has changed at that point.
    """
    what, _, hint = message.partition("; ")
    match problem_type:
        case "wrong-password":
            return Conflict(
                f"wrong password: the backups at {location} are encrypted with another one",
                hint="use the password that mill volume store printed for the original cluster",
            )
        case "conflict":
            return Conflict(what, hint="repeat the command with --cluster NAME")
        case "not-found" | "no-repository" | "no-store-directory":
            return NotFound(what, hint=hint)
        case _:
            return MillError(
                f"cannot read the backup store {location}: {what}",
                hint=hint or "check the location and its key, and that this node can reach it",
            )

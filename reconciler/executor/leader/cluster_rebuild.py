"""The leader's loop that repeats the migrations of lost data and ends a rebuild, and the errors of
reading its backup.

The loops for images, volumes and services do the rest. All progress is in the state, so a new
leader carries on.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import msgspec

from reconciler.errors import Conflict, MillError, NotFound
from reconciler.executor.leader.tasks.controller import deterministic_run_id
from reconciler.fsm.apply_tasks import runs_of_workload
from reconciler.fsm.cluster_restore import is_rebuilding
from reconciler.fsm.commands import FinishRestore, StartRun
from reconciler.fsm.state import State
from reconciler.fsm.state_records import VolumeBackups
from reconciler.ledger.replicated_state import Ledger
from reconciler.plan.backups.undone_migrations import list_lost_tasks_to_start
from reconciler.plan.capacity import find_node_for_task_run
from reconciler.plan.cluster_rebuild import (
    RebuildItem,
    assess_rebuild,
    is_complete,
    is_recovered,
    list_migrations_to_repeat,
)
from reconciler.plan.rejected_secrets import choose_secret_versions
from reconciler.util.containment import contain

POLL_INTERVAL_S = 0.25
LATE_POLL_INTERVAL_S = 1.0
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
        async with asyncio.TaskGroup() as group:
            group.create_task(self._run_migrations())
            group.create_task(self._run_lost_migrations())
            group.create_task(self._finish_rebuilds())

    async def _run_migrations(self) -> None:
        """Start each migration that the data lacks, also if a volume returns after the rebuild."""
        while True:
            await self.ledger.wait_until(_has_unstarted_migration)
            state = self.ledger.state
            for item in self._assess():
                if item.start_on:
                    with contain("task", item.name):
                        command = _build_run_command(state, item.name, item.start_on, "rebuild")
                        await self.ledger.propose_command(command)
                    break  # the next task must be placed with the remaining capacity
            await asyncio.sleep(POLL_INTERVAL_S if is_rebuilding(state) else LATE_POLL_INTERVAL_S)

    async def _run_lost_migrations(self) -> None:
        """Start each migration that the restored data of a lost volume lacks."""
        while True:
            await self.ledger.wait_until(lambda state: bool(list_lost_tasks_to_start(state)))
            for name in list_lost_tasks_to_start(self.ledger.state):
                with contain("task", name):
                    state = self.ledger.state
                    task = state.tasks[name]
                    spec = state.task_specs[task.spec_hash]
                    if isinstance(node := find_node_for_task_run(state, spec, task.digest), str):
                        key = f"lost {state.index}"
                        await self.ledger.propose_command(
                            _build_run_command(state, name, node, key)
                        )
            await asyncio.sleep(LATE_POLL_INTERVAL_S)

    async def _finish_rebuilds(self) -> None:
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


def _has_unstarted_migration(state: State) -> bool:
    return any(
        not any(runs_of_workload(state, spec.name)) for spec in list_migrations_to_repeat(state)
    )


def _build_run_command(state: State, name: str, node: str, key: str) -> StartRun:
    """Return the command that starts a task. The same `key` cannot start it twice."""
    task = state.tasks[name]
    return StartRun(
        run=deterministic_run_id(task.name, key),
        name=task.name,
        spec_hash=task.spec_hash,
        digest=task.digest,
        node=node,
        secrets=choose_secret_versions(state.task_specs[task.spec_hash], state),
        records_stage=True,
    )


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

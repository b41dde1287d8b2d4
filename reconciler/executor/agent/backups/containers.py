"""Pause the containers that can write to a volume, and run a dump's command in a container."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, AsyncIterator, Callable

from reconciler.errors import Unprocessable
from reconciler.executor.agent.alloc_supervisor import AllocSupervisor
from reconciler.executor.agent.backups.commands import BackupCommandRunner
from reconciler.executor.containerd.cgroups import freeze_cgroups, is_cgroup_frozen

SETTLE_WAIT_S = 60.0
"""How long a pause waits for a container to stop or to become healthy, as it would use up the time
that the container has for that. After an outage, the overdue backup and the start coincide.
"""
START_WAIT_S = 600.0
"""How long a pause waits for a container that is being created, which may include a pull."""
POLL_INTERVAL_S = 0.1


class PauseInterruptedError(Unprocessable):
    """A frozen container has run again, because runc thaws a container to kill it."""

    problem_type = "pause-interrupted"


class BackupContainerController:
    """Pauses containers and runs commands in them for backups.

    `cgroup_prefix` is the start of their cgroup paths, such as `/mill-ab12cd34`.
    """

    def __init__(
        self, supervisor: AllocSupervisor, commands: BackupCommandRunner, cgroup_prefix: str
    ) -> None:
        self._supervisor = supervisor
        self._commands = commands
        self._cgroup_prefix = cgroup_prefix

    @contextlib.asynccontextmanager
    async def pause(self, allocs: tuple[str, ...]) -> AsyncIterator[None]:
        """Freeze the containers and ignore their probes for the duration of the block."""
        with self._supervisor.mark_paused(allocs):
            async with freeze_cgroups(f"{self._cgroup_prefix}/{alloc}" for alloc in allocs):
                yield

    @contextlib.asynccontextmanager
    async def pause_volume(
        self, folder: str, on_delay: Callable[[], None]
    ) -> AsyncIterator[tuple[str, ...]]:
        """Let nothing write to a volume during the block, and yield the frozen containers.

        `on_delay` is called if a container waits to start or to stop. Raises
        PauseInterruptedError if a container was killed meanwhile.
        """
        await self._wait_until_settled(folder)
        async with self._supervisor.volume_pauses.hold(folder, on_delay):
            writers = self._supervisor.list_volume_writers(folder)
            if starting := [writer.alloc for writer in writers if writer.is_starting]:
                raise Unprocessable(
                    f"cannot pause {starting[0]} for the backup: it is still being started",
                    hint="find out why with: mill ps",
                )
            allocs = tuple(writer.alloc for writer in writers)
            async with self.pause(allocs):
                frozen = tuple(filter(self._is_frozen, allocs))
                yield frozen
                if thawed := [alloc for alloc in frozen if not self._is_frozen(alloc)]:
                    raise PauseInterruptedError(
                        f"{thawed[0]} was killed or resumed during the backup's pause",
                        hint="try again",
                    )

    def _is_frozen(self, alloc: str) -> bool:
        return is_cgroup_frozen(f"{self._cgroup_prefix}/{alloc}")

    async def _wait_until_settled(self, folder: str) -> None:
        clock = asyncio.get_running_loop().time
        started_at = clock()
        while (waited_s := clock() - started_at) < START_WAIT_S:
            if not any(
                writer.is_starting or (waited_s < SETTLE_WAIT_S and not writer.is_settled)
                for writer in self._supervisor.list_volume_writers(folder)
            ):
                return
            await asyncio.sleep(POLL_INTERVAL_S)  # The supervisor reports only to the leader.

    def stream_output(self, alloc: str, command: tuple[str, ...]) -> AsyncGenerator[bytes]:
        """Run a command in a container and stream its standard output."""
        return self._commands.stream_output(alloc, command)

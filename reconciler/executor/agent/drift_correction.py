"""Detect and correct manual changes to a node's containers, every 30 s.

The supervisor notices at once if a container exits or disappears. This module finds the rest:
unknown containers in mill's namespace, and containers that were paused manually. Nothing else on
the machine is inspected or changed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TYPE_CHECKING

import structlog

from reconciler.errors import MillError
from reconciler.executor.agent.alloc_supervisor import AllocSupervisor
from reconciler.executor.rpc.messages import DriftCorrectionReport
from reconciler.util.aligned_timers import sleep_until_next_tick
from reconciler.util.clock import Clock
from reconciler.util.containment import contain

if TYPE_CHECKING:
    from reconciler.executor.agent.container_runtime import NodeContainerRuntime

log = structlog.get_logger()

CHECK_INTERVAL_S = 30.0
CONFIRM_DELAY_S = 2.0
"""Drift must be seen twice, this far apart, to exclude containers being created or removed."""
MAX_CORRECTIONS = 10
"""How many recent corrections each heartbeat carries."""
STRAY_REMOVAL_THRESHOLD = 3
"""If strays exceed both this number and half of all containers, none are removed, because the node
has more likely lost its own records.
"""


class DriftCorrector:
    """Undoes drift (manual changes to mill's containers) on one node.

    `corrections` lists recent fixes, and `warning` describes drift that needs an operator.
    `on_change` is called when either changes.
    """

    def __init__(
        self,
        supervisor: AllocSupervisor,
        runtime: NodeContainerRuntime,
        clock: Clock,
        on_change: Callable[[], None],
        confirm_delay_s: float = CONFIRM_DELAY_S,
    ) -> None:
        self._confirm_delay_s = confirm_delay_s
        self._clock = clock
        self._supervisor = supervisor
        self._runtime = runtime
        self._on_change = on_change
        self.corrections: tuple[DriftCorrectionReport, ...] = ()
        self.warning = ""

    async def run(self) -> None:
        while True:
            await sleep_until_next_tick(CHECK_INTERVAL_S)
            try:
                await self.reconcile()
            except MillError as error:  # containerd is unavailable, which is reported elsewhere
                log.info("drift_not_seen", reason=error.what)

    async def reconcile(self) -> None:
        """Check once for drift: remove stray containers and resume paused ones."""
        strays, paused = await self._find_drift()
        if strays or paused:
            await asyncio.sleep(self._confirm_delay_s)
            second_check = await self._find_drift()
            strays = strays & second_check[0]
            paused = paused & second_check[1]
        total = len(strays) + len(self._supervisor.managed_containers)
        self._update_warning(len(strays), total)
        if not self.warning:
            for container in sorted(strays):
                self._record_correction(
                    container, "removed a container that belongs to no allocation"
                )
                self._supervisor.remove_unmanaged_container(container)
        for container in sorted(paused):
            with contain("container", container):
                self._record_correction(container, "resumed a container that was paused manually")
                await self._runtime.resume(container)

    async def _find_drift(self) -> tuple[set[str], set[str]]:
        present = await self._runtime.list_containers()
        managed = self._supervisor.managed_containers
        strays = present.keys() - managed
        paused = {
            container
            for container, is_paused in present.items()
            if is_paused and container in managed and not self._supervisor.is_paused(container)
        }
        return strays, paused

    def _update_warning(self, strays: int, total: int) -> None:
        before = self.warning
        self.warning = ""
        if strays > STRAY_REMOVAL_THRESHOLD and strays > total / 2:
            self.warning = (
                f"{strays} of {total} containers belong to no known allocation, so "
                "none were removed: check whether the node's data directory has changed"
            )
        if self.warning != before:
            self._on_change()

    def _record_correction(self, container: str, action: str) -> None:
        log.warning("drift_righted", container=container, what=action)
        correction = DriftCorrectionReport(
            at_ms=self._clock.wall_ms(), container=container, what=action
        )
        self.corrections = (*self.corrections, correction)[-MAX_CORRECTIONS:]
        self._on_change()

"""Run an exporter on this node for each log export in the cluster's state. It needs no leader."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from pathlib import Path

import structlog

from reconciler.executor.agent.logs import LogStore
from reconciler.executor.rpc.messages import LogExportReport
from reconciler.fsm.cluster_restore import is_paused_by_restore
from reconciler.fsm.state import State
from reconciler.language.spec import LogExportSpec
from reconciler.log_export.cursors import load_progress
from reconciler.log_export.exporter import LogExporter
from reconciler.log_export.otlp import ExportResult
from reconciler.log_export.receiver import ReceiverClient
from reconciler.util.aligned_timers import TICK_S, sleep_until_next_tick
from reconciler.util.clock import Clock
from reconciler.util.containment import contain

log = structlog.get_logger()


class LogExportSupervisor:
    """Starts and stops a node's exporters. `directory` holds a progress file for each export."""

    def __init__(
        self,
        node: str,
        logs: LogStore,
        directory: Path,
        get_state: Callable[[], State],
        create_receiver: Callable[[], ReceiverClient],
        clock: Clock,
    ) -> None:
        self._node = node
        self._logs = logs
        self._directory = directory
        self._get_state = get_state
        self._create_receiver = create_receiver
        self._clock = clock
        self._running: dict[str, tuple[LogExporter, asyncio.Task[None]]] = {}
        self._saved_indexes = {
            path.stem: load_progress(path).index for path in directory.glob("*.json")
        }

    def list_reports(self) -> tuple[LogExportReport, ...]:
        return tuple(exporter.build_report() for exporter, _ in self._running.values())

    def list_logs_to_keep(self) -> set[str]:
        """Return the logs that an export still has to send."""
        return {
            name for exporter, _ in self._running.values() for name in exporter.list_logs_to_keep()
        }

    async def run(self) -> None:
        """Export until the cluster has no log export left, or until cancelled."""
        try:
            while self._saved_indexes or self._get_state().log_exports:
                await sleep_until_next_tick(TICK_S)
                await self.reconcile()
        finally:
            await self.stop()

    async def reconcile(self) -> None:
        """Make the exporters match the state, and let each of them look for new lines."""
        state = self._get_state()
        if is_paused_by_restore(state):
            return
        for name in sorted({*self._saved_indexes, *state.log_exports}):
            with contain("log export", name):
                if state.index < self._saved_indexes.get(name, 0):
                    continue  # the node is still replaying its Raft log
                export = state.log_exports.get(name)
                if name in self._running and (
                    not export or self._running[name][0].spec != export.spec
                ):
                    await self._stop_exporter(name)
                if export is None:
                    (self._directory / f"{name}.json").unlink(missing_ok=True)
                    del self._saved_indexes[name]
                elif name not in self._running:
                    self._start_exporter(export.spec)
                    self._saved_indexes[name] = state.index
        log_names = self._logs.list_log_directories()
        for name, (exporter, _) in self._running.items():
            with contain("logs of export", name):
                exporter.scan(log_names)

    async def stop(self) -> None:
        for name in list(self._running):
            await self._stop_exporter(name)

    def _start_exporter(self, spec: LogExportSpec) -> None:
        exporter = LogExporter(
            spec,
            self._node,
            self._logs.directory,
            self._directory / f"{spec.name}.json",
            self._get_state,
            self._create_receiver(),
            self._clock,
        )
        self._running[spec.name] = exporter, asyncio.create_task(_send_continuously(exporter))

    async def _stop_exporter(self, name: str) -> None:
        exporter, task = self._running.pop(name)
        task.cancel()
        await asyncio.wait([task])
        await exporter.close()


async def _send_continuously(exporter: LogExporter) -> None:
    while True:
        try:
            delay_s = await exporter.send_pending()
        except Exception as error:  # such as an unreadable log; the alarm shows it
            log.exception("log_export_failed", export=exporter.spec.name)
            delay_s = exporter.record_failure(
                ExportResult("unavailable", f"cannot read or encode the logs: {error!r}")
            )
        await (asyncio.sleep(delay_s) if delay_s else exporter.wait_for_pending_lines())

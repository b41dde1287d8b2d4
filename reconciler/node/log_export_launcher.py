"""Start a node's log exports once the cluster has one. Until then, their code is not imported."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import structlog

from reconciler.executor.agent.logs import LogStore
from reconciler.executor.rpc.messages import LogExportReport
from reconciler.fsm.state_records import Secret
from reconciler.ledger.replicated_state import Ledger
from reconciler.net.probe_sockets import open_probe_socket
from reconciler.node.config import NodeConfig
from reconciler.util.clock import Clock

if TYPE_CHECKING:
    from reconciler.log_export.supervisor import LogExportSupervisor

log = structlog.get_logger()

RESTART_DELAY_S = 10.0


class LogExportLauncher:
    """Runs the supervisor of a node's log exports while there are any."""

    def __init__(
        self,
        config: NodeConfig,
        ledger: Ledger,
        logs: LogStore,
        decrypt: Callable[[Secret], str],
        clock: Clock,
    ) -> None:
        self._config = config
        self._ledger = ledger
        self._logs = logs
        self._decrypt = decrypt
        self._clock = clock
        self._directory = Path(config.data) / "log-export"
        self._supervisor: LogExportSupervisor | None = None
        self._error = ""
        self._failed_ms = 0

    def list_reports(self) -> tuple[LogExportReport, ...]:
        """Return the status of each export, for the node's heartbeat."""
        if self._supervisor is not None:
            return self._supervisor.list_reports()
        return tuple(
            LogExportReport(name=name, error=self._error, failing_since_ms=self._failed_ms)
            for name in self._ledger.state.log_exports
        )

    def list_logs_to_keep(self) -> set[str]:
        """Return the logs that an export still has to send."""
        return self._supervisor.list_logs_to_keep() if self._supervisor else set()

    async def run(self) -> None:
        """Run until cancelled. No failure of an export stops the node."""
        while True:
            if not any(self._directory.glob("*.json")):
                await self._ledger.wait_until(lambda state: bool(state.log_exports))
            try:
                self._supervisor = self._create_supervisor()
                self._error = ""
                self._failed_ms = 0
                await self._supervisor.run()
            except Exception as error:
                log.exception("log_export_failed")
                self._error = f"the export has stopped on an error: {error!r}"
                self._supervisor, self._failed_ms = None, self._clock.wall_ms()
                await asyncio.sleep(RESTART_DELAY_S)

    def _create_supervisor(self) -> LogExportSupervisor:
        from reconciler.log_export.receiver import ReceiverClient
        from reconciler.log_export.supervisor import LogExportSupervisor

        make_socket = partial(open_probe_socket, self._config.network_layout.node_netns_path)
        return LogExportSupervisor(
            self._config.name,
            self._logs,
            self._directory,
            lambda: self._ledger.state,
            partial(ReceiverClient, make_socket, self._decrypt),
            self._clock,
        )

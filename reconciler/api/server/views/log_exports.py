"""Build the API rows of log exports."""

from __future__ import annotations

from collections.abc import Collection

from reconciler.alarms.inputs import collect_log_export_reports
from reconciler.api.server.responses import format_optional_timestamp
from reconciler.api.server.server_dependencies import ApiServerDependencies
from reconciler.api.types.rows import LogExportRow, LogExportStatus
from reconciler.errors import redact_url
from reconciler.executor.rpc.messages import LogExportReport
from reconciler.fsm.state import State
from reconciler.util.containment import contain


def build_log_export_rows(state: State, backend: ApiServerDependencies) -> tuple[LogExportRow, ...]:
    """Return a row for each log export, with the totals of the nodes that report to this one."""
    if not state.log_exports:
        return ()
    nodes = {name: backend.health.agent_reported_health(name) for name in state.nodes}
    rows = []
    for name, export in sorted(state.log_exports.items()):
        with contain("log export", name):
            reports = collect_log_export_reports(nodes, name).values()
            sent_ms = max((report.sent_ms for report in reports), default=0)
            rows.append(
                LogExportRow(
                    name=name,
                    url=redact_url(export.spec.url),
                    owner=export.owner,
                    status=_summarize_reports(reports),
                    sent_lines=sum(report.sent_lines for report in reports),
                    last_sent=format_optional_timestamp(sent_ms),
                )
            )
    return tuple(rows)


def _summarize_reports(reports: Collection[LogExportReport]) -> LogExportStatus:
    if not reports:
        return "unknown"
    if any(report.error for report in reports):
        return "failing"
    if any(report.failing_since_ms for report in reports):
        return "retrying"
    return "ok" if any(report.sent_ms for report in reports) else "waiting"

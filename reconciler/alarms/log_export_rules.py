"""Derive the alarms about log exports from the nodes' reports. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from reconciler.alarms.alarm import Alarm, format_name_list, make_alarm
from reconciler.alarms.inputs import AlarmEvaluationInputs, collect_log_export_reports
from reconciler.executor.rpc.messages import LogExportReport
from reconciler.fsm.state import State
from reconciler.language.alarm_kinds import AlarmKind
from reconciler.language.spec import LogExportSpec
from reconciler.util.containment import contain


def evaluate_log_export_alarms(state: State, observed: AlarmEvaluationInputs) -> Iterator[Alarm]:
    for name, export in sorted(state.log_exports.items()):
        with contain("log export", name):
            yield from evaluate_export_reports(
                export.spec, collect_log_export_reports(observed.nodes, name)
            )


def evaluate_export_reports(
    spec: LogExportSpec, reports: Mapping[str, LogExportReport]
) -> Iterator[Alarm]:
    """Yield an alarm if the export fails, and one if it has lost lines. `reports` is by node."""
    if failing := sorted(node for node, report in reports.items() if report.error):
        yield make_alarm(
            AlarmKind.EXPORT,
            spec.name,
            "failed",
            f"log export {spec.name} is failing on {format_name_list(failing)}: "
            f"{reports[failing[0]].error}",
            since_ms=min(reports[node].failing_since_ms for node in failing),
            cause=f"{AlarmKind.SERVICE}:{spec.receiver_service}",
            hint="check the receiver, and the block's `url` and `auth`; the nodes keep retrying, "
            "and buffer 30 MiB for each container",
        )
    if losses := {node: report.loss for node, report in sorted(reports.items()) if report.loss}:
        count = sum(loss.lines for loss in losses.values())
        amount = f"{count:,} line{'s' * (count != 1)}" if count else "lines"
        if count and any(loss.has_uncounted_lines for loss in losses.values()):
            amount = f"more than {amount}"
        latest = max(losses.values(), key=lambda loss: loss.at_ms)
        summary = (
            f"log export {spec.name} lost {amount} on {format_name_list(list(losses))}: "
            f"{latest.reason}"
        )
        yield Alarm(
            kind=AlarmKind.EXPORT,
            subject=spec.name,
            part="lost",
            severity="failed",
            summary=summary,
            status_lines=(summary,),
            since_ms=min(loss.since_ms for loss in losses.values()),
            hint="check the receiver's limits and availability; this alarm ends an hour after the "
            "last loss",
        )

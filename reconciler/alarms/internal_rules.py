"""Alarms about failures that mill has contained: a loop, a rule, or one of their items. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from reconciler.alarms.alarm import Alarm, format_name_list
from reconciler.executor.rpc.messages import FailureReport
from reconciler.language.alarm_kinds import AlarmKind


def evaluate_internal_alarms(failures: Iterable[tuple[str, FailureReport]]) -> Iterator[Alarm]:
    """Yield one alarm for each failing item or activity, however many nodes report it.

    Each failure comes with its node, which is "" for the node that evaluates the alarms.
    """
    groups: dict[tuple[str, str], list[tuple[str, FailureReport]]] = {}
    for node, failure in failures:
        key = (failure.name, failure.kind) if failure.name else (failure.activity, "")
        groups.setdefault(key, []).append((node, failure))
    for (subject, kind), group in sorted(groups.items()):
        nodes = format_name_list(sorted({node for node, _ in group if node}))
        place = f" on {nodes}" if nodes else ""
        first = group[0][1]
        activities = format_name_list(sorted({failure.activity for _, failure in group}))
        headline = f"cannot process {kind} {subject}" if kind else f"the {subject} keeps failing"
        summary = f"{headline}{f' in {activities}' if kind else ''}{place}: {first.reason}"
        yield Alarm(
            kind=AlarmKind.INTERNAL,
            subject=subject.replace(" ", "-"),
            part=kind.replace(" ", "-"),
            severity="failed",
            summary=summary,
            status_lines=(summary,),
            since_ms=min(failure.since_ms for _, failure in group),
            headline=headline,
            hint=f"{_describe_remedy(kind)}. The log of {nodes or 'the leader'} has the "
            "details for a bug report: journalctl -u mill",
        )


def _describe_remedy(kind: str) -> str:
    if kind == "command":
        return "the command was not written, and other changes still work"
    if kind:
        return f"undo the last change to this {kind}, if there was one; it is retried automatically"
    return "it is retried automatically"

"""Read the log line that is the evidence for an alarm, with the rights of the caller."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence
from contextlib import aclosing, suppress

from reconciler.alarms.alarm import Alarm
from reconciler.alarms.user_impact import find_failed_deploy
from reconciler.api.server.endpoint_definitions import RequestContext
from reconciler.api.server.views.secret_masks import build_secret_mask
from reconciler.api.types.alarms import AlarmLogLine
from reconciler.api.types.rows import LogRow
from reconciler.errors import MillError
from reconciler.executor.agent.logfile import NOTICE_STREAM
from reconciler.executor.leader.alloc_status import is_error_line
from reconciler.fsm.state import AllocOrRun, State
from reconciler.fsm.state_records import TaskRun
from reconciler.plan.access.log_access import LogAccess
from reconciler.util.clock import format_rfc3339
from reconciler.util.containment import contain
from reconciler.util.terminal_styles import strip_styles

READ_TIMEOUT_S = 0.5
"""The time for all reads together. A node may be silent before the leader marks it as down."""
MAX_ALARMS, MAX_REPLICAS, TAIL_LINES = 20, 3, 500
"""These bound the work in a large outage."""
MAX_LINE_CHARS = 500


async def read_alarm_log_lines(
    ctx: RequestContext, state: State, alarms: Sequence[Alarm]
) -> dict[str, AlarmLogLine]:
    """Map the id of each alarm that has a readable log to its last error line, or its last line."""
    access = LogAccess(state, ctx.token)
    lines: dict[str, list[LogRow]] = {}
    containers: dict[str, AllocOrRun] = {}

    async def read(alarm: Alarm, container: AllocOrRun) -> None:
        containers[container.id] = container
        reader = ctx.server_dependencies.logs.follow(container, TAIL_LINES, False)
        with contain("alarm", alarm.id), suppress(MillError):
            async with aclosing(reader):
                async for batch in reader:
                    lines.setdefault(alarm.id, []).extend(
                        LogRow(row.ts, container.id, row.stream, text)
                        for row in batch
                        if row.stream != NOTICE_STREAM and (text := strip_styles(row.line).rstrip())
                    )

    with suppress(TimeoutError):
        async with asyncio.timeout(READ_TIMEOUT_S), asyncio.TaskGroup() as group:
            for alarm in [alarm for alarm in alarms if alarm.log_source][:MAX_ALARMS]:
                for container in _list_containers(state, access, alarm.log_source)[:MAX_REPLICAS]:
                    group.create_task(read(alarm, container))
    evidence = dict(_iter_recorded_lines(state, access, alarms))
    for alarm_id, rows in lines.items():
        if row := _choose_line(rows):
            # The log itself keeps short secrets, but an alarm is a message.
            line = build_secret_mask(ctx, containers[row.alloc])(row.line)[:MAX_LINE_CHARS]
            evidence[alarm_id] = AlarmLogLine(alloc=row.alloc, at=row.ts, line=line.strip())
    return evidence


def _iter_recorded_lines(
    state: State, access: LogAccess, alarms: Sequence[Alarm]
) -> Iterator[tuple[str, AlarmLogLine]]:
    """Yield the id and the line of each alarm about a failed deploy, whose record has its log."""
    for alarm in alarms:
        deploy = find_failed_deploy(state, alarm)
        failure = deploy.failure if deploy else None
        if deploy and failure and access.can_read_in_deploy(failure.service, deploy):
            name = failure.alloc or failure.service
            rollback = state.deploys.get(deploy.reverted_by, deploy)
            at = format_rfc3339(rollback.ended_ms or rollback.started_ms)
            lines = filter(None, (strip_styles(line).rstrip() for line in failure.logs))
            if row := _choose_line([LogRow(at, name, "", line) for line in lines]):
                line = row.line[:MAX_LINE_CHARS].strip()
                yield alarm.id, AlarmLogLine(alloc=name, at=at, line=line)


def _list_containers(state: State, access: LogAccess, name: str) -> list[AllocOrRun]:
    """Return the readable containers of a service, or one container, if their nodes are up."""
    named = state.find_alloc_or_run(name)
    replicas = (alloc for alloc in state.active_allocs_of_service(name) if alloc.live)
    containers: list[AllocOrRun] = [named] if named else [*replicas]
    return [
        container
        for container in containers
        if access.can_read_container(container)
        and not (isinstance(container, TaskRun) and container.piped)  # its output may be data
        and container.node in state.nodes
        and state.nodes[container.node].status != "down"
    ]


def _choose_line(rows: list[LogRow]) -> LogRow | None:
    rows.sort(key=lambda row: row.ts)
    errors = (row for row in reversed(rows) if is_error_line(row.line[:MAX_LINE_CHARS]))
    return next(errors, rows[-1] if rows else None)

"""Build the API rows of pipelines."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from functools import cached_property
from typing import Literal

from msgspec import UNSET, UnsetType

from reconciler.api.server import responses
from reconciler.api.server.commit_log_cache import CommitRange
from reconciler.api.server.server_dependencies import ApiServerDependencies
from reconciler.api.server.views.alarms import compute_active_alarms
from reconciler.api.server.views.deploys import build_watch_result_row
from reconciler.api.server.views.releases import build_release_row
from reconciler.api.server.views.services import build_service_rows
from reconciler.api.server.views.sources import build_waiting_commit_row, list_source_urls
from reconciler.api.types.pipelines import (
    PipelineCommitRow,
    PipelineGateRow,
    PipelineRow,
    RestoredCommitRow,
    StageHealth,
    StageRollbackRow,
    StageRow,
)
from reconciler.api.types.release_gates import GatedCommitRow
from reconciler.api.types.releases import NextStepRow
from reconciler.api.types.rows import ServiceRow
from reconciler.fsm.apply_sources import git_ref_display_name
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Source
from reconciler.fsm.statuses import GateKind
from reconciler.git.reader.reader_messages import CommitHistory
from reconciler.language.alarm_kinds import AlarmKind
from reconciler.plan.pipelines import (
    find_next_step_for_stage,
    find_pipeline_head,
    is_commit_rolled_back,
)
from reconciler.plan.releases.history import find_release_history
from reconciler.plan.releases.next_step import find_branch_head, find_undone_hold
from reconciler.plan.releases.running import list_differences_from_git, list_running_hotfixes
from reconciler.plan.releases.status import find_live_commit, find_source_status
from reconciler.plan.releases.watch_results import find_watches_of_commits

_COMMAND_HINT_RE = re.compile(r" \(mill [^()]*\)")


def find_commit_range(state: State, source: Source, stages: Sequence[Source]) -> CommitRange:
    """Return the range from a stage's live commit to its head."""
    head, _ = find_pipeline_head(source, stages)
    return CommitRange(source.name, find_live_commit(state, source), head)


class PipelineRowBuilder:
    """Builds the pipelines of one state. `logs` has the ranges that git has listed."""

    def __init__(
        self,
        state: State,
        backend: ApiServerDependencies,
        logs: Mapping[CommitRange, CommitHistory],
        *,
        is_stale: bool,
    ) -> None:
        self._state = state
        self._backend = backend
        self._logs = logs
        self._is_stale = is_stale

    def build(self, stages: Sequence[Source]) -> PipelineRow:
        state = self._state
        names = {source.name for source in stages}
        head, is_current = find_pipeline_head(stages[0], stages)
        return PipelineRow(
            url=stages[-1].url,
            head=self._describe_commit(head, stages),
            is_head_current=is_current and not self._is_stale,
            stages=tuple(self._build_stage(source, stages) for source in stages),
            previews=tuple(
                self._build_stage(source, [source])
                for name, preview in sorted(state.preview_sources.items())
                if preview.parent_source in names and (source := state.sources.get(name))
            ),
        )

    def _build_stage(self, source: Source, stages: Sequence[Source]) -> StageRow:
        state = self._state
        name = source.name
        span = find_commit_range(state, source, stages)
        head = find_branch_head(source)
        live = find_release_history(state, name).live
        preview = state.preview_sources.get(name)
        waiting = build_waiting_commit_row(state, source)
        step = find_next_step_for_stage(state, source)
        watch = find_watches_of_commits(state, name).get(span.live)
        candidates = dict.fromkeys((head, waiting.commit if waiting else head))
        differences = list_differences_from_git(state, source)
        rolled_back = {item.name for item in differences if item.kind == "rollback"}
        services = [row for row in self._services if row.owner == name]
        restored = tuple(
            RestoredCommitRow(service=row.name, commit=row.commit, subject=row.subject or "")
            for row in services
            if row.name in rolled_back and row.commit and row.commit != span.live
        )
        return StageRow(
            source=name,
            environment=source.environment,
            follows=git_ref_display_name(preview.ref) if preview else source.tags or source.branch,
            status=find_source_status(state, source).status,
            has_drift=bool(differences),
            restored=restored,
            is_live_replaced=bool(restored) and len(restored) == len(services),
            health=self._health_by_source.get(name, "no_services"),
            live=self._describe_commit(span.live, stages),
            behind=self._count_behind(span) if find_pipeline_head(source, stages)[1] else None,
            head=head,
            urls=list_source_urls(state, self._backend, name),
            gates=_list_gates(source, waiting or None),
            rolled_back=tuple(c for c in candidates if is_commit_rolled_back(state, source, c)),
            release=build_release_row(live) if live else UNSET,
            hotfixes=tuple(map(build_release_row, list_running_hotfixes(state, name))),
            watch=build_watch_result_row(watch),
            waiting=PipelineCommitRow(
                commit=waiting.commit, subject=waiting.subject, author=waiting.author
            )
            if waiting
            else UNSET,
            rollback=self._describe_rollback(source, stages),
            next_step=NextStepRow(advice=step.advice, command=step.command) if step else UNSET,
        )

    def _count_behind(self, span: CommitRange) -> int | None:
        if span.live == span.head:
            return 0
        log = self._logs.get(span)
        return len(log.commits) if log and log.is_complete else None

    def _describe_commit(self, commit: str, stages: Sequence[Source]) -> PipelineCommitRow | None:
        """Describe a commit by any record that has its subject."""
        if not commit:
            return None
        for source in stages:
            for release in find_release_history(self._state, source.name).commit_releases:
                if release.commit == commit:
                    row = build_release_row(release)
                    return PipelineCommitRow(commit=commit, subject=row.subject, author=row.author)
            if (verdict := source.gate_progress.verdict) and verdict.commit == commit:
                return PipelineCommitRow(
                    commit=commit, subject=verdict.subject, author=verdict.author
                )
        for log in self._logs.values():
            for item in log.summaries:
                if item.sha == commit:
                    return PipelineCommitRow(
                        commit=commit, subject=item.subject, author=item.author
                    )
        return PipelineCommitRow(commit=commit)

    def _describe_rollback(
        self, source: Source, stages: Sequence[Source]
    ) -> StageRollbackRow | UnsetType:
        state = self._state
        if hold := source.hold:
            undone = find_undone_hold(state, source)
            history = find_release_history(state, source.name)
            rollbacks = history.failed_rollbacks if undone else history.rollbacks
            old = next((item.release for item in reversed(rollbacks) if item.deploy.hold), None)
            new = history.releases.get(hold.release)
            return StageRollbackRow(
                is_automatic=False,
                by=hold.by,
                at=responses.format_rfc3339(hold.at_ms),
                reason=hold.reason,
                replaced=self._describe_commit(hold.replaced, stages),
                to=hold.commit,
                replaced_hotfix=old.id if old and old.base and not hold.deploy else "",
                to_hotfix=new.id if new and new.base else "",
                services=() if hold.commit else hold.services,
                undone_by=undone.reverted_by if undone else "",
                cancelled_deploy=hold.deploy,
            )
        status = find_source_status(state, source)
        live = find_live_commit(state, source)
        releases = find_release_history(state, source.name).commit_releases
        release = next((item for item in reversed(releases) if item.commit == source.head), None)
        if status.status != "failing" or release is None or not release.is_reverted:
            return UNSET
        return StageRollbackRow(
            is_automatic=True,
            by="",
            at=responses.format_rfc3339(status.since_ms),
            reason=release.reason,
            replaced=self._describe_commit(release.commit, stages),
            to=live,
        )

    @cached_property
    def _services(self) -> tuple[ServiceRow, ...]:
        return build_service_rows(self._state, {})

    @cached_property
    def _health_by_source(self) -> dict[str, StageHealth]:
        services = [row for row in self._services if row.revision and row.replicas.desired]
        if self._is_stale:
            return {row.owner: "unknown" for row in services}
        troubled = {
            alarm.subject
            for alarm in compute_active_alarms(self._state, self._backend)
            if alarm.kind in (AlarmKind.SERVICE, AlarmKind.ERRORS) or alarm.severity == "now"
        }
        health: dict[str, StageHealth] = {row.owner: "healthy" for row in services}
        for row in services:
            missing = row.replicas.desired - row.replicas.healthy
            if missing > 0 and missing <= sum(bool(alloc.unknown) for alloc in row.allocations):
                if health[row.owner] == "healthy":
                    health[row.owner] = "unknown"
            elif missing > 0 or row.name in troubled:
                health[row.owner] = "degraded"
        return health


def _list_gates(source: Source, waiting: GatedCommitRow | None) -> tuple[PipelineGateRow, ...]:
    gates = source.gates
    if gates is None:
        return ()
    settings: dict[GateKind, object] = {
        "checks": gates.checks,
        "after": gates.after,
        "window": gates.window,
        "approval": gates.approval,
    }
    judged = {row.gate: row for row in waiting.gates} if waiting else {}

    def build_row(gate: GateKind) -> PipelineGateRow:
        row = judged.get(gate)
        state: Literal["open", "closed", "idle"] = (
            "idle" if row is None else "open" if row.open else "closed"
        )
        detail = _COMMAND_HINT_RE.sub("", row.detail) if row else ""
        return PipelineGateRow(gate=gate, state=state, detail=detail)

    return tuple(build_row(gate) for gate, setting in settings.items() if setting)

"""The alarm of each running hotfix, and the announcement that a commit has undone one. Pure."""

from __future__ import annotations

from collections.abc import Iterator

from reconciler.alarms.alarm import Alarm, make_alarm
from reconciler.fsm.source_deploy_holds import describe_commit
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Deploy, HotfixRecord, Source
from reconciler.language.alarm_kinds import AlarmKind
from reconciler.plan.releases.hotfix_changes import list_missing_hotfixes
from reconciler.plan.releases.hotfixes import (
    describe_changes,
    describe_hotfix,
    find_hotfix_record,
    group_by_hotfix,
    list_hotfixed_workloads,
)
from reconciler.plan.releases.next_step import find_next_step_for_hotfix


def evaluate_hotfix_alarms(state: State, source: Source) -> Iterator[Alarm]:
    """Yield one alarm for each hotfix of a source, whatever the number of its workloads."""
    for hotfixes in group_by_hotfix(list_hotfixed_workloads(state, source.name)):
        name = hotfixes[0].workload
        hold = source.hold
        if hold and name in hold.services and hotfixes[0].deploy.started_ms < hold.at_ms:
            continue  # a rollback has restored it, and the alarm of the hold has the advice
        step = find_next_step_for_hotfix(source, hotfixes)
        yield make_alarm(
            AlarmKind.HOTFIX, name, "soon", step.situation, hint=step.advice, command=step.command
        )


def describe_undone_hotfixes(state: State, source: Source, deploy: Deploy) -> Alarm | None:
    """Return the announcement of a commit that has replaced hotfixes without their changes."""
    if deploy.outcome != "deployed" or deploy.is_reverted or deploy.origin.source != source.name:
        return None
    names_by_id: dict[str, list[str]] = {}
    replaced = list_missing_hotfixes(deploy, "replace")
    for missing in replaced:
        names_by_id.setdefault(missing.hotfix, []).append(missing.workload)
    if not names_by_id:
        return None
    descriptions = []
    records: list[HotfixRecord | None] = []
    for hotfix_id, names in names_by_id.items():
        hotfix = state.deploys.get(hotfix_id)
        descriptions.append(describe_hotfix(hotfix, names) if hotfix else f"hotfix {hotfix_id}")
        records += [find_hotfix_record(hotfix, name) if hotfix else None for name in names]
    what = f"{describe_commit(deploy.origin)} has replaced {' and '.join(descriptions)}"
    who = f"the commit lacks the hotfix's changes{describe_changes(records)}"
    differences = [missing.comparison.differences for missing in replaced if missing.comparison]
    if any(differences):
        who = f"the commit differs from the hotfix in: {', '.join(dict.fromkeys(differences))}"
    if any(record is None or record.unknown_reason for record in records):
        who = "the commit may lack the hotfix's changes, whose list is unknown"
    return Alarm(
        kind=AlarmKind.SOURCE,  # receivers get the kind `hotfix` only if they ask for it
        subject=source.name,
        part=deploy.id,
        severity="soon",
        summary=f"{source.name}: {what}",
        status_lines=(f"source {source.name}: {what}",),
        since_ms=deploy.ended_ms,
        impact=who,
        hint=f"if the bug is back, commit the fix, or run: mill git rollback {source.name}",
        command=f"mill deploy-show {deploy.id}",
    )

"""Describe each rollback of a source, so that receivers get one message about it. Pure.

Announcements come from the deploy records, not from the active alarms: a rollback is announced even
if a fix has already ended its alarm, or if another alarm of the source is still open.
"""

from __future__ import annotations

from collections.abc import Iterator

import msgspec

from reconciler.alarms.alarm import Alarm, Severity, format_name_list
from reconciler.alarms.hotfix_rules import describe_undone_hotfixes
from reconciler.fsm.deploy_ids import deploy_order, is_from_before_restore
from reconciler.fsm.source_deploy_holds import describe_commit
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Deploy, Source
from reconciler.fsm.successfully_deployed_commits import has_workloads
from reconciler.language.alarm_kinds import RELEASE_KIND, AlarmKind
from reconciler.plan.releases.delayed_retry import add_retry_notice_to_hint
from reconciler.plan.releases.failed_rebuilds import (
    add_rebuild_advice,
    advise_repeating_rebuild,
    describe_failed_rebuild,
    is_failed_rebuild,
)
from reconciler.plan.releases.history import (
    ReleaseHistory,
    find_release_history,
    has_taken_effect,
    is_commit_deploy,
    list_deploys_of_source,
)
from reconciler.plan.releases.migrations import (
    describe_impact_of_failed_deploys,
    list_migration_warnings,
    list_unreleased_deploys,
)
from reconciler.plan.releases.next_step import (
    advise_after_rollback,
    describe_undone_rollback,
    find_next_step_for_source,
)
from reconciler.plan.releases.roll_forwards import (
    describe_exceptions_to_rollback,
    is_awaiting_roll_forwards,
)
from reconciler.plan.releases.status import find_live_commit
from reconciler.plan.rollback import list_lasting_effects
from reconciler.plan.worker_order import add_dependency_advice
from reconciler.util.containment import contain

ANNOUNCEMENT_LIFETIME_MS = 3_600_000
"""For how long a rollback is worth a message to a receiver that has not had one."""


class RollbackAnnouncement(msgspec.Struct, frozen=True):
    """The message about the rollback `deploy`. `alarm` has the id of the alarm that it raises."""

    deploy: str
    alarm: Alarm
    is_automatic: bool
    undoes_release: bool = False

    @property
    def id(self) -> str:
        return f"rollback:{self.deploy}"


def list_rollback_announcements(
    state: State, receiver: str, now_ms: int
) -> Iterator[RollbackAnnouncement]:
    """Yield the recent rollbacks of all sources since the `alarm` block `receiver` was created.

    A commit that undoes a hotfix counts as one.
    """
    created_ms = (
        deploy.started_ms
        for deploy in state.deploys.values()
        for change in deploy.alarms
        if (change.alarm, change.action) == (receiver, "create")
    )
    first_ms = max([now_ms - ANNOUNCEMENT_LIFETIME_MS, *created_ms])
    for name in sorted(state.sources.keys() - state.preview_sources.keys()):
        for deploy in list_deploys_of_source(state, name):
            if (deploy.ended_ms or now_ms) < first_ms or is_from_before_restore(deploy):
                continue
            with contain("deploy", deploy.id):
                if deploy.failure and is_awaiting_roll_forwards(state, deploy, now_ms):
                    continue  # the message must say what runs
                if alarm := describe_rollback(state, state.sources[name], deploy, now_ms):
                    yield RollbackAnnouncement(
                        deploy.id, alarm, deploy.origin.kind != "rollback", deploy.committed
                    )
                elif alarm := describe_undone_hotfixes(state, state.sources[name], deploy):
                    yield RollbackAnnouncement(deploy.id, alarm, is_automatic=True)


def find_release_subscription_ms(state: State, name: str, channel: str) -> int:
    """Return when a channel subscribed to releases, or 0 if that is no longer recorded."""
    since_ms = 0
    for deploy in sorted(filter(has_taken_effect, state.deploys.values()), key=deploy_order):
        for spec in (change.spec for change in deploy.alarms if change.alarm == name):
            if spec and RELEASE_KIND in spec.only and channel in spec.secret_names_by_attribute:
                since_ms = since_ms or deploy.started_ms
            else:
                since_ms = 0
    return since_ms


def describe_rollback(state: State, source: Source, deploy: Deploy, now_ms: int) -> Alarm | None:
    """Return the alarm for a deploy that rolled a source back, or None for any other deploy.

    That is a user's rollback, the revert after a watch, a commit whose containers failed, or a
    failed rebuild. A rollback that its watch has undone is covered by the message about that.
    """
    is_at_fault = deploy.failure and not deploy.failure.has_external_cause
    if is_at_fault and is_failed_rebuild(state, source, deploy):
        return make_rebuild_alarm(state, source, deploy)
    name = source.name
    history = find_release_history(state, source.name)
    failed = state.deploys.get(deploy.reverts)
    reason = deploy.failure and deploy.failure.reason
    severity: Severity = "failed"
    who = describe_exceptions_to_rollback(state, [deploy])
    who = who or "the previous version is running again"
    hint = f"fix the cause and push {'a higher tag' if source.tags else f'to {source.branch}'}"
    line = f"mill deploy-show {deploy.id}"
    if failed is not None and is_commit_deploy(failed, name):
        what = f"{describe_commit(failed.origin)} was rolled back by {deploy.id}: {reason}"
    elif failed is not None and failed.origin.kind == "rollback":
        what = f"{describe_undone_rollback(state, name, failed)}: {reason}"
        who = "the version that was rolled back is serving again"
        if user := failed.origin.author or failed.origin.token:
            who = f"the version that {user} rolled back is serving again"
    elif deploy.origin.kind == "rollback" and deploy.committed and not deploy.is_reverted:
        what = _describe_manual_rollback(history, deploy)
        severity = "soon"
        hint = advise_after_rollback(state, name, deploy)
        line = f"mill git show {name}"
    elif is_commit_deploy(deploy, name) and _has_failed_before_switch(state, deploy):
        what = f"{describe_commit(deploy.origin)} was rolled back by {deploy.id}: {reason}"
        if deploy.origin.commit == source.head:
            hint = add_retry_notice_to_hint(state, source, hint)
        hint = add_dependency_advice(hint, deploy)
        if deploy.origin.no_cache:
            hint = add_rebuild_advice(hint, source)
        who = describe_impact_of_failure(state, source)
    else:
        return None
    if source.hold is not None and (step := find_next_step_for_source(state, source)):
        hint = step.advice
        line = step.command
    if effects := [text for text in list_lasting_effects(deploy) if text not in who]:
        who = "; ".join((who.removeprefix("none: "), *effects))
    kind = AlarmKind.SOURCE
    subject = name
    if failed is not None and failed.origin.kind == "rollback" and failed.hold is None:
        kind, subject = AlarmKind.DEPLOY, failed.id  # the source has no alarm of its own
    return Alarm(
        kind=kind,
        subject=subject,
        severity=severity,
        summary=f"{name}: {what}",
        status_lines=(f"source {name}: {what}",),
        # A user's rollback is announced only once it has finished.
        since_ms=deploy.started_ms if failed else deploy.ended_ms or now_ms,
        impact=who,
        hint=hint,
        command=line,
    )


def make_rebuild_alarm(state: State, source: Source, deploy: Deploy) -> Alarm | None:
    """Return the alarm for a failed rebuild of the running commit, or None if it was cancelled."""
    if deploy.failure is None or deploy.failure.cancelled:
        return None
    what = describe_failed_rebuild(deploy)
    impact = describe_impact_of_failed_deploys(state, [deploy]).removeprefix("none: ")
    return Alarm(
        kind=AlarmKind.SOURCE,
        subject=source.name,
        part=deploy.id,  # Otherwise it would stand for the source's later failures too.
        severity="failed",
        summary=f"{source.name}: {what}",
        status_lines=(f"source {source.name}: {what}",),
        since_ms=deploy.ended_ms,
        impact=f"the images were not rebuilt; {impact}",
        hint=f"fix the cause; {advise_repeating_rebuild(source)}",
        command=f"mill deploy-show {deploy.id}",
    )


def describe_impact_of_failure(state: State, source: Source) -> str:
    """Return the impact of a commit that is not deployed."""
    failed = list_unreleased_deploys(state, source.name)
    if find_live_commit(state, source) or has_workloads(state, source.name):
        return describe_impact_of_failed_deploys(state, failed)
    return "; ".join(("nothing is running yet", *list_migration_warnings(failed)))


def _has_failed_before_switch(state: State, deploy: Deploy) -> bool:
    """Return True if a deploy's containers or migrations have failed, and not just its build."""
    failure = deploy.failure
    if deploy.outcome not in ("rolled_back", "rollback_failed") or not failure or failure.cancelled:
        return False
    runs = [run for run in state.runs.values() if run.deploy == deploy.id]
    if any(run.exit_code for run in runs):
        return True  # It may have changed data, whatever made it fail.
    if failure.has_external_cause or failure.is_repeat:
        return False
    return deploy.pulls_begun or bool(runs)


def _describe_manual_rollback(history: ReleaseHistory, deploy: Deploy) -> str:
    hold = deploy.hold
    user = deploy.origin.author or deploy.origin.token
    rollback = next((item for item in history.rollbacks if item.deploy.id == deploy.id), None)
    described = hold.replaced[:7] if hold else ""
    if rollback is not None:
        described = rollback.release.description
    if hold is not None and hold.commit:
        target = history.releases.get(hold.release)
        restored = target.description if target and target.base else hold.commit[:7]
        text = f"{described or 'its release'} was rolled back to {restored}"
    else:
        names = [change.service for change in deploy.changes if change.action != "unchanged"]
        if (
            rollback
            and rollback.release.base
            and not any(map(rollback.release.deploy.find_service_change, names))
        ):
            described = ""  # the live release is a hotfix of other services
        text = format_name_list(names) + (f" of {described}" if described else "")
        text += f" {'was' if len(names) == 1 else 'were'} rolled back"
    text += f" by {user}" if user else ""
    if hold is None:
        return text
    return text + (f" ({hold.reason})" if hold.reason else "") + f"; {hold.source} is held"

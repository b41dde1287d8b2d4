"""Alarms about deploys that were rolled back or reverted, or whose watch was interrupted. Pure."""

from __future__ import annotations

from collections.abc import Collection, Iterator

from reconciler.alarms.alarm import Alarm, format_name_list, make_alarm
from reconciler.fsm.deploy_ids import deploy_order
from reconciler.fsm.source_deploy_holds import describe_commit
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Deploy
from reconciler.language.alarm_kinds import AlarmKind
from reconciler.language.spec import LOG_EXPORT_PREFIX
from reconciler.plan.releases.kept_images import find_kept_image
from reconciler.plan.releases.migrations import (
    describe_impact_of_failed_deploys,
    list_migration_warnings,
)
from reconciler.plan.releases.next_step import describe_undone_rollback
from reconciler.plan.releases.roll_forwards import (
    describe_exceptions_to_rollback,
    is_roll_forward,
    list_roll_forwards,
)
from reconciler.plan.releases.watch_results import describe_interruption, list_interrupted_watches
from reconciler.plan.rollback import list_lasting_effects
from reconciler.plan.worker_order import add_dependency_advice
from reconciler.util.containment import contain

ROLLBACK_ALARM_DURATION_MS = 24 * 3_600_000
"""How long a rolled-back manual deploy raises an alarm. The user already saw it fail."""


def evaluate_rollback_alarms(state: State, now_ms: int) -> Iterator[Alarm]:
    """Yield an alarm for the newest rolled-back or reverted deploy of each service.

    The rollback of a git commit is reported by its source's alarm instead.
    """
    superseded: set[str] = set()
    newest_first = sorted(state.deploys.values(), key=deploy_order, reverse=True)
    for index, deploy in enumerate(newest_first):
        with contain("deploy", deploy.id):
            changed_names = {
                change.service for change in deploy.changes if change.action != "unchanged"
            }
            changed_names |= {
                change.task for change in deploy.tasks if change.action != "unchanged"
            }
            changed_names |= {change.alarm for change in deploy.alarms}
            changed_names |= {LOG_EXPORT_PREFIX + change.name for change in deploy.log_exports}
            if (
                deploy.is_revert
                and (index == 0 or (changed_names and not changed_names & superseded))
                and _is_revert_open(state, deploy, now_ms)
            ):
                reason = deploy.failure.reason if deploy.failure else ""
                text = f"{_describe_revert(state, deploy)}: {reason}"
                exceptions = describe_exceptions_to_rollback(state, [deploy])
                yield make_alarm(
                    AlarmKind.DEPLOY,
                    deploy.reverts,
                    "failed",
                    text,
                    since_ms=deploy.started_ms,
                    impact="; ".join(filter(None, (exceptions, *list_lasting_effects(deploy)))),
                    hint=_add_recovery_options(state, deploy, "fix the cause and deploy again"),
                    command=f"mill deploy-show {deploy.id}",
                )
            elif not changed_names & superseded and _is_recent_rollback(deploy, now_ms):
                reason = deploy.failure.reason if deploy.failure else "it did not become healthy"
                step = "repeat the rollback" if deploy.origin.kind == "rollback" else "deploy again"
                yield make_alarm(
                    AlarmKind.DEPLOY,
                    deploy.id,
                    "failed",
                    f"{deploy.id} was rolled back: {reason}",
                    since_ms=deploy.ended_ms,
                    impact=_describe_impact(state, deploy),
                    hint=_add_recovery_options(
                        state, deploy, add_dependency_advice(f"fix the cause and {step}", deploy)
                    ),
                    command=f"mill deploy-show {deploy.id}",
                )
            if deploy.is_finished and deploy.outcome != "cancelled" and not is_roll_forward(deploy):
                superseded |= changed_names


def _add_recovery_options(state: State, rollback: Deploy, hint: str) -> str:
    """Return a hint with the advice for each service that has rolled forward after `rollback`."""
    for deploy in list_roll_forwards(state, rollback):
        if kept := find_kept_image(state, deploy):
            hint += f"; {kept.describe_ways_out(state)}"
    return hint


def evaluate_interrupted_watch_alarms(
    state: State, now_ms: int, earlier: Collection[Alarm]
) -> Iterator[Alarm]:
    """Yield an alarm for each version that runs although its watch was interrupted.

    An alarm lasts for a day, or for as long as another source waits for that watch. An alarm in
    `earlier` about a later failure replaces it, unless a rollback has failed.
    """
    ids = {alarm.id for alarm in earlier}
    failed = [deploy for deploy in state.deploys.values() if f"deploy:{deploy.id}" in ids]
    for watch in list_interrupted_watches(state):
        deploy = watch.deploy
        services = watch.services
        with contain("deploy", deploy.id):
            owner = state.services[services[0]].owner if services[0] in state.services else ""
            waiting = sorted(
                name
                for name, s in state.sources.items()
                if s.gates and s.gates.after == owner != ""
            )
            is_replaced = f"source:{owner}" in ids or any(
                other.find_service_change(name) for other in failed for name in services
            )
            if is_replaced and not deploy.pending_revert:
                continue
            if now_ms - deploy.started_ms >= ROLLBACK_ALARM_DURATION_MS and not waiting:
                continue
            subject = (
                f"{describe_commit(deploy.origin)} on {owner}"
                if deploy.origin.commit
                else deploy.id
            )
            yield make_alarm(
                AlarmKind.DEPLOY,
                deploy.id,
                "failed" if deploy.pending_revert else "soon",
                f"the watch of {subject} was {describe_interruption(watch)}",
                impact=f"{format_name_list(waiting)} cannot deploy it until a watch passes"
                if waiting
                else "a failure is no longer rolled back automatically",
                hint="deploy a fix; if the cause was elsewhere, a restart begins a new watch"
                if deploy.pending_revert
                else "check that this version works; a restart begins a new watch",
                command=f"mill restart {' '.join(services)}",
                headline=f"the watch of {format_name_list(list(services))} was interrupted",
            )


def _is_revert_open(state: State, revert: Deploy, now_ms: int) -> bool:
    """Return whether an automatically reverted deploy should still raise an alarm.

    Going back to the previous manifest changes nothing, so no later deploy records the fix. The
    alarm of a source reports its reverted commit, and the undone rollback that holds it.
    """
    reverted = state.deploys.get(revert.reverts)
    is_reported_by_source = reverted is not None and (
        reverted.origin.kind == "git" or reverted.hold is not None
    )
    return not is_reported_by_source and now_ms - revert.started_ms < ROLLBACK_ALARM_DURATION_MS


def _describe_revert(state: State, revert: Deploy) -> str:
    reverted = state.deploys.get(revert.reverts)
    if reverted is not None and reverted.origin.kind == "rollback":
        return describe_undone_rollback(state, "", reverted)
    if reverted is not None and reverted.origin.kind == "restart":
        return f"the restart {reverted.id} failed its watch, and the same version runs as before"
    return f"{revert.id} reverted {revert.reverts} after the traffic switch"


def _describe_impact(state: State, failed: Deploy) -> str:
    if {change.action for change in failed.changes} == {"create"}:
        return "; ".join(("the new services are not running", *list_migration_warnings([failed])))
    return describe_impact_of_failed_deploys(state, [failed])


def _is_recent_rollback(deploy: Deploy, now_ms: int) -> bool:
    return (
        deploy.outcome in ("rolled_back", "rollback_failed")
        and deploy.origin.kind != "git"
        and not is_roll_forward(deploy)  # the alarm about the failed deploy reports it
        and not (deploy.failure and deploy.failure.cancelled)
        and now_ms - deploy.ended_ms < ROLLBACK_ALARM_DURATION_MS
    )

"""Say in a release's alarms that an automatic rollback restored it without a passed watch. Pure.

mill goes back no further by itself, because an outside outage would then revert several releases.
"""

from __future__ import annotations

from msgspec.structs import replace

from reconciler.alarms.alarm import Alarm
from reconciler.fsm.deploys_in_backups import list_sources_of_deploy
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Deploy
from reconciler.language.alarm_kinds import AlarmKind
from reconciler.plan.releases.history import find_release_history, list_deploys_of_source
from reconciler.plan.releases.rollback_targets import list_earlier_good_releases
from reconciler.plan.releases.watch_tracker import find_service_result, record_watches

_SERVICE_FAILURES = (AlarmKind.SERVICE, AlarmKind.RESTARTS, AlarmKind.ERRORS, AlarmKind.OOM)


def name_unproven_release(state: State, alarm: Alarm, at_ms: int) -> Alarm:
    """Return the alarm, with advice if it concerns a restored release, unproven at `at_ms`."""
    source = _find_source(state, alarm)
    if source not in state.sources or not _runs_unproven_restored_release(state, source, at_ms):
        return alarm
    history = find_release_history(state, source)
    if history.live is None:
        return alarm
    name = history.live.description if history.live.base else history.live.commit[:7]
    advice = f"{name} was unproven when mill restored it, because its own watch was cut short"
    if source not in state.preview_sources and any(list_earlier_good_releases(history)):
        advice += f"; if it fails too, run: mill git rollback {source}"
    return replace(alarm, hint="; ".join(filter(None, (advice, alarm.hint))))


def _find_source(state: State, alarm: Alarm) -> str:
    if alarm.kind in _SERVICE_FAILURES and alarm.subject in state.services:
        return state.services[alarm.subject].owner
    if alarm.kind == AlarmKind.DEPLOY and alarm.subject in state.deploys:
        sources = state.sources.keys() & list_sources_of_deploy(state.deploys[alarm.subject])
        return min(sources, default="")
    return alarm.subject if alarm.kind == AlarmKind.SOURCE else ""


def _runs_unproven_restored_release(state: State, source: str, at_ms: int) -> bool:
    """Return True if the last change of a source's release was reverted, and a service now runs a
    version whose watch ended early and had not passed by `at_ms`.
    """
    deploys = [deploy for deploy in list_deploys_of_source(state, source) if deploy.committed]
    is_restored = False
    for deploy in deploys:
        kind = state.deploys.get(deploy.reverts, deploy).origin.kind
        if kind not in ("scale", "restart"):
            is_restored = bool(deploy.reverts)
    if not is_restored:
        return False
    watches: dict[str, Deploy] = {}
    for deploy in deploys:
        if not (deploy.reverted_by or deploy.reverts):
            record_watches(state, watches, deploy, source)
    return any(
        find_service_result(state, deploy, name) != "passed"
        or (deploy.carried_watch is not None and deploy.carried_watch.ended_ms > at_ms)
        for name, deploy in watches.items()
        if deploy.watch_ended_early
    )

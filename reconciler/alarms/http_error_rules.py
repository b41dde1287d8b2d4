"""Alarms about services that are failing HTTP requests. Pure."""

from __future__ import annotations

import math
from collections.abc import Collection, Iterator

from reconciler.alarms.alarm import Alarm, format_name_list, make_alarm
from reconciler.alarms.inputs import AlarmEvaluationInputs
from reconciler.fsm.http_errors import HttpErrorEpisode
from reconciler.fsm.state import State
from reconciler.language.alarm_kinds import AlarmKind
from reconciler.plan.http_error_episodes import MINUTE_MS, REFRESH_FACTOR
from reconciler.plan.needed_services import list_suspected_services
from reconciler.plan.releases.migrations import (
    list_migration_warnings,
    list_unreleased_migration_deploys,
)
from reconciler.plan.service_traffic import ServiceTraffic
from reconciler.util.containment import contain


def evaluate_http_error_alarms(
    state: State, observed: AlarmEvaluationInputs, services: Collection[Alarm]
) -> Iterator[Alarm]:
    """Yield an alarm for each recorded episode of HTTP errors.

    `services` are the alarms about services. An outage of the service or of a dependency explains
    the errors.
    """
    down = {
        alarm.subject: alarm.id
        for alarm in services
        if alarm.kind == AlarmKind.SERVICE and alarm.severity == "now"
    }
    for name, episode in sorted(state.http_errors.items()):
        with contain("service", name):
            spec = state.live_spec(name)
            if spec is None or not spec.routes or _was_reverted(state, name, episode):
                continue
            hosts = list(dict.fromkeys(route.host for route in spec.routes))
            errors, requests, period = _count_errors(episode, observed.traffic.get(name))
            share = f"{errors / requests:.0%}"
            paths = f", mostly {format_name_list(list(episode.paths))}" if episode.paths else ""
            samples = observed.http_failed_ms
            yield make_alarm(
                AlarmKind.ERRORS,
                name,
                "now",
                f"{name} is failing requests: {errors} of {requests} "
                f"({share}) {'hung or failed' if episode.has_hangs else 'failed'}{period}{paths}",
                since_ms=episode.since_ms,
                cause=next(
                    (down[other] for other in (name, *spec.depends_on) if other in down), ""
                ),
                impact=f"clients of {format_name_list(hosts)}",
                hint=_advise(state, name, episode, (samples or {}).get(name) == 0),
                failed_ms=None if samples is None else samples.get(name, 0),
                command=f"mill logs {name}",
                log_source=name,
                headline=f"{name} is failing {share} of its requests",
            )


def _count_errors(
    episode: HttpErrorEpisode, traffic: ServiceTraffic | None
) -> tuple[int, int, str]:
    """Return the failed requests, all requests, and their period unless it is the whole episode.

    The leader's samples are current, but reach back only an hour. A long episode must not hide that
    its rate has just risen. Without failed samples, as on a new leader, the stored counts remain.
    """
    errors, requests = traffic.count_errors(episode.since_ms) if traffic else (0, 0)
    if traffic is None or not errors:
        return episode.errors, episode.requests, ""
    new_errors, new_requests = traffic.count_errors(traffic.until_ms - MINUTE_MS + 1)
    if new_errors and new_errors * requests >= REFRESH_FACTOR * errors * new_requests:
        return new_errors, new_requests, " in the last minute"
    minutes = math.ceil((traffic.until_ms - traffic.since_ms) / MINUTE_MS)
    is_whole = traffic.since_ms <= episode.since_ms
    return errors, requests, "" if is_whole else f" in the last {minutes} min"


def _advise(state: State, service: str, episode: HttpErrorEpisode, is_recovering: bool) -> str:
    """Return the hint. It suggests a rollback only if the errors began after the last deploy."""
    if is_recovering:
        return "its latest requests succeeded; the alarm ends once enough have"
    hint = f"check its logs{', and the services that it waits for' * episode.has_hangs}"
    failed = list_unreleased_migration_deploys(state, state.services[service].owner)
    if warnings := list_migration_warnings(failed):
        return f"{hint}; {'; '.join(warnings)}: if that caused the errors, only a fix helps"
    revision = state.live_revision(service)
    deploy = state.deploys.get(revision.deploy) if revision else None
    if deploy is None or deploy.started_ms > episode.since_ms:
        return hint
    if _was_dependency_stopped(state, service, deploy.started_ms, episode.since_ms):
        return hint
    return f"{hint}; if the last change caused the errors, roll it back"


def _was_dependency_stopped(state: State, service: str, deployed_ms: int, failed_ms: int) -> bool:
    """Return True if a needed service was stopped after a deploy, until the errors began."""
    spec = state.live_spec(service)
    owner = state.services[service].owner
    for needed in list_suspected_services(state, spec, owner) if spec else ():
        revisions = state.services[needed.name].revisions
        earlier = [item for item in revisions if deployed_ms < item.at_ms <= failed_ms]
        if any(not state.spec_of_revision(item).replicas for item in earlier[-2:]):
            return not needed.per_node
    return False


def _was_reverted(state: State, service: str, episode: HttpErrorEpisode) -> bool:
    """Return True if a watch has rolled back the containers that failed. Its alarm covers them."""
    revision = state.live_revision(service)
    deploy = state.deploys.get(revision.deploy) if revision else None
    live = {alloc.id for alloc in state.active_allocs_of_service(service) if alloc.live}
    return deploy is not None and bool(deploy.reverts) and live.isdisjoint(episode.allocs)

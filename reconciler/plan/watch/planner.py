"""Decide which services of a deploy are judged after its switch, and for how long. Pure.

The decision is part of the plan, and not of the spec, so that an upgrade changes no service.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence

from msgspec.structs import replace

from reconciler.fsm.state import State
from reconciler.fsm.state_records import DeployTrigger, ServiceChange
from reconciler.language.spec import ServiceSpec, Workload
from reconciler.plan.data.third_party_services import keeps_digest_for_data
from reconciler.plan.releases.unproven_deploys import iter_unproven_deploys
from reconciler.plan.releases.watch_results import list_interrupted_watches
from reconciler.plan.releases.watch_scope import is_emergency, list_watched_services
from reconciler.plan.resource_reservations import is_preview_workload
from reconciler.plan.stateful_services import excludes_watch, stops_first_for_data
from reconciler.plan.worker_failures import is_failing

DEFAULT_WATCH_MS = 60_000
INITIAL_WATCH_MS = 1
"""The `watch_ms` of a default watch, which the leader then extends. For the gate `--after`, `apply`
skips a commit that was replaced within its `watch_ms`, and it must not skip one for the default."""
WATCH_DEFAULTS_FORMAT = 22
"""The format of the first release that watches by default, and keeps no standby by default."""


def with_watches(
    state: State,
    origin: DeployTrigger,
    changes: Sequence[ServiceChange],
    specs: Mapping[str, Workload],
) -> tuple[ServiceChange, ...]:
    """Return a deploy's changes with their watches. `specs` is keyed by hash.

    A service is judged for its own `watch`, or else for the deploy's longest and at least a minute,
    and never with `watch = false`. Call this again once the images are built, because only they
    show which containers stay.
    """
    planned = {change.service: _without_watch(change) for change in changes}
    is_rollback = origin.kind == "rollback"
    judged = [
        (change, old, new)
        for change, old, new in _iter_replacements(state, origin, planned.values(), specs)
        if not (new.skips_watch or _restarts_watched_service(state, change))
        if not (change.batch and excludes_watch(change.strategy, old, new, is_rollback))
    ]
    own_ms = {change.service: _find_own_period_ms(state, change, new) for change, _, new in judged}
    longest_ms = max(own_ms.values(), default=0)
    if not (longest_ms or is_guarded_by_default(state, origin, changes, specs)):
        return tuple(planned.values())
    period_ms = max(longest_ms, DEFAULT_WATCH_MS)
    # A worker's failures do not undo the hotfix or the rollback of a site.
    has_site = longest_ms or any(old.routes for _, old, _ in judged)
    spares_workers = has_site and is_emergency(origin, changes)
    for change, old, new in judged:
        name = change.service
        if own_ms[name] or (longest_ms and old.routes):
            has_standby = old.routes and not change.batch and _wants_standby(state, new)
            planned[name] = replace(
                change,
                watch_ms=own_ms[name] or (period_ms if change.slots else longest_ms),
                watch_without_standby=not has_standby
                or (is_rollback and not _wants_standby(state, old)),
            )
        elif change.slots:
            is_unproven = any(iter_unproven_deploys(state, name))
            was_failing = is_failing(state, name, state.time_ms) and not is_unproven
            if old.routes or new.routes or not (spares_workers or was_failing):
                planned[name] = replace(
                    change,
                    watch_ms=INITIAL_WATCH_MS,
                    watch_without_standby=True,
                    default_watch_ms=period_ms,
                    was_failing=was_failing,
                )
    return tuple(planned.values())


def _without_watch(change: ServiceChange) -> ServiceChange:
    return replace(
        change, watch_ms=0, watch_without_standby=False, default_watch_ms=0, was_failing=False
    )


def _iter_replacements(
    state: State,
    origin: DeployTrigger,
    changes: Iterable[ServiceChange],
    specs: Mapping[str, Workload],
) -> Iterator[tuple[ServiceChange, ServiceSpec, ServiceSpec]]:
    """Yield the changes that replace or remove all of a service's containers, with its old and its
    new spec. For a removal, both are the old one.
    """
    if origin.kind in ("scale", "watch"):  # the revert of a roll forward would restore an outage
        return
    for change in changes:
        old = state.live_spec(change.service)
        new = specs.get(change.spec_hash, old)
        if change.action == "unchanged" or old is None or not isinstance(new, ServiceSpec):
            continue
        starts_all = change.slots and not change.has_kept_slot
        was_stopped = origin.kind == "rollback" and not state.desired_replicas(old)
        if change.action == "remove" or (starts_all and not was_stopped):
            yield change, old, new


def is_guarded_by_default(
    state: State,
    origin: DeployTrigger,
    changes: Sequence[ServiceChange],
    specs: Mapping[str, Workload],
    *,
    before_switch: bool = False,
) -> bool:
    """Return True if a deploy may get the default watch, or `before_switch` its route checks.

    A rollback undoes the whole deploy, so one service that must not go back exempts all of them.
    Before the switch, data exempts only a new image of someone else.
    """
    if origin.kind not in ("git", "manual"):
        return False
    if not state.all_nodes_support_format(WATCH_DEFAULTS_FORMAT):
        return False
    if any(change.action == "remove" and change.batch for change in changes):
        return False  # another service takes over its volume
    for change, old, new in _iter_replacements(state, origin, changes, specs):
        if change.slots and (new.skips_watch or new.upgrade or is_preview_workload(new)):
            return False
        live = state.live_revision(new.name)
        is_upgrade = (
            keeps_digest_for_data(state, new) and live is not None and live.digest != change.digest
        )
        if stops_first_for_data(change.strategy, old, new) and (is_upgrade or not before_switch):
            return False
    return True


def _find_own_period_ms(state: State, change: ServiceChange, spec: ServiceSpec) -> int:
    """Return a service's `watch`, or the period of the interrupted watch that a restart repeats."""
    if change.action == "remove":
        return 0
    if spec.watch_ms or not _is_restart(state, change):
        return spec.watch_ms
    watches = list_interrupted_watches(state)
    return next((w.deploy.watch_period_ms for w in watches if change.service in w.services), 0)


def _is_restart(state: State, change: ServiceChange) -> bool:
    live = state.live_revision(change.service)
    return live is not None and change.generation > live.generation


def _restarts_watched_service(state: State, change: ServiceChange) -> bool:
    """Return True for a restart that continues a watch. Its own would revert to the same code."""
    return _is_restart(state, change) and any(
        change.service in (*list_watched_services(state, deploy), *deploy.passed_generations)
        for deploy in state.deploys_in_post_deploy_watch()
    )


def _wants_standby(state: State, spec: ServiceSpec) -> bool:
    """Before format 22, standby was the default, and a spec could not record `standby = true`."""
    has_defaults = state.all_nodes_support_format(WATCH_DEFAULTS_FORMAT)
    return spec.requests_standby if has_defaults else spec.standby


def with_recordable_standby[Spec: Workload](spec: Spec, state: State) -> Spec:
    """Return a manifest's spec without its `standby = true` while that is still the default, so
    that the manifest can be deployed during an upgrade.
    """
    if isinstance(spec, ServiceSpec) and not state.all_nodes_support_format(WATCH_DEFAULTS_FORMAT):
        return replace(spec, requests_standby=False)
    return spec


def advise_skipping_watch(service: str) -> str:
    return (
        f"fix that, or else set `watch = false` in {service}, which deploys the error too, and "
        "ends its automatic rollbacks"
    )

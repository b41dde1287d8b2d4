"""Decide which deploys and services are watched without a `watch` setting. Pure.

The decision is part of the plan, and not of the spec, so that an upgrade changes no service.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence

from msgspec.structs import replace

from reconciler.fsm.state import State
from reconciler.fsm.state_records import DeployTrigger, ServiceChange
from reconciler.language.spec import ServiceSpec, Workload
from reconciler.plan.data.third_party_services import keeps_digest_for_data
from reconciler.plan.releases.unproven_deploys import runs_unproven_version
from reconciler.plan.releases.watch_scope import is_emergency
from reconciler.plan.resource_reservations import is_preview_workload
from reconciler.plan.standby_choice import WATCH_DEFAULTS_FORMAT
from reconciler.plan.stateful_services import stops_first_for_data
from reconciler.plan.worker_failures import is_failing

DEFAULT_WATCH_MS = 60_000
INITIAL_WATCH_MS = 1
"""The `watch_ms` of a default watch, which the leader then extends. For the gate `--after`, `apply`
skips a commit that was replaced within its `watch_ms`, and it must not skip one for the default."""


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
    Before the switch, data exempts only a new image of someone else. `specs` is keyed by hash.
    """
    if origin.kind not in ("git", "manual"):
        return False
    if not state.all_nodes_support_format(WATCH_DEFAULTS_FORMAT):
        return False
    if any(change.action == "remove" and change.batch for change in changes):
        return False  # another service takes over its volume
    for change, old, new in _list_replacements(state, changes, specs):
        if new.skips_watch or new.upgrade or is_preview_workload(new):
            return False
        live = state.live_revision(new.name)
        is_new_image = live is not None and live.digest != change.digest
        is_upgrade = is_new_image and keeps_digest_for_data(state, new)
        if stops_first_for_data(change.strategy, old, new) and (is_upgrade or not before_switch):
            return False
    return True


def with_default_watch(
    state: State,
    origin: DeployTrigger,
    changes: Sequence[ServiceChange],
    specs: Mapping[str, Workload],
) -> tuple[ServiceChange, ...]:
    """Return a deploy's changes with the default watch, if it applies.

    Call this again once the images are built, because only they show which containers stay.
    """
    changes = tuple(map(_without_default_watch, changes))
    replacements = _list_replacements(state, changes, specs)
    has_own_watch = any(change.watch_ms for change in changes)
    if has_own_watch or not is_guarded_by_default(state, origin, changes, specs):
        return changes
    # A worker's failures do not undo the hotfix of a service that has visitors.
    spares_workers = is_emergency(origin, changes) and any(old.routes for _, old, _ in replacements)
    watched = {}
    for change, old, new in replacements:
        name = change.service
        was_failing = is_failing(state, name, state.time_ms) and not runs_unproven_version(
            state, name
        )
        if old.routes or new.routes or not (spares_workers or was_failing):
            watched[name] = replace(
                change,
                watch_ms=INITIAL_WATCH_MS,
                watch_without_standby=True,
                default_watch_ms=DEFAULT_WATCH_MS,
                was_failing=was_failing,
            )
    return tuple(watched.get(change.service, change) for change in changes)


def advise_skipping_watch(service: str) -> str:
    return f"to deploy this version anyway, set `watch = false` in {service}"


def _without_default_watch(change: ServiceChange) -> ServiceChange:
    if not change.default_watch_ms:
        return change
    return replace(
        change, watch_ms=0, watch_without_standby=False, default_watch_ms=0, was_failing=False
    )


def _list_replacements(
    state: State, changes: Iterable[ServiceChange], specs: Mapping[str, Workload]
) -> list[tuple[ServiceChange, ServiceSpec, ServiceSpec]]:
    """Return the changes that replace all of a service's containers, with its old and new spec."""
    return [
        (change, old, new)
        for change in changes
        if change.action == "update" and change.slots
        if not any(slot.keep for slot in change.slots)
        if (old := state.live_spec(change.service))
        if isinstance(new := specs.get(change.spec_hash), ServiceSpec)
    ]

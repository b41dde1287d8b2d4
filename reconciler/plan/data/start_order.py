"""Start someone else's new image last if it may migrate a database. Pure.

A rollback does not undo that migration, so the deploy's other services get their chance to fail
first.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from reconciler.fsm.state import State
from reconciler.fsm.state_records import ServiceChange
from reconciler.language.spec import ServiceSpec, Workload
from reconciler.plan.data.changeable_data import find_changeable_data
from reconciler.plan.data.third_party_services import runs_third_party_image


def find_migrating_apps(
    state: State,
    changes: Sequence[ServiceChange],
    specs: Mapping[str, ServiceSpec],
    planned: Sequence[Workload] = (),
) -> dict[str, tuple[str, ...]]:
    """Map each service that gets someone else's new image to the databases that it may migrate, if
    there are any. `specs` is keyed by hash.
    """
    apps = {}
    for change in changes:
        live = state.live_revision(change.service)
        if change.action != "update" or not change.slots or not live:
            continue
        spec = specs[change.spec_hash]
        if live.digest == change.digest or not runs_third_party_image(spec):
            continue
        if databases := find_changeable_data(state, spec, planned).databases:
            apps[change.service] = databases
    return apps


def pair_apps_with_other_services(
    state: State,
    changes: Sequence[ServiceChange],
    specs: Mapping[str, ServiceSpec],
    planned: Sequence[Workload] = (),
) -> dict[str, list[str]]:
    """Map each migrating app, and each service with its image, to the other starting services.

    Such apps do not wait for each other, because a team's own public images look the same, and
    would then start one by one.
    """
    apps = find_migrating_apps(state, changes, specs, planned)
    digests = {change.digest for change in changes if change.service in apps}
    starting = [
        change
        for change in changes
        if change.action in ("create", "update") and not all(slot.keep for slot in change.slots)
    ]
    others = [change.service for change in starting if change.digest not in digests]
    return {change.service: others for change in starting if others and change.digest in digests}

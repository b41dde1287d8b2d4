"""Name both ways on if an old image does not start on data that a newer image has opened. Pure."""

from __future__ import annotations

from msgspec.structs import replace

from reconciler.fsm.allocation_index import find_allocs_of_service
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Deploy, DeployFailure, persistent_volumes
from reconciler.language.spec import ServiceSpec
from reconciler.plan.releases.release_advice import advise_release
from reconciler.plan.releases.service_returns import is_return, may_migrate_data


def advise_on_service_left_down(state: State, name: str) -> str:
    """Return the advice for a service that has not been healthy since a rollback took a new image
    away from it, or "" for any other service.
    """
    live = state.live_revision(name)
    spec = state.live_spec(name)
    if live is None or spec is None or not may_migrate_data(spec):
        return ""
    allocs = find_allocs_of_service(state.allocations, name)
    own = [alloc for alloc in allocs if alloc.digest == live.digest]
    others = [alloc for alloc in allocs if alloc.digest != live.digest and alloc.started_ms]
    new = max(others, key=lambda alloc: alloc.started_ms, default=None)
    if new is None or any(alloc.healthy_ms > new.started_ms for alloc in own):
        return ""
    deploy = state.deploys.get(new.deploy)
    if deploy is not None and deploy.origin.kind == "rollback":
        return ""  # that image was the older one
    forward = f"deploy {new.image} again"
    source = state.sources.get(state.services[name].owner)
    if source is not None and source.head in source.quarantined:
        retry = advise_release(source, f"mill git sync {source.name} --retry")
        forward += f" (push a fix, or run: {retry})"
    back = _describe_way_back(state, spec, is_old_version_live=True)
    return f"{new.image} may have upgraded its data: either {forward}, or {back}"


def add_advice_on_downgrade(state: State, deploy: Deploy, failure: DeployFailure) -> DeployFailure:
    """Return the failure with both ways on, if a service has failed on one of its older images."""
    change = deploy.find_service_change(failure.service)
    live = state.live_revision(failure.service)
    if change is None or live is None or change.digest == live.digest or is_return(deploy):
        return failure
    spec = state.spec_of_revision(live)
    if failure.has_external_cause or not may_migrate_data(spec):
        return failure
    digests = [
        revision.digest
        for revision in state.services[spec.name].revisions
        if revision.digest in (change.digest, live.digest)
        and not ((origin := state.deploys.get(revision.deploy)) and origin.reverted_by)
    ]
    if digests[:1] != [change.digest]:
        return failure
    back = _describe_way_back(state, spec, is_old_version_live=False)
    advice = f"{spec.image} may have upgraded its data: either keep that image, or {back}"
    return replace(failure, reason=f"{failure.reason}; {advice}")


def _describe_way_back(state: State, spec: ServiceSpec, *, is_old_version_live: bool) -> str:
    upgrades = state.services[spec.name].upgrades
    if upgrades and upgrades[-1].backups:
        return f"go back with the data (mill rollback {spec.name} --with-data)"
    volumes = persistent_volumes(spec)
    if not volumes:
        return "restore a backup of its data from before the upgrade"
    volume = next((item for item in volumes if not item.read_only), volumes[0]).name
    restore = f"restore a backup from before the upgrade (mill volume restore {volume})"
    if is_old_version_live:
        return restore
    return f"stop it (mill scale {spec.name}=0), {restore} and deploy the old image"

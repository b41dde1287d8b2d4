"""Advise on an old image that may not start on data that a newer image has opened. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from msgspec.structs import replace

from reconciler.fsm.allocation_index import find_allocs_of_service
from reconciler.fsm.image_build_inputs import workload_image_and_digest
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Allocation, Deploy, DeployFailure
from reconciler.language.spec import ServiceSpec
from reconciler.plan.data.changeable_data import find_changeable_data
from reconciler.plan.data.data_rollback import try_plan_data_rollback
from reconciler.plan.data.database_upgrades import has_same_data_format
from reconciler.plan.data.third_party_services import may_migrate_data, runs_third_party_image
from reconciler.plan.data.upgrades import find_first_attempt, list_kept_upgrades
from reconciler.plan.releases.release_advice import advise_release
from reconciler.plan.releases.roll_forwards import is_roll_forward
from reconciler.plan.releases.versions import WorkloadVersion, get_version
from reconciler.plan.stored_reasons import fails_probes


def advise_on_data(state: State, old: ServiceSpec, old_digest: str) -> Iterator[str]:
    """Yield a warning if a plain rollback takes a service back past an upgrade."""
    name = old.name
    live = state.live_spec(name)
    digest = workload_image_and_digest(state, name)[1]
    if live is None or digest == old_digest or has_same_data_format(old.image, live.image):
        return
    steps = [(r.old_digest, r.new_digest) for r in state.services[name].upgrades if r.backups]
    is_implied = runs_third_party_image(live) and may_migrate_data(state, live)
    if (old_digest, digest) in steps or (
        is_implied and is_older_image(state, name, old_digest, digest)
    ):
        command = _find_data_rollback_command(state, name, old_digest)
        advice = command and f"; to restore that too, and lose later writes, run: {command}"
        yield f"the old image of {name} may not read its upgraded data{advice}"


def describe_lasting_changes(state: State, name: str, databases: Iterable[str]) -> str:
    """Return a failed deploy's warning about an app whose new image has started."""
    command = _find_data_rollback_command(state, name, workload_image_and_digest(state, name)[1])
    advice = command and f", or undo them, and lose later writes, with: {command}"
    return (
        f"the new image of {name} has started, and any changes by it to {' and '.join(databases)} "
        f"remain; if the old image fails on them, deploy the new one again{advice}"
    )


def advise_on_service_left_down(state: State, name: str) -> str:
    """Return the advice for a service that has not started since a rollback took a new image
    away from it, or "" for any other service.
    """
    live = state.live_revision(name)
    spec = state.live_spec(name)
    if live is None or spec is None or not may_migrate_data(state, spec):
        return ""
    allocs = find_allocs_of_service(state.allocations, name)
    own = [alloc for alloc in allocs if alloc.digest == live.digest]
    others = [alloc for alloc in allocs if alloc.digest != live.digest and alloc.started_ms]
    new = max(others, key=lambda alloc: alloc.started_ms, default=None)
    if new is None or is_older_image(state, name, new.digest, live.digest):
        return ""
    if any(alloc.healthy_ms > new.started_ms and not _has_only_crashed(alloc) for alloc in own):
        return ""
    forward = f"deploy {new.image} again"
    source = state.sources.get(state.services[name].owner)
    if source is not None and source.head in source.quarantined:
        retry = advise_release(state, source, f"mill git sync {source.name} --retry")
        forward += f" (push a fix, or run: {retry})"
    return _describe_recovery_options(state, spec, spec.image, live.digest, new.image, forward)


def add_advice_on_downgrade(state: State, deploy: Deploy, failure: DeployFailure) -> DeployFailure:
    """Add recovery options to the failure, if a service has failed on one of its older images."""
    change = deploy.find_service_change(failure.service)
    live = state.live_revision(failure.service)
    if change is None or live is None or change.digest == live.digest or is_roll_forward(deploy):
        return failure
    spec = state.spec_of_revision(live)
    if failure.has_external_cause or not deploy.pulls_done or not may_migrate_data(state, spec):
        return failure
    if not is_older_image(state, spec.name, change.digest, live.digest):
        return failure
    advice = advise_on_kept_image(state, spec, get_version(state, change))
    return replace(failure, reason=f"{failure.reason}; {advice}")


def advise_on_kept_image(
    state: State, live: ServiceSpec, old: WorkloadVersion, forward: str = "keep that image"
) -> str:
    """Describe the recovery options for a service that runs a new image after failing on `old`."""
    old_image = old.spec.image if old.spec else ""
    return _describe_recovery_options(state, live, old_image, old.digest, live.image, forward)


def _has_only_crashed(alloc: Allocation) -> bool:
    """Return True if each start of a replica has failed, even if it was healthy for a moment."""
    return 0 < alloc.restarts <= alloc.failed_starts and not fails_probes(alloc)


def is_older_image(state: State, service: str, digest: str, other_digest: str) -> bool:
    """Return True if a service ran `digest` before `other_digest`, apart from reverted deploys."""
    digests = [
        revision.digest
        for revision in state.services[service].revisions
        if revision.digest in (digest, other_digest)
        and not ((origin := state.deploys.get(revision.deploy)) and origin.is_reverted)
    ]
    return digests[:1] == [digest]


def _describe_recovery_options(
    state: State, live: ServiceSpec, old_image: str, old_digest: str, new_image: str, forward: str
) -> str:
    if has_same_data_format(old_image, new_image):
        return (
            f"{new_image} has not changed the format of its data: either {forward}, or look for "
            f"another cause (mill logs {live.name})"
        )
    back = _describe_way_back(state, live, old_digest)
    return f"{new_image} may have upgraded its data: either {forward}, or {back}"


def _find_data_rollback_command(state: State, name: str, digest: str) -> str:
    """Return the command that restores an old image with its data, or "" if there is none."""
    plan = try_plan_data_rollback(state, name, None)
    options = []
    if plan is None or plan.upgrade.old_digest != digest:
        attempts = [item for item in list_kept_upgrades(state, name) if item.old_digest == digest]
        deploy_id = find_first_attempt(attempts).deploy if attempts else ""
        plan = try_plan_data_rollback(state, name, deploy_id) if deploy_id else None
        options.append(f"--to {deploy_id}")
    if plan is None:
        return ""
    options += [f"--volume {item.backup.volume}" for item in plan.volumes if item.is_foreign]
    return " ".join((f"mill rollback {name} --with-data", *options))


def _describe_way_back(state: State, spec: ServiceSpec, old_digest: str) -> str:
    if command := _find_data_rollback_command(state, spec.name, old_digest):
        return f"go back with the data ({command})"
    data = find_changeable_data(state, spec)
    volumes = data.volumes or data.database_volumes
    if not volumes:
        return "restore a backup of its data from before the upgrade"
    volume = volumes[0]
    steps = f"restore a backup from before the upgrade (mill volume restore {volume.name})"
    if workload_image_and_digest(state, spec.name)[1] != old_digest:
        steps = f"stop it (mill scale {spec.name}=0), {steps} and deploy the old image"
    if volume.backup is None:
        steps += f"; first check that such a backup exists (mill volume show {volume.name})"
    return steps

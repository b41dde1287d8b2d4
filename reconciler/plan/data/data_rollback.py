"""Choose the backups and versions of `mill rollback SERVICE --with-data`. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import filterfalse
from typing import NamedTuple

from msgspec.structs import replace

from reconciler.errors import Conflict
from reconciler.fsm.apply_volumes import describe_held_volume, services_using_volumes
from reconciler.fsm.image_build_inputs import workload_image_and_digest
from reconciler.fsm.images import strip_cluster_registry_prefix
from reconciler.fsm.state import State
from reconciler.fsm.state_records import (
    DataRollback,
    Deploy,
    Revision,
    UpgradeBackup,
    UpgradeRecord,
    persistent_volumes,
)
from reconciler.language.spec import ServiceSpec, TaskSpec, list_needed_services
from reconciler.plan.backups.policies import NO_STORE_HINT, NO_STORE_MESSAGE, find_backup
from reconciler.plan.backups.restore_warnings import (
    find_migrations_newer_than,
    warn_about_secrets_newer_than_backup,
)
from reconciler.plan.data.changeable_data import find_changeable_data
from reconciler.plan.data.third_party_services import may_migrate_data
from reconciler.plan.data.upgrades import (
    find_first_attempt,
    list_kept_upgrades,
    list_workloads_with_image,
)
from reconciler.plan.declared_secrets import secret_versions_for_service_rollback
from reconciler.plan.diff import DesiredService
from reconciler.plan.rollback_effects import describe_changed_mounts
from reconciler.plan.tasks import DesiredTask
from reconciler.plan.volumes import advise_on_volume_of_down_node


class RestoredVolume(NamedTuple):
    """A volume that a rollback restores, the `services` that mount it, and their `clients`.

    It `is_foreign` if no workload with the upgraded image mounts it.
    """

    backup: UpgradeBackup
    services: tuple[str, ...]
    clients: tuple[str, ...]
    is_foreign: bool


class DataRollbackPlan(NamedTuple):
    """The way back past `upgrade`. Without `rollback`, the service has already gone that way."""

    upgrade: UpgradeRecord
    rollback: DataRollback | None = None
    volumes: tuple[RestoredVolume, ...] = ()
    services: tuple[DesiredService, ...] = ()
    tasks: tuple[DesiredTask, ...] = ()
    warnings: tuple[str, ...] = ()


def plan_data_rollback(state: State, name: str, to: int | str | None) -> DataRollbackPlan:
    """Plan a rollback of a live service and its data to the state before an upgrade.

    `to` selects the upgrade by its old revision or by its deploy's id; the default is the last
    upgrade. Raises Conflict if a backup or an old version is missing.
    """
    if isinstance(to, str):
        upgrade = last = _find_upgrade_of_deploy(state, name, to)
        is_undone = _was_restored_last(state, name, upgrade)
    else:
        attempts = _select_attempts(state, name, to)
        upgrade = find_first_attempt(attempts)
        last = attempts[-1]
        is_undone = bool(last.undone_by)
    if is_undone and workload_image_and_digest(state, name)[1] == upgrade.old_digest:
        return DataRollbackPlan(upgrade, services=_list_services_to_restart(state, last.undone_by))
    _check_backups(state, name, upgrade)
    new_digests = [record.new_digest for record in state.services[name].upgrades]
    own = _list_affected_workloads(state, name, upgrade, new_digests)
    volumes = tuple(_describe_volume(state, backup, own) for backup in upgrade.backups)
    origins = dict.fromkeys(own, name)
    for other in (service for volume in volumes for service in volume.services):
        # A database that was upgraded too must not open its restored data either.
        old = dict(upgrade.revisions).get(other)
        if other not in own and old and old.digest != workload_image_and_digest(state, other)[1]:
            origins = (
                dict.fromkeys(_list_affected_workloads(state, other, upgrade), other) | origins
            )
    services = []
    tasks = []
    for workload, origin in sorted(origins.items()):
        fallback = _require_old_revision(state, upgrade, origin)
        if workload in state.tasks:
            tasks.append(_restore_task(state, upgrade, workload, fallback))
        else:
            services.append(_restore_service(state, upgrade, workload, fallback))
    _check_dumps_have_services(state, name, upgrade, services)
    rollback = DataRollback(
        service=name, upgrade=upgrade.deploy, backups=upgrade.backups, workloads=(*sorted(origins),)
    )
    warnings = (
        *_list_warnings(state, rollback, services, last),
        *_list_missing_migrations(state, upgrade, tasks),
    )
    return DataRollbackPlan(upgrade, rollback, volumes, tuple(services), tuple(tasks), warnings)


def _list_affected_workloads(
    state: State, service: str, upgrade: UpgradeRecord, digests: Sequence[str] = ()
) -> set[str]:
    """Return a service, and the workloads of its stack with its image or one of `digests`.

    A second instance with data of its own is left out, because its old image might not start. If
    the image keeps data in another service, only an `upgrade` block or a database shows that it is
    no worker.
    """
    mounted = {volume.name for volume in persistent_volumes(state.live_spec(service))}
    restored = {backup.volume for backup in upgrade.backups}
    has_remote_data = not mounted.issuperset(restored)
    servers = {*services_using_volumes(state, restored)}

    def is_independent(name: str) -> bool:
        spec = state.live_spec(name)
        if name == service or spec is None:
            return False
        changeable = find_changeable_data(state, spec)
        if has_remote_data and spec.upgrade is None and not changeable.databases:
            return False
        data = {*spec.upgrade_volume_names, *(item.name for item in persistent_volumes(spec))}
        is_writer = spec.upgrade_volume_names or changeable.is_mounted or changeable.databases
        return bool(is_writer) and data.isdisjoint(restored) and not _is_client(spec, servers)

    return set(filterfalse(is_independent, list_workloads_with_image(state, service, digests)))


def _is_client(spec: ServiceSpec | TaskSpec, services: Iterable[str]) -> bool:
    return not list_needed_services(spec).isdisjoint(services)


def try_plan_data_rollback(state: State, name: str, to: str | None) -> DataRollbackPlan | None:
    """Return the plan of a rollback with data, or None if it is refused or restores nothing."""
    try:
        plan = plan_data_rollback(state, name, to)
    except Conflict:
        return None
    return plan if plan.rollback else None


def list_restorable_upgrades(state: State, name: str) -> list[UpgradeRecord]:
    """Return the upgrades whose backups `--to DEPLOY` would restore, oldest first."""
    records = list_kept_upgrades(state, name)
    return [record for record in records if try_plan_data_rollback(state, name, record.deploy)]


def _find_upgrade_of_deploy(state: State, name: str, deploy_id: str) -> UpgradeRecord:
    for record in list_kept_upgrades(state, name):
        if record.deploy == deploy_id:
            return record
    others = list_restorable_upgrades(state, name)
    choices = " or ".join(f"--to {record.deploy} ({record.old_image})" for record in others)
    raise Conflict(
        f"cannot roll back {name} with its data: no backup belongs to deploy {deploy_id}",
        hint=f"choose an upgrade's backup with {choices}"
        if others
        else _advise_on_manual_way(name),
    )


def _was_restored_last(state: State, name: str, upgrade: UpgradeRecord) -> bool:
    """Return True if the service's last rollback with data has restored this upgrade's backups.

    A rollback marks the upgrade whose backups it restores, and all later ones.
    """
    undone = [record for record in state.services[name].upgrades if record.undone_by]
    return upgrade == next((r for r in undone if r.undone_by == undone[-1].undone_by), None)


def _select_attempts(state: State, name: str, to: int | None) -> Sequence[UpgradeRecord]:
    """Return a service's upgrades up to the one that the rollback undoes."""
    records = list_kept_upgrades(state, name)
    if not records:
        digests = {revision.digest for revision in state.services[name].revisions}
        hint = f"to go back without the data, run: mill rollback {name}"
        if len(digests) > 1 and may_migrate_data(state, state.live_spec(name)):
            hint = f"the old image may not read the present data; {_advise_on_manual_way(name)}"
        raise Conflict(
            f"cannot roll back {name} with its data: no upgrade of it has a backup",
            hint="mill makes one before someone else's new image, or if the service has an "
            f"`upgrade` block; {hint}",
        )
    numbers = [dict(record.revisions)[name].number for record in records]
    choices = {
        number: f"--to {number} ({record.old_image})"
        for number, record in zip(numbers, records, strict=True)
        if record.backups and not record.skipped
    }
    hint = f"choose an upgrade's backup with {' or '.join(choices.values())}" if choices else ""
    if to is not None:
        if to not in numbers:
            raise Conflict(
                f"cannot roll back {name} with its data: no backup belongs to revision {to}",
                hint=hint or _advise_on_manual_way(name),
            )
        return records[: len(numbers) - numbers[::-1].index(to)]
    last = records[-1]
    digest = workload_image_and_digest(state, name)[1]
    attempted: set[str] = set()
    for record in records:
        if record.completed_by:
            attempted.clear()
        if record.old_digest == last.old_digest and not record.undone_by:
            attempted.add(record.new_digest)
    if digest not in (last.old_digest, *attempted):
        raise Conflict(
            f"cannot roll back {name} with its data: it got its current image without a backup",
            hint=hint or _advise_on_manual_way(name),
        )
    if digest != last.old_digest and (failed := _find_attempt_without_backup(state, name)):
        # The user may mean that attempt, and would lose all writes since the upgrade before it.
        raise Conflict(
            f"cannot roll back {name} with its data: its upgrade in {failed.id} failed before it "
            "made a backup or changed any data",
            hint=f"to undo an earlier upgrade, {hint}" if hint else _advise_on_manual_way(name),
        )
    return records


def _find_attempt_without_backup(state: State, name: str) -> Deploy | None:
    """Return a deploy of a new image that has failed early, since the service last changed."""
    revisions = state.services[name].revisions
    known = {revision.digest for revision in revisions}
    for deploy in state.deploys.values():
        change = deploy.find_service_change(name) if deploy.failure else None
        is_later = deploy.started_ms > revisions[-1].at_ms
        if change and change.digest not in known and is_later and not deploy.has_recorded_upgrades:
            return deploy
    return None


def _advise_on_manual_way(name: str) -> str:
    return (
        f"to use an older backup, run `mill scale {name}=0`, restore it with `mill volume restore "
        "VOLUME --at ID`, and deploy the old image"
    )


def _check_backups(state: State, name: str, upgrade: UpgradeRecord) -> None:
    """Raise Conflict if the state shows that one of an upgrade's volumes cannot be restored."""
    refusal = f"cannot roll back {name} with its data"
    if upgrade.skipped or not upgrade.backups:
        subject = f" of volume {upgrade.skipped[0]}" if upgrade.skipped else ""
        raise Conflict(
            f"{refusal}: its upgrade to {upgrade.new_image} in {upgrade.deploy} has no "
            f"backup{subject}",
            hint=_advise_on_manual_way(name),
        )
    if state.store is None:
        raise Conflict(f"{refusal}: {NO_STORE_MESSAGE}", hint=NO_STORE_HINT)
    for volume in (backup.volume for backup in upgrade.backups):
        record = state.volumes.get(volume)
        if record is None or not record.node:
            is_held = record is not None and record.is_held
            cause = describe_held_volume(volume) if is_held else f"volume {volume} has no data"
            raise Conflict(f"{refusal}: {cause}", hint=_advise_on_manual_way(name))
        node = state.nodes.get(record.node)
        if node is None or node.status == "down":
            raise Conflict(
                f"{refusal}: volume {volume} is on {record.node}, which is down",
                hint=advise_on_volume_of_down_node(volume, node),
            )
        if record.move is not None:
            raise Conflict(
                f"{refusal}: volume {volume} is moving to {record.move.to}",
                hint="try again after the move",
            )


def _check_dumps_have_services(
    state: State, name: str, upgrade: UpgradeRecord, services: Sequence[DesiredService]
) -> None:
    """Raise Conflict for a dump that neither a live service nor one of `services` could load."""
    mounted = {volume.name for desired in services for volume in persistent_volumes(desired.spec)}
    for backup in upgrade.backups:
        is_used = backup.volume in mounted or services_using_volumes(state, [backup.volume])
        if not is_used and _is_dump(state, upgrade, backup):
            raise Conflict(
                f"cannot roll back {name} with its data: no service uses volume {backup.volume}, "
                "so none can load its dump; nothing was changed",
                hint=f"first deploy the database on volume {backup.volume} again; or run `mill "
                f"scale {name}=0`, load the dump into the new volume with `mill volume restore "
                f"VOLUME --from {backup.volume} --at {backup.snapshot}`, and deploy the old image",
            )


def _is_dump(state: State, upgrade: UpgradeRecord, backup: UpgradeBackup) -> bool:
    """Return True if the list of backups, or the settings at the upgrade, show a dump."""
    listed = find_backup(state, backup.volume, backup.snapshot)
    return bool(listed and listed.dump) or any(
        volume.backup.dump or volume.backup.command
        for _, revision in upgrade.revisions
        for volume in persistent_volumes(state.specs.get(revision.spec_hash))
        if volume.name == backup.volume and volume.backup
    )


def _describe_volume(state: State, backup: UpgradeBackup, own: set[str]) -> RestoredVolume:
    services = services_using_volumes(state, [backup.volume])
    specs: list[ServiceSpec | TaskSpec] = [*filter(None, map(state.live_spec, state.services))]
    specs += [state.task_specs[task.spec_hash] for task in state.tasks.values()]
    clients = (s.name for s in specs if s.name not in services and _is_client(s, services))
    is_foreign = bool(services) and own.isdisjoint(services)
    return RestoredVolume(backup, tuple(services), tuple(sorted(clients)), is_foreign)


def _find_old_revision(state: State, upgrade: UpgradeRecord, name: str) -> Revision | None:
    """Return the revision that a service had before an upgrade, if it is still kept."""
    old = dict(upgrade.revisions).get(name)
    # Not only by number: the numbers start again if a service is removed and comes back.
    kept = state.services[name].find_revision(old.number) if old else None
    is_same = old and kept and (kept.spec_hash, kept.digest) == (old.spec_hash, old.digest)
    return kept if is_same else None


def _require_old_revision(state: State, upgrade: UpgradeRecord, name: str) -> Revision:
    revision = _find_old_revision(state, upgrade, name)
    if revision is None:
        raise Conflict(
            f"cannot roll back {name} with its data: its version from before {upgrade.deploy} is "
            "no longer kept",
            hint=_advise_on_manual_way(name),
        )
    image = state.spec_of_revision(revision).image
    if strip_cluster_registry_prefix(image) and revision.digest not in state.images:
        raise Conflict(
            f"cannot roll back {name} with its data: the cluster no longer has its old image "
            f"{image}",
            hint="push that image again with `mill push`",
        )
    return revision


def _restore_service(
    state: State, upgrade: UpgradeRecord, name: str, fallback: Revision
) -> DesiredService:
    """Return a service's old version at its current scale.

    A service that is newer than the upgrade keeps its settings, with the image of `fallback`.
    """
    live = state.live_revision(name)
    assert live is not None, "it has an image"
    running = state.spec_of_revision(live)
    old = _find_old_revision(state, upgrade, name)
    if (old or fallback).digest == live.digest:  # the upgrade has failed, or was rolled back
        return DesiredService(running, live.digest, live.secrets, restart=True)
    if old is None:
        return DesiredService(_with_image_of(state, running, fallback), fallback.digest)
    spec = state.spec_of_revision(old)
    is_single = spec.forbids_concurrent_containers or spec.hostname
    if not (spec.per_node or running.per_node):
        spec = replace(spec, replicas=min(1, running.replicas) if is_single else running.replicas)
    return DesiredService(spec, old.digest, secret_versions_for_service_rollback(spec, old, state))


def _restore_task(
    state: State, upgrade: UpgradeRecord, name: str, fallback: Revision
) -> DesiredTask:
    """Return a task's old version, by the rules for a service."""
    task = state.tasks[name]
    current = state.task_specs[task.spec_hash]
    for version in upgrade.tasks:
        old = state.task_specs.get(version.spec_hash)
        if old is not None and old.name == name:
            spec = current if version.digest == task.digest else old
            return DesiredTask(spec, version.digest, restores_to=task.owner)
    spec = _with_image_of(state, current, fallback)
    return DesiredTask(spec, fallback.digest, restores_to=task.owner)


def _with_image_of[WorkloadT: (ServiceSpec, TaskSpec)](
    state: State, spec: WorkloadT, revision: Revision
) -> WorkloadT:
    other = state.spec_of_revision(revision)
    return replace(spec, image=other.image, build=other.build)


def list_unhealthy_services(state: State, deploy_id: str) -> list[ServiceSpec]:
    """Return the unhealthy services among those of a rollback with data and of its volumes."""
    deploy = state.deploys.get(deploy_id)
    if deploy is None or deploy.data_rollback is None:
        return []
    names = {change.service for change in deploy.changes}
    names.update(services_using_volumes(state, deploy.data_rollback.volumes))
    return [
        spec
        for spec in map(state.live_spec, sorted(names))
        if spec is not None
        and state.desired_replicas(spec)
        > sum(a.live and a.status == "healthy" for a in state.active_allocs_of_service(spec.name))
    ]


def _list_services_to_restart(state: State, deploy_id: str) -> tuple[DesiredService, ...]:
    """Return the services that have not come back after a failed rollback replaced their data."""
    deploy = state.deploys.get(deploy_id)
    if deploy is None or deploy.outcome == "deployed":
        return ()
    return tuple(
        DesiredService(spec, live.digest, live.secrets, restart=True)
        for spec in list_unhealthy_services(state, deploy_id)
        if (live := state.live_revision(spec.name))
    )


def _list_missing_migrations(
    state: State, upgrade: UpgradeRecord, tasks: Sequence[DesiredTask]
) -> Iterator[str]:
    """Yield a warning for each later migration, unless its task gets the version of the backups."""
    old = [(state.task_specs.get(version.spec_hash), version.digest) for version in upgrade.tasks]
    restored = {task.spec.name for task in tasks if (task.spec, task.digest) in old}
    later = {
        name
        for backup in upgrade.backups
        for name in find_migrations_newer_than(state, backup.volume, backup.at_ms)
    }
    for name in sorted(later - restored):
        yield (
            f"the backup lacks any later migration by task {name}, and the rollback does not "
            f"repeat it; if the running code needs it, run afterwards: mill run {name}"
        )


def _list_warnings(
    state: State, rollback: DataRollback, services: Sequence[DesiredService], last: UpgradeRecord
) -> Iterator[str]:
    if last.deploy != rollback.upgrade:
        yield (
            f"the backups of the later attempt {last.deploy} are not used, because "
            f"{rollback.upgrade} may already have migrated their data"
        )
    elif last.is_data_suspect:
        yield f"an attempt before {last.deploy} may already have migrated the data in these backups"
    if workload_image_and_digest(state, rollback.service)[1] == last.old_digest:
        yield (
            f"{rollback.service} already has the image {last.old_image}; if it works on its "
            "present data, this rollback only loses writes"
        )
    for desired in services:
        yield from describe_changed_mounts(state.live_spec(desired.spec.name), desired.spec)
        data = find_changeable_data(state, desired.spec)
        volumes = (volume.name for volume in (*data.volumes, *data.database_volumes))
        left = [f"volume {name}" for name in volumes if name not in rollback.volumes]
        for storage in (*left, *(f"folder {name}" for name in data.folders)):
            yield (
                f"{storage} of {desired.spec.name} is not restored, because the upgrade did not "
                "back it up"
            )
    users = services_using_volumes(state, rollback.volumes)
    taken_ms = min(backup.at_ms for backup in rollback.backups)
    for name, service in sorted(state.services.items()):
        later = (item for item in service.upgrades if item.at_ms >= taken_ms and not item.undone_by)
        shares_data = any(b.volume in rollback.volumes for item in later for b in item.backups)
        if shares_data and name not in (*rollback.workloads, *users):
            yield f"{name} keeps its new image, although it was upgraded after these backups"
    for backup in rollback.backups:
        yield from warn_about_secrets_newer_than_backup(state, backup.volume, backup.snapshot)

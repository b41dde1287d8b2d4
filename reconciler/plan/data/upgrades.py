"""Recognize upgrades, and decide which backups and old versions they keep. Pure.

An upgrade is a deploy that changes the digest of a service with an `upgrade` block. It is *implied*
for a service without that block that `third_party_services.py` recognizes.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import groupby

from reconciler.fsm.apply_volumes import services_using_volumes
from reconciler.fsm.image_build_inputs import workload_image_and_digest
from reconciler.fsm.state import State
from reconciler.fsm.state_records import (
    BackupJob,
    Deploy,
    DeployTrigger,
    KeptTaskVersion,
    ServiceChange,
    UpgradeRecord,
    persistent_volumes,
)
from reconciler.fsm.upgrade_records import MANIFEST_ORIGINS
from reconciler.language.image_tags import parse_written_tag
from reconciler.language.spec import ServiceSpec, Workload
from reconciler.plan.backups.needs import (
    IMPLIED_BACKUP_FORMAT,
    is_backup_declined,
    mounts_by_volume,
)
from reconciler.plan.data.changeable_data import find_changeable_data
from reconciler.plan.data.third_party_services import (
    find_revisions_that_followed_tag,
    keeps_digest_for_data,
    runs_third_party_image,
)

KEPT_UPGRADES = 2
"""How many of a service's completed upgrades keep their backups. So does the last one that changed
the tag, because a bot may bump the digest twice before anyone notices a problem."""
MAX_OPTIONAL_BACKUP_SILENCE_S = 30
"""How long an implied upgrade waits for a silent store, node or other job."""
DATABASE_BACKUP_TIMEOUT_S = 115
"""How long a deploy waits for the backup of another service's database. Stopping that backup may
take the rest of two minutes."""
DATABASE_BACKUP_FORMAT = 23
"""The first format whose nodes keep the upgrades of a service without a volume."""


def is_upgrade(state: State, spec: Workload | None, digest: str) -> bool:
    """Return True if `digest`, which is "" before a build, is new for a service with an `upgrade`
    block.
    """
    has_block = isinstance(spec, ServiceSpec) and spec.upgrade is not None
    return has_block and spec is not None and _is_new_image(state, spec, digest)


def _is_new_image(state: State, spec: Workload, digest: str) -> bool:
    """A new service may be a renamed one, so it is compared with those that have its volumes."""
    if live := state.live_revision(spec.name):
        return live.digest != digest
    owners = services_using_volumes(state, (volume.name for volume in persistent_volumes(spec)))
    digests = {workload_image_and_digest(state, name)[1] for name in owners}
    return bool(digests) and digest not in digests


def needs_backup(
    state: State,
    origin: DeployTrigger,
    spec: Workload | None,
    digest: str,
    planned: Sequence[Workload] = (),
) -> bool:
    """Return True for an upgrade that a backup precedes. Rollbacks and previews take none."""
    if origin.kind not in MANIFEST_ORIGINS or not isinstance(spec, ServiceSpec):
        return False
    if spec.preview_alias is not None:
        return False
    if spec.upgrade is not None:
        return _is_new_image(state, spec, digest)
    return (
        runs_third_party_image(spec)
        and state.store is not None
        and not state.drill
        and state.all_nodes_support_format(IMPLIED_BACKUP_FORMAT)
        and _is_new_image(state, spec, digest)
        and bool(list_volumes_to_back_up(state, spec, planned))
    )


def list_unrecorded_upgrades(state: State, deploy: Deploy) -> list[ServiceChange]:
    """Return the changes of a deploy that must not start until their backups are done."""
    if deploy.has_recorded_upgrades or deploy.committed or deploy.outcome != "running":
        return []
    return [
        change
        for change in deploy.changes
        if change.action in ("create", "update")
        and (spec := state.specs.get(change.spec_hash))
        and needs_backup(state, deploy.origin, spec, change.digest)
        and not (spec.upgrade is None and _has_begun(state, deploy))
    ]


def _has_begun(state: State, deploy: Deploy) -> bool:
    """Return True if it is too late for a backup of the old data, as if the store is new."""
    return bool(deploy.vacated) or any(run.deploy == deploy.id for run in state.runs.values())


def list_upgrade_volumes(
    state: State, spec: ServiceSpec, planned: Sequence[Workload] = ()
) -> tuple[str, ...]:
    """Return the volumes that an `upgrade` block lists, or else those that a new image may migrate.

    The new image cannot migrate a read-only volume, and going back would undo its writer's work.
    """
    names = spec.upgrade_volume_names
    if spec.upgrade and (spec.upgrade.backup is not None or not runs_third_party_image(spec)):
        return names
    data = find_changeable_data(state, spec, planned)
    volumes = () if spec.upgrade else data.volumes
    if state.all_nodes_support_format(DATABASE_BACKUP_FORMAT):
        volumes += data.database_volumes
    mounts = mounts_by_volume(state) if volumes else {}
    names += tuple(
        volume.name
        for volume in volumes
        if volume.needs_backup and not is_backup_declined([volume, *mounts.get(volume.name, ())])
    )
    return tuple(dict.fromkeys(names))


def list_volumes_to_back_up(
    state: State, spec: ServiceSpec, planned: Sequence[Workload] = ()
) -> list[str]:
    """Return the volumes that precede a service's upgrade. A new volume has nothing to save."""
    records = (state.volumes.get(name) for name in list_upgrade_volumes(state, spec, planned))
    return [record.name for record in records if record and (record.has_data or record.is_held)]


def find_service_that_requires_backup(state: State, deploy: Deploy, volume: str) -> str:
    """Return a service whose `upgrade` block stops the deploy without this backup, or ""."""
    for change in list_unrecorded_upgrades(state, deploy):
        if volume in state.specs[change.spec_hash].upgrade_volume_names:
            return change.service
    return ""


def is_optional_backup(state: State, volume: str, job: BackupJob) -> bool:
    """Return True if a job precedes only implied upgrades, which go on without it."""
    deploy = state.deploys.get(job.deploy)
    if deploy is None or job.kind != "backup":
        return False
    return not find_service_that_requires_backup(state, deploy, volume)


def is_backup_for_client(state: State, deploy_id: str, volume: str) -> bool:
    """Return True if a deploy backs up a database only because an upgraded app depends on it.

    Other apps may use that database, so the backup must be brief.
    """
    deploy = state.deploys.get(deploy_id)
    if deploy is None or deploy.data_rollback:
        return False
    specs = (state.specs[change.spec_hash] for change in list_unrecorded_upgrades(state, deploy))
    return not any(
        volume in (*spec.upgrade_volume_names, *(item.name for item in spec.volumes))
        for spec in specs
    )


def list_missing_backups(state: State, deploy: Deploy) -> list[str]:
    """Return the volumes that a deploy has yet to back up."""
    names = {
        name
        for change in list_unrecorded_upgrades(state, deploy)
        for name in list_volumes_to_back_up(state, state.specs[change.spec_hash])
    }
    return sorted(names - {backup.volume for backup in deploy.upgrade_backups})


def describe_upgrade(
    state: State, spec: ServiceSpec, digest: str, planned: Sequence[Workload] = ()
) -> tuple[str, bool]:
    """Return the line of a plan that announces an upgrade, and whether it has a backup."""
    verb = "is" if digest else "may be"
    subject = f"this {verb} an upgrade of {spec.name}, whose new image may migrate its data"
    names = list_volumes_to_back_up(state, spec, planned)
    if not names:
        return f"{subject}; no volume is backed up first", False
    if state.store is None:
        cause = "the cluster has no backup store"
        return f"{subject}; nothing is backed up first, because {cause}", False
    volumes = ", ".join(f"volume {name}" for name in names)
    return f"{subject}; the deploy first backs up {volumes}", True


# -- the stack, and the digests that it keeps ------------------------------------------------------


def list_stack_workloads(state: State, name: str) -> set[str]:
    """Return the services and tasks of the source, or else of the manifest, that has a workload."""
    workloads = state.services | state.tasks
    if name not in workloads:
        return set()
    owner = workloads[name].owner
    if owner in state.sources:
        return {other for other, record in workloads.items() if record.owner == owner}
    stack = next((stack.workloads for stack in state.stacks if name in stack.workloads), (name,))
    return {*stack} & workloads.keys()


def list_workloads_with_image(
    state: State, service: str, digests: Collection[str] = ()
) -> set[str]:
    """Return a service, and the workloads of its stack that have its image or one of `digests`."""
    image, digest = workload_image_and_digest(state, service)
    return {
        name
        for name in list_stack_workloads(state, service)
        if (other := workload_image_and_digest(state, name))[0] == image
        or other[1] in (digest, *digests)
    }


def find_kept_digests(specs: Sequence[Workload], state: State) -> dict[str, str]:
    """Return the digest of each workload of a manifest that must not follow its tag, because it
    has the image of a service that keeps its digest.
    """
    declared = {spec.name for spec in specs}
    candidates = [*specs]
    volumes = {volume.name for spec in specs for volume in persistent_volumes(spec)}
    # A hotfix may have only a part of its stack, and a service may have been renamed.
    for name in state.services.keys() - declared:
        live = state.live_spec(name)
        if live is None or not _pins_image(state, live):
            continue
        shares_data = any(volume.name in volumes for volume in persistent_volumes(live))
        if shares_data or not declared.isdisjoint(list_stack_workloads(state, name)):
            candidates.append(live)
    digest_by_image = {}
    for spec in sorted(candidates, key=lambda spec: spec.name):
        image, digest = workload_image_and_digest(state, spec.name)
        if image == spec.image and _keeps_digest(spec) and _pins_image(state, spec):
            digest_by_image[image] = digest
    kept = {}
    for spec in specs:
        is_follower = keeps_digest_for_data(state, spec) and not _pins_image(state, spec)
        if spec.image in digest_by_image and _keeps_digest(spec) and not is_follower:
            image, digest = workload_image_and_digest(state, spec.name)
            kept[spec.name] = digest if image == spec.image else digest_by_image[spec.image]
    return kept


def _pins_image(state: State, spec: Workload) -> bool:
    if keeps_digest_for_data(state, spec):
        return not find_revisions_that_followed_tag(state, spec)
    return isinstance(spec, ServiceSpec) and spec.upgrade is not None


def _keeps_digest(spec: Workload) -> bool:
    return spec.build is None and spec.pull != "always"


# -- the records -----------------------------------------------------------------------------------


def add_upgrade_record(
    state: State, deploy: Deploy, change: ServiceChange, now_ms: int
) -> tuple[UpgradeRecord, ...]:
    """Return the upgrades that a service keeps once a deploy has made its backups.

    A downgrade to an earlier image adds no record, so that a rollback with data still restores the
    backups from before the upgrade.
    """
    name = change.service
    spec = state.specs[change.spec_hash]
    kept = list_kept_upgrades(state, name)
    if _is_downgrade(state, change):
        return kept
    volumes = list_volumes_to_back_up(state, spec)
    backups = tuple(backup for backup in deploy.upgrade_backups if backup.volume in volumes)
    services = {name, *services_using_volumes(state, volumes)}
    workloads = sorted({item for key in services for item in list_workloads_with_image(state, key)})
    tasks = (state.tasks[item] for item in workloads if item in state.tasks)
    image, digest = workload_image_and_digest(state, name)
    record = UpgradeRecord(
        deploy=deploy.id,
        at_ms=now_ms,
        old_image=image,
        old_digest=digest,
        new_image=spec.image,
        new_digest=change.digest,
        revisions=tuple((key, live) for key in workloads if (live := state.live_revision(key))),
        tasks=tuple(KeptTaskVersion(task.spec_hash, task.digest) for task in tasks),
        backups=backups,
        skipped=tuple(sorted({*volumes} - {backup.volume for backup in backups})),
        is_data_suspect=bool(kept) and _may_have_migrated_data(state, name, kept[-1]),
        is_implied=spec.upgrade is None,
        has_database=not {*volumes} <= {volume.name for volume in spec.volumes},
    )
    return (*kept, record)


def _is_downgrade(state: State, change: ServiceChange) -> bool:
    """Return True if the service came to its live image by way of the change's image.

    An image that the service has gone back from is not on that way.
    """
    way: list[str] = []
    for revision in state.services[change.service].revisions:
        if revision.digest in way:
            del way[way.index(revision.digest) :]
        way.append(revision.digest)
    return change.digest in way


def _may_have_migrated_data(state: State, service: str, attempt: UpgradeRecord) -> bool:
    """Return True if an attempt may have left data that the live image cannot read.

    A container that has kept running proves nothing, because apps check their data at the start.
    """
    digest = workload_image_and_digest(state, service)[1]
    if attempt.old_digest != digest or attempt.undone_by:
        return False
    has_started_since = any(
        (alloc.service, alloc.digest) == (service, digest)
        and alloc.healthy_ms >= alloc.started_ms > attempt.at_ms
        for alloc in state.allocations.values()
    )
    return (attempt.has_run or attempt.is_data_suspect) and not has_started_since


def find_first_attempt(records: Sequence[UpgradeRecord]) -> UpgradeRecord:
    """Return the last of these upgrades, or the earlier attempt that has the old image's data."""
    return next((item for item in reversed(records) if not item.is_data_suspect), records[-1])


def list_kept_upgrades(state: State, service: str) -> tuple[UpgradeRecord, ...]:
    """Return the upgrades of a service whose backups and old versions stay, oldest first.

    All attempts from one old image count as one upgrade, and only once one of them has succeeded.
    """
    records = state.services[service].upgrades
    watched = {deploy.id for deploy in state.deploys_in_post_deploy_watch()}

    def list_completed(attempts: Iterable[UpgradeRecord]) -> list[UpgradeRecord]:
        return [item for item in attempts if item.completed_by and item.completed_by not in watched]

    upgrades = [list(group) for _, group in groupby(records, key=lambda item: item.old_digest)]
    kept: list[UpgradeRecord] = []
    for attempts in (*list(filter(list_completed, upgrades))[-KEPT_UPGRADES:], *upgrades[-1:]):
        kept += (attempts[0], attempts[-1], find_first_attempt(attempts))
        for completed in list_completed(attempts)[-KEPT_UPGRADES:]:
            kept += (completed, find_first_attempt(attempts[: attempts.index(completed) + 1]))
    for completed in list(filter(_has_changed_tag, list_completed(records)))[-1:]:
        kept += (completed, find_first_attempt(records[: records.index(completed) + 1]))
    return tuple(record for record in records if record in kept)


def _has_changed_tag(record: UpgradeRecord) -> bool:
    return parse_written_tag(record.old_image) != parse_written_tag(record.new_image)


def _iter_kept_upgrades(state: State) -> Iterator[tuple[str, UpgradeRecord]]:
    for name, service in state.services.items():
        if service.upgrades:
            yield from ((name, record) for record in list_kept_upgrades(state, name))


def find_upgrades_by_backup(state: State, volume: str) -> dict[str, dict[str, UpgradeRecord]]:
    """Map the id of each of a volume's kept backups to the upgrades that keep it, by service."""
    upgrades: dict[str, dict[str, UpgradeRecord]] = {}
    for name, record in _iter_kept_upgrades(state):
        for backup in record.backups:
            if backup.volume == volume:
                upgrades.setdefault(backup.snapshot, {})[name] = record
    return upgrades


def list_pinned_backups(state: State, volume: str) -> tuple[str, ...]:
    """Return the ids of a volume's backups that `keep` must neither count nor remove."""
    unrecorded = (item for deploy in state.running_deploys() for item in deploy.upgrade_backups)
    ids = {backup.snapshot for backup in unrecorded if backup.volume == volume}
    return tuple(sorted(ids | find_upgrades_by_backup(state, volume).keys()))


def find_pinned_revisions(state: State) -> dict[str, set[int]]:
    """Map services to the numbers of the revisions that belong to the backups of upgrades, or that
    show that the service follows its tag.
    """
    numbers: dict[str, set[int]] = {}
    for name in state.services:
        if (spec := state.live_spec(name)) and keeps_digest_for_data(state, spec):
            numbers[name] = {item.number for item in find_revisions_that_followed_tag(state, spec)}
    for _, record in _iter_kept_upgrades(state):
        for name, revision in record.revisions if record.backups else ():
            numbers.setdefault(name, set()).add(revision.number)
    return numbers

"""Find the services that have kept a new image because the old one did not start. Pure.

That happens in a roll forward, and if a user's rollback fails. A commit with the old version would
only stop the service again.
"""

from __future__ import annotations

from collections.abc import Iterator

import msgspec

from reconciler.fsm.state import State
from reconciler.fsm.state_records import Deploy, Revision, ServiceChange, Source
from reconciler.language.spec import ServiceSpec
from reconciler.plan.data.changeable_data import find_changeable_data
from reconciler.plan.data.third_party_services import may_migrate_data
from reconciler.plan.data.upgraded_data_advice import advise_on_kept_image, is_older_image
from reconciler.plan.releases.history import list_deploys_of_source
from reconciler.plan.releases.roll_forwards import is_roll_forward
from reconciler.plan.releases.same_code import as_before_rebuild
from reconciler.plan.releases.versions import WorkloadVersion, get_version


class KeptImage(msgspec.Struct, frozen=True):
    """A new image that a service keeps running because its old version did not start.

    `live` is the running spec, and `old` is the version that did not start. `deploy` is the roll
    forward or the failed rollback that showed this.
    """

    live: ServiceSpec
    old: Revision | ServiceChange
    deploy: Deploy

    def is_repeated_by(self, state: State, change: ServiceChange, version: WorkloadVersion) -> bool:
        """Return True if a change would deploy exactly the old version again.

        A change with a newer secret does not count, because that secret may fix the failure.
        """
        known = {*self.old.secrets, *(pin for item in self.deploy.changes for pin in item.secrets)}
        old = get_version(state, self.old)
        version = as_before_rebuild(state, change.service, version, old, self.deploy)
        is_same = version.has_same_settings(old)
        return change.service == self.live.name and is_same and known.issuperset(change.secrets)

    def describe_ways_out(self, state: State, forward: str = "keep that image") -> str:
        return advise_on_kept_image(state, self.live, get_version(state, self.old), forward)


def iter_kept_images(state: State, source: str) -> Iterator[KeptImage]:
    """Yield the kept images of a source's services, newest first."""
    for deploy in reversed(list_deploys_of_source(state, source)):
        if kept := find_kept_image(state, deploy):
            yield kept


def find_kept_image(state: State, deploy: Deploy) -> KeptImage | None:
    """Return the image that a deploy has kept, until the old image or its data is back."""
    change = _find_change_that_kept_image(deploy)
    live = state.live_spec(change.service) if change else None
    if change is None or live is None or not may_migrate_data(state, live):
        return None
    service = state.services[live.name]
    old = service.find_revision(change.from_revision) if is_roll_forward(deploy) else change
    current = service.find_revision(service.live)
    if old is None or current is None or current.digest == old.digest:
        return None
    if not is_roll_forward(deploy) and not is_older_image(
        state, live.name, old.digest, current.digest
    ):
        return None
    has_started = any(
        item.digest == old.digest and item.at_ms > deploy.started_ms for item in service.revisions
    )
    if has_started or _is_data_restored(state, live, deploy.started_ms):
        return None
    return KeptImage(live, old, deploy)


def _find_change_that_kept_image(deploy: Deploy) -> ServiceChange | None:
    if is_roll_forward(deploy):
        return deploy.changes[0] if deploy.committed else None
    failure = deploy.failure
    if deploy.origin.kind != "rollback" or deploy.committed or failure is None:
        return None
    if failure.cancelled or failure.has_external_cause or not failure.alloc:
        return None
    if not deploy.pulls_done:  # the old image was never tried on the data
        return None
    return deploy.find_service_change(failure.service)


def _is_data_restored(state: State, spec: ServiceSpec, since_ms: int) -> bool:
    """Return True if a user has since restored each of a service's volumes that has backups.

    The first of several restores must not let a commit start the old image on half of its data.
    """
    data = find_changeable_data(state, spec)
    own = (volume.name for volume in data.volumes or data.database_volumes)
    names = {*(spec.upgrade_volume_names or own)} & state.volumes.keys()
    restored = {
        name
        for name in names
        for copy in state.volumes[name].copies
        if copy.reason == "replaced" and copy.since_ms > since_ms
    }
    others = (state.backups.get(name) for name in names - restored)
    return bool(restored) and not any(backups and backups.snapshots for backups in others)


def has_refusal_of_head_ended(state: State, source: Source) -> bool:
    """Return True if a source's head is quarantined only for images that are no longer kept."""
    for obstacle in source.obstacles:
        deploy = state.deploys.get(obstacle.deploy) if obstacle.kind == "repeat" else None
        change = _find_change_that_kept_image(deploy) if deploy else None
        if deploy is None or change is None or find_kept_image(state, deploy):
            return False
        if state.running_deploy_for_workload(change.service):
            return False  # the commit would lose its one further attempt to that deploy's lock
    return bool(source.obstacles) and source.head in source.quarantined

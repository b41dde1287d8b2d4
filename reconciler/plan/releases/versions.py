"""Compare the versions of services and tasks, and read them from deploys."""

from __future__ import annotations

from typing import Protocol

import msgspec
from msgspec.structs import replace

from reconciler.fsm.state import State
from reconciler.fsm.state_records import Revision, ServiceChange, Task, TaskChange
from reconciler.language.spec import ServiceSpec, TaskSpec, Workload, spec_hash
from reconciler.plan.same_version import hash_built_spec, is_same_version, is_same_version_and_scale


class WorkloadVersion(msgspec.Struct, frozen=True):
    """A version of a service or task. `spec` is None once it has been pruned.

    In a release, `release` is the id of the release that introduced the version, and `recorded_by`
    that of the last one with a new spec for it. `was_running` means that it already ran when it
    was introduced, as a hotfix or under another owner.

    A hotfix's version has `hotfixes`: the ids of the hotfixes of this workload since its last
    commit, oldest first. `overrides` is that commit's version, if it is still recorded.
    """

    spec_hash: str
    digest: str
    spec: Workload | None = None
    built_spec_hash: str = ""
    release: str = ""
    recorded_by: str = ""
    was_running: bool = False
    hotfixes: tuple[str, ...] = ()
    overrides: WorkloadVersion | None = None

    @property
    def committed(self) -> WorkloadVersion | None:
        """The version according to git."""
        return self.overrides if self.hotfixes else self

    @property
    def identity(self) -> tuple[str, str]:
        return self.spec_hash, self.digest

    @property
    def runs_only_in_deploys(self) -> bool:
        """Whether this is a task such as a migration, which has no effect between deploys."""
        return isinstance(self.spec, TaskSpec) and bool(self.spec.run) and not self.spec.schedule

    def has_image_name_of(self, spec: Workload) -> bool:
        """Return True if `spec` names the same image. A built image's name hashes its inputs."""
        return self.spec is not None and self.spec.image == spec.image

    def has_same_settings(self, other: WorkloadVersion) -> bool:
        """Return True if the images are the same, and the specs differ at most in build inputs."""
        if self.digest != other.digest:
            return False
        if self.spec_hash == other.spec_hash:
            return True
        built = self.built_spec_hash or hash_built_spec(self.spec)
        return bool(self.digest and built) and built == (
            other.built_spec_hash or hash_built_spec(other.spec)
        )

    def is_same_as(self, other: WorkloadVersion) -> bool:
        """Return True if replacing one with the other would change nothing that runs."""
        return self.has_same_settings(other) or (
            self.spec is not None
            and other.spec is not None
            and is_same_version_and_scale(self.spec, self.digest, other.spec, other.digest)
        )

    def is_same_at_any_scale(self, other: WorkloadVersion) -> bool:
        """Return True if the two differ at most in their number of replicas."""
        return self.has_same_settings(other) or (
            self.spec is not None
            and other.spec is not None
            and is_same_version(self.spec, self.digest, other.spec, other.digest)
        )


def get_version(
    state: State, record: ServiceChange | TaskChange | Revision | Task
) -> WorkloadVersion:
    """Return the version that a change deploys, or that a revision or a task runs.

    After a rollback that has kept access rules, this is the version of the rollback's target.
    """
    deployed = get_deployed_version(state, record)
    key = record.restored_spec_hash if isinstance(record, ServiceChange | Revision) else ""
    if not key:
        return deployed
    spec = state.specs.get(key)
    if spec is None:
        return deployed if deployed.spec else WorkloadVersion(key, record.digest)
    if isinstance(deployed.spec, ServiceSpec) and deployed.spec.replicas != spec.replicas:
        spec = replace(spec, replicas=deployed.spec.replicas)
        key = spec_hash(spec)
    return WorkloadVersion(key, record.digest, spec)


def get_restored_spec(state: State, revision: Revision) -> ServiceSpec:
    """Return a revision's spec without any access rules that a rollback has kept."""
    spec = get_version(state, revision).spec
    assert isinstance(spec, ServiceSpec), "the spec of a revision is never pruned"
    return spec


def get_deployed_version(
    state: State, record: ServiceChange | TaskChange | Revision | Task
) -> WorkloadVersion:
    """Return a record's version with any access rules that a rollback has kept."""
    spec = state.specs.get(record.spec_hash) or state.task_specs.get(record.spec_hash)
    built = record.built_spec_hash if isinstance(record, ServiceChange | TaskChange) else ""
    return WorkloadVersion(record.spec_hash, record.digest, spec, built)


def have_same_files(state: State, first: WorkloadVersion, second: WorkloadVersion) -> bool:
    """Return True if two images are known to be built from the same files and build settings."""
    return not _identify_files(state, first).isdisjoint(_identify_files(state, second))


def _identify_files(state: State, version: WorkloadVersion) -> set[str]:
    keys = {version.digest}
    if version.spec is not None and version.spec.build is not None:
        keys.add(version.spec.image)
    if image := state.images.get(version.digest):
        for reads in (record.reads for record in image.build_records):
            keys.add(f"{reads.settings_hash} {reads.definition_hash} {reads.sources_hash}")
    return keys - {""}


class ChangeSet(Protocol):
    """A deploy, or the plan of one."""

    @property
    def changes(self) -> tuple[ServiceChange, ...]: ...

    @property
    def tasks(self) -> tuple[TaskChange, ...]: ...


def list_changes(deploy: ChangeSet) -> dict[str, ServiceChange | TaskChange]:
    return {**{c.service: c for c in deploy.changes}, **{c.task: c for c in deploy.tasks}}


def list_versions(state: State, deploy: ChangeSet) -> dict[str, WorkloadVersion]:
    """Return the version of each service and task that a plan or deploy creates or updates."""
    started = ("create", "update")
    return {
        **{c.service: get_version(state, c) for c in deploy.changes if c.action in started},
        **{c.task: get_version(state, c) for c in deploy.tasks if c.action in started},
    }

"""Derive the releases of a source from the deploy records."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from functools import lru_cache
from typing import Literal

import msgspec
from msgspec.structs import replace

from reconciler.fsm.deploy_ids import BEFORE_ALL_DEPLOYS, deploy_number, deploy_order
from reconciler.fsm.deploys_in_backups import list_sources_of_deploy
from reconciler.fsm.state import State
from reconciler.fsm.state_records import (
    Deploy,
    PinnedSecretVersion,
    Revision,
    ServiceChange,
    SourceDeployHold,
    Task,
    TaskChange,
)
from reconciler.language.spec import TaskSpec, Workload
from reconciler.plan.same_version import hash_built_spec, is_same_version, is_same_version_and_scale

RELEASES_FORMAT = 8
"""The first data format that stores a release's inputs, and keeps good releases."""

ReleaseState = Literal["live", "replaced", "rolled_back"]


class WorkloadVersion(msgspec.Struct, frozen=True):
    """A version of a service or task. `spec` is None once it has been pruned.

    In a release, `release` is the id of the release that introduced the version, and `recorded_by`
    that of the last one with a new spec for it. `was_running` means that it already ran when it
    was introduced, as a hotfix or under another owner.
    """

    spec_hash: str
    digest: str
    spec: Workload | None = None
    built_spec_hash: str = ""
    release: str = ""
    recorded_by: str = ""
    was_running: bool = False

    @property
    def identity(self) -> tuple[str, str]:
        return self.spec_hash, self.digest

    @property
    def runs_only_in_deploys(self) -> bool:
        """Whether this is a task such as a migration, which has no effect between deploys."""
        return isinstance(self.spec, TaskSpec) and bool(self.spec.run) and not self.spec.schedule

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
    """Return the version that a change deploys, or that a revision or a task runs."""
    spec = state.specs.get(record.spec_hash) or state.task_specs.get(record.spec_hash)
    built = record.built_spec_hash if isinstance(record, ServiceChange | TaskChange) else ""
    return WorkloadVersion(record.spec_hash, record.digest, spec, built)


class Release(msgspec.Struct, frozen=True, kw_only=True):
    """Everything that a source had deployed at one time. Its id is that of its deploy.

    `services` and `tasks` omit a workload whose last change is no longer recorded. `reason` and
    `rolled_back_by`, the id of a deploy, are set in the state `rolled_back`. `is_reverted` means
    that this rollback was automatic. `kept_secrets` are the later versions with which a rollback
    has returned to the release.
    """

    deploy: Deploy
    services: Mapping[str, WorkloadVersion]
    tasks: Mapping[str, WorkloadVersion]
    state: ReleaseState = "replaced"
    reason: str = ""
    rolled_back_by: str = ""
    is_reverted: bool = False
    kept_secrets: tuple[PinnedSecretVersion, ...] = ()

    @property
    def id(self) -> str:
        return self.deploy.id

    @property
    def commit(self) -> str:
        return self.deploy.origin.commit

    @property
    def variables(self) -> dict[str, str] | None:
        """The source's variables, or None if the deploy did not record them."""
        return dict(self.deploy.inputs.variables) if self.deploy.inputs else None

    @property
    def secrets(self) -> tuple[PinnedSecretVersion, ...]:
        """The version of each secret that the commit reads from a file."""
        return self.deploy.secret_versions

    def differs_from_earlier(self, earlier: Release) -> bool:
        """Return True if a rollback to `earlier` would change a service, a task or a secret.

        Migrations do not count, because a rollback runs none.
        """
        secrets = {pin.name: pin.version for pin in earlier.secrets}
        return self.has_other_workloads_than(earlier) or any(
            secrets.get(pin.name, pin.version) != pin.version for pin in self.secrets
        )

    def has_other_workloads_than(self, earlier: Release) -> bool:
        return _have_changed(earlier.services, self.services) or _have_changed(
            earlier.tasks, self.tasks
        )


def _have_changed(old: Mapping[str, WorkloadVersion], new: Mapping[str, WorkloadVersion]) -> bool:
    return old is not new and (
        any(not old[name].runs_only_in_deploys for name in old.keys() - new.keys())
        or any(
            not (old[name].is_same_as(version) if name in old else version.was_running)
            for name, version in new.items()
            if not version.runs_only_in_deploys
        )
    )


class ManualRollback(msgspec.Struct, frozen=True):
    """A user's rollback away from `release`. `target` is None if it named single services."""

    deploy: Deploy
    release: Release
    target: Release | None


class ReleaseHistory(msgspec.Struct, frozen=True):
    """The recorded releases of a source by id, and its users' rollbacks; both oldest first.

    `services` holds the version that the source last deployed for each service. It differs from the
    live release if a later release was only partly reverted. `undone_rollback` is a user's rollback
    that its watch has undone, until a commit or another rollback follows. `failed_rollbacks`
    are all that were undone. `marked_versions` are the versions that rollbacks of single services
    went back past, or failed to return to, unless a commit has deployed them again.
    """

    releases: dict[str, Release] = {}
    live: Release | None = None
    services: Mapping[str, WorkloadVersion] = {}
    rollbacks: tuple[ManualRollback, ...] = ()
    undone_rollback: Deploy | None = None
    failed_rollbacks: tuple[ManualRollback, ...] = ()
    marked_versions: tuple[tuple[str, WorkloadVersion], ...] = ()

    def is_version_marked(self, service: str, version: WorkloadVersion) -> bool:
        """Return True if a service's version is one of `marked_versions`."""
        return any(name == service and v.is_same_as(version) for name, v in self.marked_versions)

    @property
    def rollbacks_since_last_release(self) -> list[ManualRollback]:
        """The rollbacks that no commit has replaced yet."""
        if not self.rollbacks:
            return []
        last = max(
            (deploy_number(r.id) for r in self.releases.values() if not r.is_reverted),
            default=BEFORE_ALL_DEPLOYS,
        )
        return [item for item in self.rollbacks if deploy_number(item.deploy.id) > last]


def find_release_history(state: State, source: str) -> ReleaseHistory:
    """Return the releases of a source. The history is empty for an unknown name."""
    return _index_deploys(_DeploysKey(state)).find_history(source)


def find_release_of_deploy(state: State, deploy: Deploy) -> Release | None:
    """Return the release that a deploy made, or None if it deployed no commit."""
    return find_release_history(state, deploy.origin.source).releases.get(deploy.id)


def list_deploys_of_source(state: State, source: str) -> list[Deploy]:
    """Return the deploys of a source's commits and those of its services, oldest first."""
    return _index_deploys(_DeploysKey(state)).deploys.get(source, [])


def is_commit_deploy(deploy: Deploy, source: str) -> bool:
    origin = deploy.origin
    return origin.kind == "git" and origin.source == source and bool(origin.commit)


def has_taken_effect(deploy: Deploy) -> bool:
    """Return True if a deploy has switched traffic, or has finished with nothing to switch."""
    return deploy.committed or deploy.outcome == "deployed"


class _DeploysKey:
    """A cache key that compares by identity: states share a mapping until it changes."""

    def __init__(self, state: State) -> None:
        self.state = state
        self._ids = id(state.deploys), id(state.specs), id(state.task_specs)

    def __hash__(self) -> int:
        return hash(self._ids)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _DeploysKey) and self._ids == other._ids


class _DeployIndex:
    """The deploys of each source, and the histories that were requested so far."""

    def __init__(self, state: State) -> None:
        self.deploys: dict[str, list[Deploy]] = {}
        self._state = state
        self._histories: dict[str, ReleaseHistory] = {}
        for deploy in sorted(state.deploys.values(), key=deploy_order):
            for owner in list_sources_of_deploy(deploy):
                self.deploys.setdefault(owner, []).append(deploy)

    def find_history(self, source: str) -> ReleaseHistory:
        if source not in self._histories:
            self._histories[source] = _Replay(self._state, source).run(self.deploys.get(source, ()))
        return self._histories[source]


@lru_cache(2)
def _index_deploys(key: _DeploysKey) -> _DeployIndex:
    """Index the deploys once, because a list of services needs the history for every row."""
    return _DeployIndex(key.state)


class _Replay:
    """Goes through a source's deploys in order, and tracks which release is live."""

    def __init__(self, state: State, source: str) -> None:
        self._state, self._source = state, source
        self._releases: dict[str, Release] = {}
        self._live = ""
        self._services: Mapping[str, WorkloadVersion] = {}
        self._tasks: Mapping[str, WorkloadVersion] = {}
        self._rollbacks: list[ManualRollback] = []
        self._undone_rollback: Deploy | None = None
        self._failed_rollbacks: list[ManualRollback] = []
        self._marked_versions: list[tuple[str, WorkloadVersion]] = []
        self._reverted: list[Deploy] = []

    def run(self, deploys: Iterable[Deploy]) -> ReleaseHistory:
        for deploy in filter(has_taken_effect, deploys):
            if deploy.reverted_by:
                self._reverted.append(deploy)
            if is_commit_deploy(deploy, self._source):
                self._add_release(deploy)
            elif deploy.origin.kind == "rollback":
                undone = self._undone_rollback
                if undone is None or deploy_number(undone.reverted_by) < deploy_number(deploy.id):
                    self._undone_rollback = deploy if deploy.reverted_by else None
                if self._live:
                    self._add_rollback(deploy)
            elif deploy.reverts:
                self._add_revert(deploy)
        if self._live:
            self._releases[self._live] = replace(self._releases[self._live], state="live")
        return ReleaseHistory(
            self._releases,
            self._releases.get(self._live),
            self._services,
            tuple(self._rollbacks),
            self._undone_rollback,
            tuple(self._failed_rollbacks),
            tuple(self._marked_versions),
        )

    def _add_release(self, deploy: Deploy) -> None:
        # A change that is `diverged` is a hotfix that the commit keeps.
        services = {change.service: change for change in deploy.changes if not change.diverged}
        tasks = {change.task: change for change in deploy.tasks if not change.diverged}
        release = Release(
            deploy=deploy,
            services=self._with_changes(self._services, deploy, services),
            tasks=self._with_changes(self._tasks, deploy, tasks),
        )
        failed = self._find_reverted_deploy_in(deploy, services.keys())
        if failed is None:
            self._live, self._undone_rollback = deploy.id, None
            self._services, self._tasks = release.services, release.tasks
            self._unmark_versions(deploy)
        else:
            release = replace(
                release,
                state="rolled_back",
                reason=failed.failure.reason if failed.failure else "",
                rolled_back_by=failed.reverted_by,
                is_reverted=True,
            )
            # A hotfix that the commit took over has nothing to revert to, and keeps running.
            undone = {c.service for c in failed.changes if c.action != "unchanged"}
            undone |= {c.task for c in failed.tasks if c.action != "unchanged"}
            services = {n: c for n, c in services.items() if n not in undone}
            tasks = {n: c for n, c in tasks.items() if n not in undone}
            self._services = self._with_changes(self._services, deploy, services)
            self._tasks = self._with_changes(self._tasks, deploy, tasks)
        self._releases[deploy.id] = release

    def _find_reverted_deploy_in(self, deploy: Deploy, services: Iterable[str]) -> Deploy | None:
        """Return the reverted deploy whose versions a commit contains, which may be its own.

        A commit that is deployed during a watch contains the watched commit. It contains a watched
        hotfix or rollback if it declares the same services.
        """
        return next(
            (
                other
                for other in reversed(self._reverted)
                if deploy_number(deploy.id) < deploy_number(other.reverted_by)
                and (
                    other.origin.kind == "git"
                    or (
                        other.origin.kind != "restart"
                        and any(map(other.find_service_change, services))
                    )
                )
            ),
            None,
        )

    def _with_changes(
        self,
        versions: Mapping[str, WorkloadVersion],
        deploy: Deploy,
        changes: Mapping[str, ServiceChange | TaskChange],
    ) -> Mapping[str, WorkloadVersion]:
        """Apply a deploy's changes, sharing an unchanged mapping."""
        if not changes:
            return versions
        result = dict(versions)
        for name, change in changes.items():
            old, new = result.pop(name, None), get_version(self._state, change)
            if change.action == "remove":
                continue
            is_same = old is not None and old.is_same_as(new)
            result[name] = replace(
                new,
                release=old.release if old and is_same else deploy.id,
                recorded_by=deploy.id,
                was_running=old.was_running if old and is_same else change.action == "unchanged",
            )
        return result

    def _add_revert(self, deploy: Deploy) -> None:
        """Record the released versions that an automatic rollback has restored.

        They need not be those of the live release, if a user's rollback came during the watch. The
        next commit's deploy omits them if it has the same ones.
        """
        releases = list(self._releases.values())
        self._services = self._with_restored(
            self._services, {c.service: c for c in deploy.changes}, [r.services for r in releases]
        )
        self._tasks = self._with_restored(
            self._tasks, {c.task: c for c in deploy.tasks}, [r.tasks for r in releases]
        )

    def _with_restored(
        self,
        versions: Mapping[str, WorkloadVersion],
        changes: Mapping[str, ServiceChange | TaskChange],
        released: Sequence[Mapping[str, WorkloadVersion]],
    ) -> Mapping[str, WorkloadVersion]:
        for name, change in changes.items():
            running = get_version(self._state, change)
            if change.diverged or name not in versions or versions[name].is_same_as(running):
                continue
            candidates = (other[name] for other in reversed(released) if name in other)
            if version := next(filter(running.is_same_as, candidates), None):
                versions = {**versions, name: version}
        return versions

    def _add_rollback(self, deploy: Deploy) -> None:
        live, hold, target = self._releases[self._live], deploy.hold, None
        if hold is not None and hold.commit:
            target = self._releases.get(hold.release) or next(
                (r for r in reversed(self._releases.values()) if r.commit == hold.commit), None
            )
        rollbacks = self._failed_rollbacks if deploy.reverted_by else self._rollbacks
        rollbacks.append(ManualRollback(deploy, live, target))
        if hold is None or not hold.commit:
            self._mark_versions(deploy, live)
        # Do not return to a reverted target: its own watch continued, and has rolled it back.
        elif not deploy.reverted_by and not (target and target.is_reverted):
            self._return_to_release(deploy, hold, target)

    def _mark_versions(self, rollback: Deploy, live: Release) -> None:
        """Mark the versions between each rolled-back service's target and the live release."""
        releases = [
            release
            for release in reversed(self._releases.values())
            if not release.is_reverted and deploy_number(release.id) <= deploy_number(live.id)
        ]
        revert = self._state.deploys.get(rollback.reverted_by)
        for change in rollback.changes:
            name, target = change.service, get_version(self._state, change)
            versions = [release.services[name] for release in releases if name in release.services]
            # If the target is no release, such as a hotfix, only the live version is known as bad.
            count = next((n for n, v in enumerate(versions) if v.is_same_at_any_scale(target)), 1)
            marked = versions[:count]
            if rollback.reverted_by:
                back = revert.find_service_change(name) if revert else None
                # If the same version runs again, the rollback changed only a secret.
                is_running = back is not None and target.is_same_as(get_version(self._state, back))
                marked = [] if is_running else [target]
            self._marked_versions += [(name, version) for version in marked]

    def _unmark_versions(self, deploy: Deploy) -> None:
        for change in deploy.changes if self._marked_versions else ():
            version = get_version(self._state, change)
            self._marked_versions = [
                (name, other)
                for name, other in self._marked_versions
                if change.diverged or name != change.service or not other.is_same_as(version)
            ]

    def _return_to_release(
        self, deploy: Deploy, hold: SourceDeployHold, target: Release | None
    ) -> None:
        """Make `target` live, and mark every later release: each has inherited the same bug."""
        target_id = target.id if target else hold.release
        first = deploy_number(target_id) + 1 if target_id else deploy_number(self._live)
        for release in list(self._releases.values()):
            if deploy_number(release.id) >= first and release.state != "rolled_back":
                self._releases[release.id] = replace(
                    release, state="rolled_back", reason=hold.reason, rolled_back_by=deploy.id
                )
        self._unmark_versions(deploy)
        live = self._releases[self._live]
        kept = () if deploy.secret_versions else live.kept_secrets or live.secrets
        self._live = target.id if target else ""
        self._services = target.services if target else {}
        # Before format 10, a rollback left the tasks as they were.
        restored = {change.task for change in deploy.tasks}
        self._tasks = tasks = {name: v for name, v in self._tasks.items() if name not in restored}
        if target is not None:
            tasks |= {name: v for name, v in target.tasks.items() if name in restored}
            self._releases[target.id] = replace(
                target, state="replaced", reason="", rolled_back_by="", kept_secrets=kept
            )

"""Derive the releases of a source from the deploy records."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from functools import lru_cache
from typing import Literal

import msgspec
from msgspec.structs import replace

from reconciler.fsm.state import State
from reconciler.fsm.state_records import Deploy, PinnedSecretVersion

RELEASES_FORMAT = 8
"""The first data format that stores a release's inputs, and keeps good releases."""

ReleaseState = Literal["live", "replaced", "rolled_back"]


class WorkloadVersion(msgspec.Struct, frozen=True):
    """The version of a service or task that a source asked for.

    `release` is the id of the release that introduced it. `was_running` means that it already ran
    by then, as a hotfix or under another owner.
    """

    spec_hash: str
    digest: str
    release: str
    was_running: bool = False

    @property
    def identity(self) -> tuple[str, str]:
        return self.spec_hash, self.digest


class Release(msgspec.Struct, frozen=True, kw_only=True):
    """Everything that a source had deployed at one time. Its id is that of its deploy.

    `services` and `tasks` omit a workload whose last change is no longer recorded. `reason` and
    `rolled_back_by`, the id of a deploy, are set in the state `rolled_back`. `is_reverted` means
    that this rollback was automatic.
    """

    deploy: Deploy
    services: Mapping[str, WorkloadVersion]
    tasks: Mapping[str, WorkloadVersion]
    state: ReleaseState = "replaced"
    reason: str = ""
    rolled_back_by: str = ""
    is_reverted: bool = False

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
        """Return True if a rollback to `earlier` would change a service or a secret."""
        secrets = {pin.name: pin.version for pin in earlier.secrets}
        if any(secrets.get(pin.name, pin.version) != pin.version for pin in self.secrets):
            return True
        return self.services is not earlier.services and (
            bool(earlier.services.keys() - self.services.keys())
            or any(
                old.identity != version.identity
                if (old := earlier.services.get(name))
                else not version.was_running
                for name, version in self.services.items()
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
    live release if a later release was only partly reverted.
    """

    releases: dict[str, Release] = {}
    live: Release | None = None
    services: Mapping[str, WorkloadVersion] = {}
    rollbacks: tuple[ManualRollback, ...] = ()

    @property
    def rollbacks_since_last_release(self) -> list[ManualRollback]:
        """The rollbacks that no commit has replaced yet."""
        if not self.rollbacks:
            return []
        last = max(
            (deploy_number(r.id) for r in self.releases.values() if not r.is_reverted), default=0
        )
        return [item for item in self.rollbacks if deploy_number(item.deploy.id) > last]


def deploy_number(deploy_id: str) -> int:
    """Return the log index at which a deploy started."""
    return int(deploy_id.removeprefix("d-"))


def find_release_history(state: State, source: str) -> ReleaseHistory:
    """Return the releases of a source. The history is empty for an unknown name."""
    return _index_deploys(_DeploysKey(state.deploys)).find_history(source)


def find_release_of_deploy(state: State, deploy: Deploy) -> Release | None:
    """Return the release that a deploy made, or None if it deployed no commit."""
    return find_release_history(state, deploy.origin.source).releases.get(deploy.id)


def list_deploys_of_source(state: State, source: str) -> list[Deploy]:
    """Return the deploys of a source's commits and those of its services, oldest first."""
    return _index_deploys(_DeploysKey(state.deploys)).deploys.get(source, [])


def is_commit_deploy(deploy: Deploy, source: str) -> bool:
    origin = deploy.origin
    return origin.kind == "git" and origin.source == source and bool(origin.commit)


def has_taken_effect(deploy: Deploy) -> bool:
    """Return True if a deploy has switched traffic, or has finished with nothing to switch."""
    return deploy.committed or deploy.outcome == "deployed"


class _DeploysKey:
    """A cache key that compares by identity: states share the mapping until a deploy changes."""

    def __init__(self, deploys: Mapping[str, Deploy]) -> None:
        self.deploys = deploys

    def __hash__(self) -> int:
        return id(self.deploys)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, _DeploysKey) and self.deploys is other.deploys


class _DeployIndex:
    """The deploys of each source, and the histories that were requested so far."""

    def __init__(self, deploys: Iterable[Deploy]) -> None:
        self.deploys: dict[str, list[Deploy]] = {}
        self._histories: dict[str, ReleaseHistory] = {}
        for deploy in sorted(deploys, key=lambda deploy: deploy_number(deploy.id)):
            owners = {deploy.origin.source, deploy.hold.source if deploy.hold else ""}
            owners.update(change.owner for change in deploy.changes)
            owners.update(change.owner for change in deploy.tasks)
            for owner in owners - {"", "manual"}:
                self.deploys.setdefault(owner, []).append(deploy)

    def find_history(self, source: str) -> ReleaseHistory:
        if source not in self._histories:
            self._histories[source] = _Replay(source).run(self.deploys.get(source, ()))
        return self._histories[source]


@lru_cache(2)
def _index_deploys(key: _DeploysKey) -> _DeployIndex:
    """Index the deploys once, because a list of services needs the history for every row."""
    return _DeployIndex(key.deploys.values())


class _Replay:
    """Goes through a source's deploys in order, and tracks which release is live."""

    def __init__(self, source: str) -> None:
        self._source = source
        self._releases: dict[str, Release] = {}
        self._live = ""
        self._services: Mapping[str, WorkloadVersion] = {}
        self._tasks: Mapping[str, WorkloadVersion] = {}
        self._rollbacks: list[ManualRollback] = []
        self._reverted: list[Deploy] = []

    def run(self, deploys: Iterable[Deploy]) -> ReleaseHistory:
        for deploy in filter(has_taken_effect, deploys):
            if is_commit_deploy(deploy, self._source):
                self._add_release(deploy)
            elif deploy.origin.kind == "rollback" and not deploy.reverted_by and self._live:
                self._add_rollback(deploy)
        if self._live:
            self._releases[self._live] = replace(self._releases[self._live], state="live")
        return ReleaseHistory(
            self._releases, self._releases.get(self._live), self._services, tuple(self._rollbacks)
        )

    def _add_release(self, deploy: Deploy) -> None:
        release = Release(
            deploy=deploy,
            services=_with_changes(
                self._services,
                deploy,
                [
                    (c.service, c.action, c.spec_hash, c.digest)
                    for c in deploy.changes
                    if not c.diverged  # a hotfix that the commit keeps
                ],
            ),
            tasks=_with_changes(
                self._tasks,
                deploy,
                [(c.task, c.action, c.spec_hash, c.digest) for c in deploy.tasks if not c.diverged],
            ),
        )
        if deploy.reverted_by:
            self._reverted.append(deploy)
        else:
            self._services, self._tasks = release.services, release.tasks
        # A commit that was deployed during the watch of another contains that one's versions.
        number = deploy_number(deploy.id)
        failed = next((d for d in self._reverted if number < deploy_number(d.reverted_by)), None)
        if failed is None:
            self._live = deploy.id
        else:
            failed = deploy if deploy.reverted_by else failed
            release = replace(
                release,
                state="rolled_back",
                reason=failed.failure.reason if failed.failure else "",
                rolled_back_by=failed.reverted_by,
                is_reverted=True,
            )
        self._releases[deploy.id] = release

    def _add_rollback(self, deploy: Deploy) -> None:
        live, hold = self._releases[self._live], deploy.hold
        if hold is None or not hold.commit:
            self._rollbacks.append(ManualRollback(deploy, live, None))
            return
        target = self._releases.get(hold.release) or next(
            (r for r in reversed(self._releases.values()) if r.commit == hold.commit), None
        )
        self._rollbacks.append(ManualRollback(deploy, live, target))
        first = deploy_number(target.id) if target else 0
        for release in list(self._releases.values()):
            # Commits that changed nothing run the same versions as the live release.
            is_same = not live.differs_from_earlier(release)
            if deploy_number(release.id) > first and is_same and not release.is_reverted:
                self._releases[release.id] = replace(
                    release, state="rolled_back", reason=hold.reason, rolled_back_by=deploy.id
                )
        self._live = target.id if target else ""
        self._services = target.services if target else {}
        if target is not None:
            self._releases[target.id] = replace(
                target, state="replaced", reason="", rolled_back_by=""
            )


def _with_changes(
    versions: Mapping[str, WorkloadVersion],
    deploy: Deploy,
    changes: list[tuple[str, str, str, str]],
) -> Mapping[str, WorkloadVersion]:
    """Apply a deploy's (name, action, spec hash, digest) changes, sharing an unchanged mapping."""
    if not changes:
        return versions
    result = dict(versions)
    for name, action, spec_hash, digest in changes:
        if action == "remove":
            result.pop(name, None)
        else:
            result[name] = WorkloadVersion(spec_hash, digest, deploy.id, action == "unchanged")
    return result

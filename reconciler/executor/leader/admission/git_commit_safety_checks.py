"""Reject a git commit that would redeploy a rolled-back version or discard a hotfix (manual
change).
"""

from __future__ import annotations

from msgspec.structs import replace

from reconciler.errors import Conflict, Unprocessable
from reconciler.executor.requests import DeployRequest
from reconciler.fsm.service_handover_between_sources import (
    is_workload_handed_over_to_source,
    list_moving_workloads,
)
from reconciler.fsm.source_deploy_holds import SOURCE_STATE_FORMAT
from reconciler.fsm.state import State
from reconciler.fsm.state_records import DeployTrigger, ServiceChange, Source
from reconciler.language.container_settings import attribute_granting_host_access
from reconciler.plan.deploy_plan import DeployPlan
from reconciler.plan.diff import ServiceDiff
from reconciler.plan.releases.next_step import find_undone_hold, hint_for_held_source
from reconciler.plan.releases.rolled_back import (
    RolledBackPart,
    list_failed_versions,
    list_rolled_back_parts,
)
from reconciler.plan.releases.versions import WorkloadVersion, get_version
from reconciler.plan.tasks import TaskDiff

# Changes that a commit may make only with a user's confirmation.


SOURCE_HASH_FORMAT = 3
"""The first format version with `Change.source_spec_hash`."""


class VersionAlreadyRolledBackError(Unprocessable):
    """The git commit contains a service or secret version that was already rolled back (422)."""

    problem_type = "rolled-back-before"

    def __init__(self, part: RolledBackPart, source: str) -> None:
        super().__init__(
            part.description,
            hint=f"commit a fix, or retry with: mill git sync {source} --retry",
        )
        self.deploy = part.deploy.id


class HotfixWouldBeLostError(Conflict):
    """The commit removes `services` that have manual changes (409)."""

    problem_type = "hotfix-lost"

    def __init__(self, services: tuple[str, ...]) -> None:
        super().__init__(
            f"{', '.join(services)} would be removed, and manual changes would be lost"
        )
        self.services = services


class HotfixWouldBeUndoneError(Conflict):
    """The commit lacks the changes of a hotfix that it may not replace (409)."""

    problem_type = "hotfix-undone"

    def __init__(self, reason: str, workloads: tuple[str, ...]) -> None:
        super().__init__(reason)
        self.workloads = workloads


def record_spec_hash_from_git(
    change: ServiceChange, origin: DeployTrigger, state: State
) -> ServiceChange:
    """Return the service change with the hash of the spec that its git source requested.

    The hash is later compared with a hotfix (manual change).
    """
    is_from_source = origin.kind == "git" and change.action != "remove" and not change.diverged
    if not is_from_source or not state.all_nodes_support_format(SOURCE_HASH_FORMAT):
        return change  # an older node would reject the field, which must not block a commit
    return replace(change, source_spec_hash=change.spec_hash)


def check_git_commit_is_deployable(plan: DeployPlan, state: State, request: DeployRequest) -> None:
    """Raise an error if deploying a git commit needs a user's confirmation.

    It does if the source is held (its deploys are paused), or if the commit discards a hotfix or
    repeats a failed version.
    """
    _check_hold(plan, state, request)
    _check_host_access_of_moved_workloads(plan, state, request)
    if not request.discard_hotfix:
        lost = tuple(
            change.service
            for change in plan.changes
            if change.action == "remove"
            and state.services[change.service].diverged
            and change.service not in request.replaced_changes
        )
        lost += tuple(
            change.task
            for change in plan.tasks
            if change.action == "remove"
            and state.tasks[change.task].diverged
            and change.task not in request.replaced_changes
        )
        if lost:
            raise HotfixWouldBeLostError(lost)
    for part in () if request.retry else list_rolled_back_parts_of_request(plan, state, request):
        if part.needs_retry:
            raise VersionAlreadyRolledBackError(part, request.origin.source)


def list_rolled_back_parts_of_request(
    plan: DeployPlan, state: State, request: DeployRequest
) -> list[RolledBackPart]:
    """Return the parts of a git commit's plan that were rolled back before."""
    return list_rolled_back_parts(
        state,
        request.origin.source,
        plan,
        request.origin.commit,
        discards_changes=request.discard_hotfix or bool(request.replaced_changes),
    )


def _check_hold(plan: DeployPlan, state: State, request: DeployRequest) -> None:
    """Reject a git commit if its source is held (paused after a rollback) and the commit would
    change the rolled-back services or a secret.

    The source records this like any rejected commit, and shows its hold as the reason.
    """
    source = state.sources.get(request.origin.source)
    if source is None or source.hold is None or not request.origin.commit:
        return
    # Only a build shows whether a revert has the running image, and `review_built_deploy` then
    # decides. Other commits are not built for that, because each would leave a failed deploy.
    awaits_build = request.origin.subject.startswith("Revert") and state.all_nodes_support_format(
        SOURCE_STATE_FORMAT
    )
    if not can_commit_end_hold(plan, state, source, awaits_build=awaits_build):
        raise Unprocessable(
            f"cannot deploy the commit: source {source.name} is held after a rollback",
            hint=hint_for_held_source(state, source),
        )


def can_commit_end_hold(
    plan: DeployPlan, state: State, source: Source, *, awaits_build: bool = False
) -> bool:
    """Return True if a source is held, and a commit describes the rolled-back workloads as they
    run. With `awaits_build`, an image that is yet to be built counts as the running one.
    """
    held = {*source.hold.services} if source.hold else set()
    diffs: list[ServiceDiff | TaskDiff] = [diff for diff in plan.diffs if diff.service in held]
    diffs += [diff for diff in plan.task_diffs if diff.task in held]
    return source.hold is not None and not (
        find_undone_hold(state, source)  # what runs is the bad version again
        or any(change.action == "update" for change in plan.secrets)
        or list_moving_workloads(state, source.name) & held
        or any(
            _changes_workload(state, diff, source.hold.cancelled)
            for diff in diffs
            if not (awaits_build and diff.spec and diff.spec.build and not diff.digest)
        )
    )


def _changes_workload(
    state: State, diff: ServiceDiff | TaskDiff, cancelled: tuple[str, ...]
) -> bool:
    """Return True unless a commit describes a rolled-back service or task as it runs.

    A revert may leave a migration in place, since that cannot be undone, unless it was `cancelled`.
    """
    if isinstance(diff, TaskDiff):
        task = state.tasks.get(diff.task)
        running = get_version(state, task) if task else None
    else:
        live = state.live_revision(diff.service)
        running = get_version(state, live) if live and diff.keeps_containers else None
    wanted = WorkloadVersion(diff.spec_hash, diff.digest, diff.spec)
    if isinstance(diff, TaskDiff) and wanted.runs_only_in_deploys and diff.task not in cancelled:
        return False
    return diff.diverged or running is None or not running.is_same_as(wanted)


def _check_host_access_of_moved_workloads(
    plan: DeployPlan, state: State, request: DeployRequest
) -> None:
    """Reject a commit that moves a workload with host access into an unprivileged source."""
    specs = [*(diff.spec for diff in plan.diffs), *(diff.spec for diff in plan.task_diffs)]
    for spec in () if request.privileged else specs:
        if (
            spec is not None
            and is_workload_handed_over_to_source(state, spec.name, request.owner)
            and (attribute := attribute_granting_host_access(spec))
        ):
            raise Unprocessable(
                f"cannot move {spec.name} to source {request.owner}: `{attribute}` gives it access "
                "to the host, and that source is not privileged",
                hint=f"ask an admin to run: mill git set {request.owner} --privileged",
            )


def images_of_rolled_back_versions(state: State, source: str) -> list[tuple[str, str]]:
    """Return the name and image of each service or task in the source's rolled-back versions."""
    return [
        (failed.name, failed.version.spec.image)
        for failed in list_failed_versions(state, source)
        if failed.version.spec is not None
    ]

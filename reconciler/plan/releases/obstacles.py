"""List everything that keeps a source from deploying a commit. Pure.

The poll, admission and the review after a build call `list_obstacles` with growing knowledge, and
enforce the result. Plans, the API and alarms display it. `obstacle_effects` says what each kind
does to the source.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

import msgspec
from msgspec.structs import replace

from reconciler.fsm.apply_release_gates import find_approval, find_gate_verdict_of_waiting_commit
from reconciler.fsm.display_messages import format_stored_reason_for_display
from reconciler.fsm.service_handover_between_sources import list_moving_workloads
from reconciler.fsm.state import State
from reconciler.fsm.state_records import (
    Deploy,
    GateVerdict,
    MissingHotfix,
    Obstacle,
    Source,
    SourceDeployHold,
)
from reconciler.plan.access.kept_rules import list_login_secrets
from reconciler.plan.deploy_plan import DeployPlan
from reconciler.plan.diff import ServiceDiff
from reconciler.plan.releases.commit_deploys import find_last_git_deploy
from reconciler.plan.releases.history import find_release_history
from reconciler.plan.releases.hotfix_changes import list_hotfix_obstacles
from reconciler.plan.releases.next_step import describe_hold, find_undone_hold
from reconciler.plan.releases.rolled_back import list_rolled_back_parts
from reconciler.plan.releases.sync_requests import SyncOptions, find_sync_options
from reconciler.plan.releases.versions import (
    WorkloadVersion,
    get_deployed_version,
    get_version,
    list_changes,
)
from reconciler.plan.stored_reasons import is_cancelled_by_user
from reconciler.plan.tasks import TaskDiff
from reconciler.plan.worker_order import add_dependency_advice

GATE_KINDS = ("checks", "after", "window", "approval")
RETRY_KINDS = ("failed", "cancelled", "repeat")
"""The commit itself has failed or was cancelled, or it repeats such a version or secret."""


class CandidateCommit(msgspec.Struct, frozen=True):
    """A commit, and what is known about it so far.

    - `is_started`: the poll has let it pass, so a suspension or a quarantine no longer stops it.
    - `plan`: its changes; once its images are built, its deploy.
    - `hotfixes`: the protected hotfixes whose changes it lacks.
    - `may_build_revert`, `may_build_hotfix`: its build may still produce the images that run.
    - `found`: the obstacles that only reading or deploying it could show.
    """

    commit: str
    is_started: bool = False
    has_manifests: bool = True
    verdict: GateVerdict | None = None
    plan: DeployPlan | Deploy | None = None
    hotfixes: Sequence[MissingHotfix] = ()
    may_build_revert: bool = False
    may_build_hotfix: bool = False
    found: Sequence[Obstacle] = ()


def list_obstacles(
    state: State, source: Source, candidate: CandidateCommit, options: SyncOptions
) -> list[Obstacle]:
    """Return the obstacles that remain for a commit with a user's `options`, most urgent first."""
    obstacles = []
    if source.is_suspended and not candidate.is_started:
        text = f"source {source.name} is suspended"
        obstacles.append(Obstacle("suspended", text, f"mill git resume {source.name}"))
    obstacles += _iter_holds(state, source, candidate)
    obstacles += _iter_removals(state, source, candidate, options)
    if not options.forced:
        obstacles += _list_earlier_failures(state, source, candidate, options)
    removed = {name for item in obstacles if item.kind == "removal" for name in item.workloads}
    undone = [item for item in candidate.hotfixes if item.workload not in removed]
    for obstacle in list_hotfix_obstacles(state, undone):
        obstacles.append(replace(obstacle, is_undecided=candidate.may_build_hotfix))
    obstacles += _iter_closed_gates(source, candidate)
    obstacles += [item for item in candidate.found if item not in obstacles]
    return add_sync_command(source, obstacles, options)


def list_source_obstacles(state: State, source: Source) -> list[Obstacle]:
    """Return the obstacles of a source's head, as far as its last poll has recorded them."""
    verdict = find_gate_verdict_of_waiting_commit(source)
    candidate = CandidateCommit(source.head, verdict=verdict, found=source.obstacles)
    if source.status == "deploying":  # it has used up its options
        return list_obstacles(state, source, candidate, SyncOptions(forced=True))
    return list_obstacles(state, source, candidate, find_sync_options(source, source.head))


def awaits_only_approval(state: State, source: Source) -> bool:
    """Return True if a source's head waits only for its approval, and perhaps for the window."""
    kinds = {item.kind for item in list_source_obstacles(state, source)}
    return kinds - {"window"} == {"approval"} and not find_approval(source, source.head)


def add_sync_command(
    source: Source, obstacles: Sequence[Obstacle], options: SyncOptions
) -> list[Obstacle]:
    """Advise one sync with all the needed options, because a refused sync loses its options."""
    kinds = {item.kind for item in obstacles if not item.is_unsafe}
    unsafe = [name for item in obstacles if item.is_unsafe for name in item.workloads]
    discards = options.discard_hotfix or bool(unsafe and {*options.discards} - {*options.rollbacks})
    flags = {
        "--retry": options.forced or not kinds.isdisjoint(RETRY_KINDS),
        "--allow-empty": options.allow_empty or "empty" in kinds,
        "--discard-hotfix": discards or "removal" in kinds,
        format_allow_unsafe([*options.allow_unsafe, *unsafe]): bool(options.allow_unsafe or unsafe),
    }
    sync = " ".join(("mill git sync", source.name, *filter(flags.get, flags)))
    freed = (*RETRY_KINDS, "empty", "removal")
    return [replace(o, command=o.command or sync) if o.kind in freed else o for o in obstacles]


def format_allow_unsafe(names: Iterable[str]) -> str:
    return " ".join(f"--allow-unsafe {name}" for name in sorted(set(names)))


def make_unsafe_obstacle(text: str, names: Iterable[str]) -> Obstacle:
    """Return the obstacle of a deploy that separates these workloads from their data."""
    return Obstacle("removal", text, workloads=tuple(sorted(set(names))), is_unsafe=True)


def _iter_holds(state: State, source: Source, candidate: CandidateCommit) -> Iterator[Obstacle]:
    """Yield the source's hold, unless the commit describes the held workloads as they run."""
    hold = source.hold
    plan = candidate.plan
    if hold is None or (candidate.is_started and not candidate.commit):
        return  # the removal of a source has no commit
    text = f"source {source.name} is {describe_hold(source)}"
    obstacle = Obstacle("hold", text, f"mill git resume {source.name}", hold.services)
    if plan is None:
        yield replace(obstacle, is_undecided=True)
    elif isinstance(plan, Deploy):
        if hold.at_ms <= plan.started_ms and any(
            _changes_held_workload(state, hold, name, get_version(state, change))
            for name, change in list_changes(plan).items()
        ):
            text = f"source {source.name} is held, and this commit does not build what is running"
            yield replace(obstacle, text=text)
    elif (
        find_undone_hold(state, source)  # what runs is the bad version again
        or _changes_held_secret(state, hold, plan)
        or list_moving_workloads(state, source.name) & {*hold.services}
    ):
        yield obstacle
    elif changed := list(_iter_changes_of_held_workloads(state, hold, plan)):
        are_unbuilt = all(item.spec and item.spec.build and not item.digest for item in changed)
        yield replace(obstacle, is_undecided=are_unbuilt and candidate.may_build_revert)


def _iter_changes_of_held_workloads(
    state: State, hold: SourceDeployHold, plan: DeployPlan
) -> Iterator[WorkloadVersion]:
    # A name occurs twice if a task replaces a service, or the reverse.
    diffs: list[tuple[str, ServiceDiff | TaskDiff]] = [(diff.service, diff) for diff in plan.diffs]
    diffs += [(diff.task, diff) for diff in plan.task_diffs]
    for name, diff in diffs:
        version = WorkloadVersion(diff.spec_hash, diff.digest, diff.spec)
        restarts = isinstance(diff, ServiceDiff) and not diff.keeps_containers
        if _changes_held_workload(state, hold, name, version, differs=diff.diverged or restarts):
            yield version


def _changes_held_workload(
    state: State, hold: SourceDeployHold, name: str, new: WorkloadVersion, *, differs: bool = False
) -> bool:
    # A revert may leave a migration in place, since that cannot be undone, unless it was cancelled.
    if name not in hold.services or (new.runs_only_in_deploys and name not in hold.cancelled):
        return False
    running = state.live_revision(name) or state.tasks.get(name)
    if differs or running is None:
        return True
    # A revert may also undo the access rules that the rollback has kept, or leave them in place.
    versions = get_version(state, running), get_deployed_version(state, running)
    return not any(map(new.is_same_as, versions))


def _changes_held_secret(state: State, hold: SourceDeployHold, plan: DeployPlan) -> bool:
    """Return True if a commit changes a secret, other than logins that the rollback has kept."""
    changes = [change for change in plan.secrets if change.action == "update"]
    release = find_release_history(state, hold.source).releases.get(hold.release)
    if not changes or release is None:
        return bool(changes)
    logins = list_login_secrets(state)
    restored = {pin.name: pin.version for pin in release.secrets}
    return any(
        change.name not in logins or restored.get(change.name) == change.previous_version
        for change in changes
    )


def _iter_removals(
    state: State, source: Source, candidate: CandidateCommit, options: SyncOptions
) -> Iterator[Obstacle]:
    plan = candidate.plan if isinstance(candidate.plan, DeployPlan) else None
    cause = "" if candidate.has_manifests else f"no .mill file found in {source.path}"
    if plan and candidate.commit and all(diff.action == "remove" for diff in plan.diffs):
        cause = "its manifests define no service"
    if cause and not options.allow_empty and services_owned_by_source(state, source.name):
        text = f"{candidate.commit[:7]} would remove every service of this source: {cause}"
        yield Obstacle("empty", text)
    if plan is None or options.discard_hotfix:
        return
    replaced = {*options.discards, *options.rollbacks} - {h.workload for h in candidate.hotfixes}
    services = (state.services[c.service] for c in plan.changes if c.action == "remove")
    tasks = (state.tasks[c.task] for c in plan.tasks if c.action == "remove")
    diverged = [s.name for s in services if s.diverged] + [t.name for t in tasks if t.diverged]
    if lost := tuple(name for name in diverged if name not in replaced):
        text = f"{', '.join(lost)} would be removed, and manual changes would be lost"
        yield Obstacle("removal", text, workloads=lost)


def _list_earlier_failures(
    state: State, source: Source, candidate: CandidateCommit, options: SyncOptions
) -> list[Obstacle]:
    commit = candidate.commit
    repeats = [
        Obstacle("repeat", part.description, workloads=(part.name,), deploy=part.deploy.id)
        for part in list_rolled_back_parts(state, source.name, candidate.plan, commit, options)
        if part.needs_retry
    ]
    if candidate.is_started:
        return repeats
    last = find_last_git_deploy(state, source.name, commit)
    recorded = [o for o in source.obstacles if o.kind == "repeat" and commit == source.head]
    # A setting ends every quarantine, because it may fix a failure. But it is no consent to what a
    # user has cancelled, unless that was only another setting for the live commit.
    causes = [last]
    if source.redeploy_index:
        causes += (state.deploys.get(item.deploy) for item in recorded)
    is_cancelled = commit != source.applied and any(map(is_cancelled_by_user, filter(None, causes)))
    if commit not in source.quarantined and not is_cancelled:
        return repeats
    if last and last.failure:
        return [describe_failed_deploy(last), *(item for item in repeats if item.deploy != last.id)]
    text = f"{commit[:7]} was rolled back: it was rolled back before"
    if (source.status, source.head) == ("failing", commit) and not source.obstacles:
        text = format_stored_reason_for_display(source.reason)  # its deploy has been pruned
    return repeats or recorded or [Obstacle("failed", text)]


def describe_failed_deploy(deploy: Deploy) -> Obstacle:
    """Return the obstacle that a commit's failed, reverted or cancelled deploy leaves behind."""
    reason = deploy.failure.reason if deploy.failure else deploy.outcome.replace("_", " ")
    rollback = deploy.reverted_by or deploy.id
    text = f"{deploy.origin.commit[:7]} was rolled back by {rollback}: {reason}"
    if deploy.failure and (user := deploy.failure.cancelled_by):
        text = f"{user} cancelled {deploy.id}, the deploy of {deploy.origin.commit[:7]}"
    text = add_dependency_advice(text, deploy)
    return Obstacle(
        "cancelled" if is_cancelled_by_user(deploy) else "failed", text, deploy=deploy.id
    )


def _iter_closed_gates(source: Source, candidate: CandidateCommit) -> Iterator[Obstacle]:
    commit = candidate.commit
    if candidate.verdict is None or candidate.verdict.commit != commit:
        return
    for gate in candidate.verdict.states:
        retry = " --retry" if commit in source.quarantined else ""
        command = f"mill git sync {source.name} --now{retry}"
        if gate.gate == "approval":
            command = f"mill git approve {source.name} --commit {commit[:7]}"
        if not gate.is_open:
            yield Obstacle(gate.gate, gate.detail, command)


def services_owned_by_source(state: State, source: str) -> list[str]:
    """Return the sorted names of the live services that the source owns, except those that are
    moving to another source.
    """
    owned = {
        name for name, service in state.services.items() if service.owner == source and service.live
    }
    return sorted(owned - list_moving_workloads(state, source))

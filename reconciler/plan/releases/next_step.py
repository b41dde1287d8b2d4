"""Say what an operator should do about a held source, or a service that differs from git.

A suggested command is accepted in the present state, and never brings back what was rolled back.
"""

from __future__ import annotations

import shlex
from collections.abc import Sequence

import msgspec
from msgspec.structs import replace

from reconciler.fsm.deploy_ids import deploy_number
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Deploy, HotfixComparison, Service, Source
from reconciler.plan.releases.commit_deploys import find_last_git_deploy
from reconciler.plan.releases.history import ManualRollback, find_release_history
from reconciler.plan.releases.hotfixes import (
    RunningHotfix,
    advise_on_hotfix,
    describe_hotfix,
    find_running_hotfix,
    group_by_hotfix,
    list_hotfixed_workloads,
)
from reconciler.plan.releases.kept_images import iter_kept_images
from reconciler.plan.releases.release_advice import describe_end_of_hold
from reconciler.plan.releases.running import find_service_difference
from reconciler.plan.releases.same_code import is_rebuild_of, undoes_only_rebuild
from reconciler.plan.releases.versions import list_versions

MAX_SUGGESTED_COMMAND_CHARS = 300
_ONLY_REBUILD_UNDONE = "no commit needs a revert, because only a rebuild was undone"
_AGE_UNITS = ((86_400, "d"), (3_600, "h"), (60, "m"), (1, "s"))


class NextStep(msgspec.Struct, frozen=True):
    """A situation, such as `source shop is held…`, the advice for it, and a command to start."""

    situation: str
    advice: str
    command: str


def describe_hold(source: Source) -> str:
    """Return a phrase such as `held after a rollback to 1a2b3c4 by ada (500s)`, or ""."""
    hold = source.hold
    if hold is None:
        return ""
    target = f" to {hold.commit[:7]}" if hold.commit else ""
    if hold.deploy:
        target = f" of deploy {hold.deploy}"
    author = f" by {hold.by}" if hold.by else ""
    reason = f" ({hold.reason})" if hold.reason else ""
    return f"held after a {hold.cause}{target}{author}{reason}"


def find_undone_hold(state: State, source: Source) -> Deploy | None:
    """Return the rollback that placed a source's hold, if its watch has undone it."""
    undone = find_release_history(state, source.name).undone_rollback
    return undone if source.hold and not source.hold.deploy and undone and undone.hold else None


def describe_undone_rollback(state: State, source: str, rollback: Deploy) -> str:
    """Return a phrase such as `the rollback to 1a2b3c4 failed and was undone: 5d6e7f8 is running
    again`.
    """
    commit = rollback.hold.commit if rollback.hold else ""
    names = ", ".join(c.service for c in rollback.changes if c.action != "unchanged")
    earlier = {
        deploy.id: deploy
        for deploy in state.deploys.values()
        if deploy_number(deploy.id) < deploy_number(rollback.id)
    }
    live = find_release_history(replace(state, deploys=earlier), source).live if commit else None
    running = live.commit[:7] if live else "the version that it replaced"
    if live and live.base:
        running = f"hotfix {live.id}"
    return (
        f"the rollback {f'to {commit[:7]}' if commit else f'of {names}'} failed and was undone: "
        f"{running} is running again"
    )


def is_head_rolled_back(state: State, source: Source) -> bool:
    """Return True if a held source's head, with its present settings, is what was rolled back."""
    history = find_release_history(state, source.name)
    releases = [
        item.release.base or item.release
        for item in history.rollbacks_since_last_release
        if not _undoes_only_hotfixes(state, item)
    ]
    releases += [item for item in history.commit_releases if item.state == "rolled_back"]
    at_head = [release for release in releases if release.commit == source.head]
    if not at_head:
        is_recorded = any(item.release.base for item in history.rollbacks_since_last_release)
        replaced = source.hold.replaced if source.hold and not is_recorded else ""
        return bool(source.head) and source.head in (replaced, *source.quarantined)
    # Of the other settings, a release records nothing; a pending change of them is a new attempt.
    last = max(deploy_number(release.id) for release in at_head)
    variables = dict(source.variables)
    return not (source.redeploy_index and source.redeploy_index > last) or any(
        release.variables == variables != (history.live.variables if history.live else None)
        for release in at_head
    )


def _undoes_only_hotfixes(state: State, rollback: ManualRollback) -> bool:
    """Return True if a rollback from a hotfix has not gone back past the hotfix's commit."""
    base = rollback.release.base
    target = rollback.target
    if base is None:
        return False
    if target is not None:
        return (target.base or target).id == base.id
    releases = find_release_history(state, base.deploy.origin.source).releases.values()
    on_base = [base, *(item for item in releases if item.base and item.base.id == base.id)]
    return all(
        any(name in r.services and r.services[name].is_same_at_any_scale(version) for r in on_base)
        for name, version in list_versions(state, rollback.deploy).items()
    )


def _is_rollback_of_rebuild(state: State, rollback: ManualRollback) -> bool:
    if rollback.target is not None:
        return is_rebuild_of(state, rollback.release, rollback.target)
    return undoes_only_rebuild(state, rollback.release, list_versions(state, rollback.deploy))


def advise_after_rollback(state: State, source: str, rollback: Deploy | None) -> str:
    """Return the advice after a user's rollback that does not hold its source."""
    for item in find_release_history(state, source).rollbacks:
        if rollback is None or item.deploy.id != rollback.id:
            continue
        if _is_rollback_of_rebuild(state, item):
            return f"{_ONLY_REBUILD_UNDONE}; push a fix"
        if _undoes_only_hotfixes(state, item):
            return "no commit needs a revert, because only a hotfix was undone; push a fix"
    return _advise_revert_or_fix(state, source, "push a fix")


def _advise_revert_or_fix(state: State, source: str, fix: str) -> str:
    """Advise both ways, and say if a revert would end a protection that the rollback has kept."""
    owned = (name for name, service in state.services.items() if service.owner == source)
    if any(item and item.restored_spec_hash for item in map(state.live_revision, owned)):
        return f"{fix}. Or revert the commit, which undoes its access rules too, such as a password"
    return f"revert the commit, or {fix}"


def would_resume_deploy_rolled_back_head(state: State, source: Source) -> bool:
    """Return True if resuming a source now would bring back what was rolled back."""
    return (
        source.hold is not None
        and not source.is_suspended
        and find_undone_hold(state, source) is None
        and is_head_rolled_back(state, source)
        and not _is_head_only_refused(state, source)
    )


def _is_head_only_refused(state: State, source: Source) -> bool:
    """Return True if the head never ran, and is quarantined because of an earlier commit."""
    is_polled = state.sources.get(source.name, source).head == source.head
    is_repeat = is_polled and any(item.kind == "repeat" for item in source.obstacles)
    return is_repeat and find_last_git_deploy(state, source.name, source.head) is None


def find_branch_head(source: Source) -> str:
    """Return the last known head of the branch. A gate may have put an earlier commit in `head`."""
    verdict = source.gate_progress.verdict
    is_current = verdict is not None and verdict.commit == source.head
    return (verdict.branch_head if verdict and is_current else "") or source.head


def describe_resume(state: State, source: Source, head: str) -> str:
    """Say what ending a source's hold does. `head` is "" if the branch cannot be read."""
    live = find_release_history(state, source.name).live
    commit = head[:7] or "the head of the branch"
    text = f"the resume releases {commit}, and no earlier commit"
    if source.gates is None or head == source.applied:
        return text
    later = "it or a later commit" if head else "it"
    running = (
        f"{live.commit[:7]} keeps running"
        if live and source.hold and source.hold.commit
        else "the rollback stays"
    )
    return f"{text}; {running} until {later} has passed the gates"


def describe_earlier_rollback(state: State, source: Source, now_ms: int) -> str:
    """Return the warning that a further rollback of a held source starts with, or ""."""
    hold = source.hold
    if hold is None:
        return ""
    if hold.deploy:
        return f"{source.name} is already {describe_hold(source)}"
    age_s = max(now_ms - hold.at_ms, 0) // 1000
    unit_s, unit = next(u for u in _AGE_UNITS if age_s >= 2 * u[0] or u[0] == 1)
    return (
        f"{source.name} was already rolled back"
        + (f" to {hold.commit[:7]}" if hold.commit else "")
        + (f" by {hold.by}" if hold.by else "")
        + f" {age_s // unit_s}{unit} ago"
        + (f" ({hold.reason})" if hold.reason else "")
        + ("; that rollback was undone" if find_undone_hold(state, source) else ", and is held")
    )


def hint_for_held_source(state: State, source: Source) -> str:
    """Return the hint of an error that a source's hold causes."""
    step = find_next_step_for_source(state, source)
    return f"{step.advice}; start with: {step.command}" if step else ""


def describe_hold_with_advice(state: State, source: Source) -> str:
    """Return the reason for the status `held` after a rollback, with the current advice."""
    step = find_next_step_for_source(state, source)
    assert step is not None, "a held source has a next step"
    return f"{_describe_hold_and_outcome(state, source)}; {step.advice}"


def _describe_hold_and_outcome(state: State, source: Source) -> str:
    if undone := find_undone_hold(state, source):
        return f"held, but {describe_undone_rollback(state, source.name, undone)}"
    return describe_hold(source)


def find_next_step_for_source(state: State, source: Source) -> NextStep | None:
    """Return what to do about a source's hold or about settings that failed, or None."""
    name = source.name
    history = find_release_history(state, source.name)
    if source.hold is None and source.status == "held" and not source.is_suspended:
        return _find_step_of_holding_hotfix(state, source)
    if source.hold is None:
        live = history.live
        if source.status != "failing" or live is None or live.commit != source.head:
            return None
        if live.variables in (None, dict(source.variables)):
            return None
        return NextStep(
            f"source {name} still runs with its earlier variables",
            "correct the source's variables, or change them back",
            _format_command_to_restore_variables(source, live.variables),
        )
    situation = f"source {name} is {_describe_hold_and_outcome(state, source)}"
    end_now = describe_end_of_hold(state, source)
    end_later = describe_end_of_hold(state, source, after_fix=True)
    # A resume releases the head of the branch, whichever commit the gates have selected.
    hold = source.hold
    source = replace(source, head=find_branch_head(source))
    is_new = source.head not in (source.applied, hold.replaced)
    if (undone := find_undone_hold(state, source)) and not is_new:
        cause = "a migration may be the cause; " if _has_migration(state, name) else ""
        return NextStep(
            situation,
            f"{cause}push a fix and {end_later}",
            f"mill deploy-show {undone.reverted_by}",
        )
    last = history.rollbacks[-1].target if history.rollbacks and not hold.deploy else None
    needs_fix = not is_new or is_head_rolled_back(state, source)
    if last and needs_fix and (hotfixes := [n for n in hold.services if n in last.hotfixed]):
        # A revert or a resume would deploy the version that needed the hotfix.
        advice = f"push a fix that includes the hotfix of {', '.join(hotfixes)}, and {end_later}"
        return NextStep(situation, advice, f"mill git show {name}")
    if _is_head_only_refused(state, source):
        advice = (
            f"{source.head[:7]} has changes that failed or were cancelled: revert those too, or "
            f"review the plan and {end_now}"
        )
        return NextStep(situation, advice, f"mill plan --source {name}")
    if source.head and not is_head_rolled_back(state, source):
        advice = _advise_on_head(source, end_now, is_new=is_new)
        return NextStep(situation, advice, f"mill plan --source {name}")
    rollbacks = [] if hold.deploy else history.rollbacks_since_last_release
    if rollbacks and all(_is_rollback_of_rebuild(state, item) for item in rollbacks):
        advice = f"review the plan, and {end_now}"
        if not all(item.release.deploy.origin.no_cache for item in rollbacks):
            advice = f"push a fix and {end_later}"
            if stage := source.gates and source.gates.after:
                # Any commit that leaves the workload's files alone promotes that rebuild again.
                advice = f"replace it with mill git sync {stage} --no-cache, and {end_later}"
        return NextStep(
            situation, f"{_ONLY_REBUILD_UNDONE}; {advice}", f"mill plan --source {name}"
        )
    if history.live and history.live.commit == source.head and (hold.commit or hold.deploy):
        return NextStep(
            situation,
            f"change the source's settings back, or correct them and {end_later}",
            _format_command_to_restore_variables(source, history.live.variables),
        )
    return NextStep(
        situation,
        _advise_revert_or_fix(state, name, f"push a fix and {end_later}"),
        f"mill git show {name}",
    )


def _advise_on_head(source: Source, end_hold: str, *, is_new: bool) -> str:
    """Say what to do about a held source whose head is not what was rolled back."""
    head = source.head[:7]
    if not is_new and not source.redeploy_index:
        return f"the branch is back at {head}: review the plan, and {end_hold}"
    change = f"{head} fixes" if is_new else "the new settings fix"
    return f"review the plan, and if {change} the cause, {end_hold}"


def _has_migration(state: State, source: str) -> bool:
    return any(
        task.owner == source and state.task_specs[task.spec_hash].run
        for task in state.tasks.values()
    )


def _format_command_to_restore_variables(source: Source, good: dict[str, str] | None) -> str:
    current = dict(source.variables)
    options = []
    for name in sorted({*current, *good} if good is not None else ()):
        if good is not None and name not in good:
            options += ["--unset-var", name]
        elif good is not None and good[name] != current.get(name):
            options += ["--var", f"{name}={good[name]}"]
    command = shlex.join(["mill", "git", "set", source.name, *options])
    is_usable = options and len(command) <= MAX_SUGGESTED_COMMAND_CHARS and command.isprintable()
    return command if is_usable else f"mill git show {source.name}"


def find_next_step_for_service(state: State, service: Service) -> NextStep | None:
    """Return what to do about a service that differs from git.

    Returns None if it does not differ, or if the alarm of its source or its hotfix covers it.
    """
    name = service.name
    source = state.sources.get(service.owner)
    if source and find_running_hotfix(state, name):
        return None
    difference = find_service_difference(state, service)
    if difference is None or (source and source.hold and difference.kind == "rollback"):
        return None
    if difference.kind == "scale" and state.live_spec(name) == state.specs.get(
        service.source_spec_hash
    ):
        return None  # before 0.23.0, scaling back to the manifest's count left it diverged
    situation = f"{name} has drifted from source {service.owner}"
    show = f"mill git show {service.owner}"
    if difference.kind == "commit":
        advice = _advise_after_roll_forward(state, source, name) if source else ""
        return NextStep(situation, advice, show) if advice else None
    if difference.kind == "rollback":
        advice = advise_after_rollback(state, service.owner, difference.deploy)
        return NextStep(situation, f"it was rolled back: {advice}", show)
    declared = state.specs.get(service.source_spec_hash)
    live = state.live_spec(name)
    if service.stop_reason and declared and live and not live.replicas:
        return NextStep(
            f"{name} is stopped: {service.stop_reason}",
            "start it again once that reason has ended, or commit replicas = 0",
            f"mill scale {name}={declared.replicas}",
        )
    if source and not _can_discard(state, source, name):
        return NextStep(situation, "commit the change", show)
    return NextStep(situation, "commit the change or discard it", f"mill hotfix discard {name}")


def _advise_after_roll_forward(state: State, source: Source, name: str) -> str:
    """Return the recovery options for a service that has rolled forward, or "" for any other."""
    for kept in iter_kept_images(state, source.name):
        if kept.live.name == name:
            is_reverted = source.head == source.applied
            forward = f"commit {kept.live.image} again" if is_reverted else "keep that image"
            ways_out = kept.describe_ways_out(state, forward)
            return f"mill refuses its previous version, which failed when it returned; {ways_out}"
    return ""


def find_comparison_with_head(source: Source, hotfix: RunningHotfix) -> HotfixComparison | None:
    """Return how the head of the branch differs from a hotfix, if a poll has compared them."""
    key = hotfix.deploy.id, find_branch_head(source)
    return next(
        (item for item in source.hotfix_comparisons if (item.hotfix, item.commit) == key), None
    )


def find_next_step_for_hotfix(source: Source, hotfixes: Sequence[RunningHotfix]) -> NextStep:
    """Return the advice for the workloads of one hotfix."""
    names = [hotfix.workload for hotfix in hotfixes]
    situation = (
        f"{names[0]} has drifted from source {source.name}: it runs "
        f"{describe_hotfix(hotfixes[0].deploy, names)}"
    )
    comparison = find_comparison_with_head(source, hotfixes[0])
    is_held = source.head == find_branch_head(source) and not {*names}.isdisjoint(source.held_by)
    if comparison and (is_held or comparison.commit == source.applied):
        # The deploy's result overrides the poll's, because only the deploy compared the images.
        comparison = replace(comparison, has_fix=False)
    advice, command = advise_on_hotfix(hotfixes, comparison)
    if comparison and comparison.has_fix:
        command = f"mill git show {source.name}"
    return NextStep(situation, advice, command or "mill hotfix list")


def _find_step_of_holding_hotfix(state: State, source: Source) -> NextStep | None:
    for hotfixes in group_by_hotfix(list_hotfixed_workloads(state, source.name)):
        if any(hotfix.workload in source.held_by for hotfix in hotfixes):
            return find_next_step_for_hotfix(source, hotfixes)
    return None


def _can_discard(state: State, source: Source, name: str) -> bool:
    """Return True if the head of the branch, which a discard deploys, is able and safe to run."""
    rollbacks = find_release_history(state, source.name).rollbacks_since_last_release
    return not (
        source.hold
        or source.resumed
        or source.is_suspended
        or source.head in source.quarantined
        or any(item.deploy.find_service_change(name) for item in rollbacks)
    )

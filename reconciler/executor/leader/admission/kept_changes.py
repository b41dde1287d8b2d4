"""Decide which rollbacks and hotfixes a commit leaves in place, by comparing files and settings.

This precedes the choice of images, because a rebuild changes every digest.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from reconciler.errors import Unavailable
from reconciler.executor.leader.admission.unchanged_builds import ContextComparer
from reconciler.executor.requests import DeployRequest
from reconciler.fsm.image_build_inputs import hash_build_settings
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Source
from reconciler.language.spec import Workload, can_update_without_replacing_containers
from reconciler.plan.declared_secrets import with_users_secret_rollbacks
from reconciler.plan.diff import DesiredService
from reconciler.plan.releases.history import find_release_history
from reconciler.plan.releases.hotfixes import find_running_hotfix
from reconciler.plan.releases.image_choice import ImageFacts, could_choose_revert
from reconciler.plan.releases.image_rebuilds import is_rebuilt_since
from reconciler.plan.releases.running import has_only_undone_rebuild
from reconciler.plan.releases.same_code import (
    classify_manual_difference,
    find_overridden_version,
    find_running_version,
)
from reconciler.plan.releases.status import find_live_commit
from reconciler.plan.releases.version_differences import compare_versions
from reconciler.plan.releases.versions import WorkloadVersion
from reconciler.plan.same_version import has_settings_of, is_same_declared_spec, normalize_spec


class KeptChanges(NamedTuple):
    """The built workloads whose manual change decides what a commit deploys.

    - `overridden`: the committed digest of each rollback or hotfix that stays. With that digest,
      the plan leaves the workload as it runs.
    - `reverted`: the running digest of each rollback that the commit adopts.
    - `renewable`: the workloads that take a rebuilt image, since at most their scale differs. After
      the rollback of a rebuild, a resume makes their earlier image the committed one.
    """

    overridden: dict[str, str]
    reverted: dict[str, str]
    renewable: set[str]


async def find_kept_changes(
    specs: Sequence[Workload],
    facts: Mapping[str, ImageFacts],
    state: State,
    request: DeployRequest,
    comparer: ContextComparer,
) -> KeptChanges:
    """Compare a commit with its source's manual changes.

    `facts` has what is known of each workload's images without this comparison.
    """
    kept = KeptChanges({}, {}, set())
    origin = request.origin
    source = state.sources.get(origin.source)
    if origin.kind != "git" or source is None or request.discard_hotfix:
        return kept
    reverts = {}
    for spec in specs:
        name = spec.name
        committed = find_overridden_version(state, name)
        running = find_running_version(state, name)
        if spec.build is None or committed is None or running is None:
            continue
        is_rebuild = origin.no_cache or bool(facts[name].staged)
        if spec.pull == "always" and not is_rebuild:
            continue
        is_live = origin.commit == find_live_commit(state, source)
        if name not in request.replaced_changes and await _is_unchanged(
            spec, committed, comparer, is_live_commit=is_live
        ):
            difference = classify_manual_difference(state, name)
            if difference == "code":
                kept.overridden[name] = committed.digest
            elif is_rebuild or facts[name].has_changed_secret or name in source.resumed:
                kept.renewable.add(name)
        elif (
            could_choose_revert(facts[name])
            and _has_running_settings(spec, state)
            and await comparer.has_files_of(spec, running)
        ):
            reverts[name] = running.digest
    # A workload that is built for a changed secret was not compared with its running version.
    compared = [
        spec
        for spec in specs
        if spec.name in kept.overridden or not facts[spec.name].has_changed_secret
    ]
    is_hold_reverted = _is_hold_reverted(source, compared, reverts, state)
    for name, digest in reverts.items():
        if source.hold and name in source.hold.services:
            is_adopted = is_hold_reverted
        else:
            is_adopted = name not in request.replaced_changes and _is_rollback_past_rebuild(
                state, name, digest, facts[name].staged
            )
        if is_adopted and digest in state.images:
            kept.reverted[name] = digest
    return kept


async def _is_unchanged(
    spec: Workload, committed: WorkloadVersion, comparer: ContextComparer, *, is_live_commit: bool
) -> bool:
    """Return True if a commit has the files and settings of a workload's last committed version.

    Raises Unavailable if its files cannot be listed now. A build would undo the manual change.
    """
    build = committed.spec.build if committed.spec else None
    if not (committed.digest and build and spec.build and has_settings_of(spec, committed.spec)):
        return False
    # The live commit has already kept this manual change, so no build record is needed.
    if is_live_commit and hash_build_settings(build) == hash_build_settings(spec.build):
        return True
    if await comparer.has_files_of(spec, committed):
        return True
    if outage := comparer.outages.get(spec.build.content):
        raise Unavailable(
            "cannot tell whether the commit undoes a hotfix, rollback or scaling "
            f"of {spec.name}: {outage}",
            hint="check that the repository can be read",
        )
    return False


def _has_running_settings(spec: Workload, state: State) -> bool:
    """Return True if a spec is the running one, with or without a rollback's kept access rules."""
    running = find_running_version(state, spec.name)
    others = filter(None, (running.spec if running else None, state.live_spec(spec.name)))
    return any(is_same_declared_spec(normalize_spec(spec), normalize_spec(item)) for item in others)


def _is_rollback_past_rebuild(state: State, name: str, running: str, staged: str) -> bool:
    """Return True if a rollback's image predates a rebuild of the workload or of its stage."""
    committed = find_overridden_version(state, name)
    if committed is None or find_running_hotfix(state, name):
        return False
    if classify_manual_difference(state, name) != "code":
        return False
    return any(is_rebuilt_since(state, digest, running) for digest in (committed.digest, staged))


def _is_hold_reverted(
    source: Source, specs: Sequence[Workload], reverts: Mapping[str, str], state: State
) -> bool:
    """Return True if a commit reverts all files and settings that a hold's rollback has undone.

    If the rollback has only undone a rebuild, there is nothing to revert.
    """
    undone = {
        name
        for name in (source.hold.services if source.hold else ())
        if not (running := find_running_version(state, name))
        or (classify_manual_difference(state, name) != "none" and not running.runs_only_in_deploys)
    }
    return bool(undone) and all(
        spec.name in reverts if spec.build else _has_running_settings(spec, state)
        for spec in specs
        if spec.name in undone
    )


def with_rolled_back_secrets(
    desired: DesiredService, state: State, request: DeployRequest
) -> DesiredService:
    """Keep a rebuild, which counts as a retry, from undoing a user's rollback of a secret."""
    name = desired.spec.name
    if request.discard_hotfix or name in request.replaced_changes:
        return desired
    is_rebuild = request.origin.no_cache or _gets_other_build_of_same_files(desired, state)
    if not is_rebuild or _keeps_containers(desired, state):
        return desired
    return with_users_secret_rollbacks(desired, state)


def _gets_other_build_of_same_files(desired: DesiredService, state: State) -> bool:
    """Return True if a service changes its image but not its files, as by a stage's rebuild."""
    running = find_running_version(state, desired.spec.name)
    if running is None or not desired.digest:
        return False
    version = WorkloadVersion("", desired.digest, desired.spec)
    differences = compare_versions(state, version, running)
    return "files" not in differences and bool(differences & {"rebuild", "image"})


def _keeps_containers(desired: DesiredService, state: State) -> bool:
    """Return True if the plan leaves a service as it runs, provided that no secrets are chosen."""
    spec = desired.spec
    committed = find_overridden_version(state, spec.name)
    if committed and (spec.build is None or desired.digest == committed.digest):
        return has_settings_of(spec, committed.spec)
    live = state.live_revision(spec.name)
    return (
        live is not None
        and desired.secrets is None
        and desired.digest == live.digest
        and can_update_without_replacing_containers(spec, state.spec_of_revision(live))
    )


def spare_changes_under_rebuilds(request: DeployRequest, state: State) -> DeployRequest:
    """Let a service keep its scaling and its secrets if its hold has only undone a rebuild.

    The end of a hold otherwise gives each held service the commit's version.
    """
    ended = [
        name
        for name in request.rollbacks
        if not (_has_only_undone_rebuilds(state, name) and _has_scaling_or_old_secret(state, name))
    ]
    return replace(request, rollbacks=tuple(ended))


def _has_only_undone_rebuilds(state: State, name: str) -> bool:
    """Return True if a service's rollbacks since the last commit have only replaced its image."""
    service = state.services.get(name)
    if service is None:
        return False
    rollbacks = find_release_history(state, service.owner).rollbacks_since_last_release
    changes = [change for item in rollbacks if (change := item.deploy.find_service_change(name))]
    return bool(changes) and all(has_only_undone_rebuild(state, service, item) for item in changes)


def _has_scaling_or_old_secret(state: State, name: str) -> bool:
    spec = state.live_spec(name)
    assert spec is not None, "a rollback has made it live"
    has_old_secret = (
        with_users_secret_rollbacks(DesiredService(spec, ""), state).secrets is not None
    )
    return has_old_secret or classify_manual_difference(state, name) == "scale"

"""Build the commands with which a failed watch switches back to the old version. Pure."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from reconciler.fsm.apply_deploys import affected_workloads, list_earlier_undone_deploys
from reconciler.fsm.commands import EndDeployWatch, RevertDeploy, StoreSpec
from reconciler.fsm.deploy_ids import deploy_number
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Deploy, DeployFailure, ServiceChange
from reconciler.language.spec import spec_hash
from reconciler.plan.access.kept_rules import keep_access_in_revert
from reconciler.plan.diff import MANUAL_OWNER
from reconciler.plan.releases.retention import with_retained_revisions
from reconciler.plan.releases.rollback_targets import find_origin_of_automatic_rollback
from reconciler.plan.releases.watch_scope import is_hotfix_change
from reconciler.plan.rollback import list_hotfixes_undone_by_revert, list_warnings_of_revert
from reconciler.plan.spec_commands import build_store_spec_commands
from reconciler.plan.watch.handover import make_early_watch_end, make_handover
from reconciler.plan.watch.planner import advise_skipping_watch
from reconciler.plan.watch.reopening import name_heir_of_restored_deploys


def make_revert_commands(
    state: State, failed: Deploy, changes: Sequence[ServiceChange], failure: DeployFailure
) -> list[EndDeployWatch | StoreSpec | RevertDeploy]:
    """Return the commands that roll a watched deploy back; the revert is the last.

    A later deploy that names the same workloads loses its watch first, because reverting that
    deploy would restore the failed version.
    """
    undone = [*list_earlier_undone_deploys(state, failed), failed]
    first_commit = next((deploy for deploy in undone if deploy.origin.kind == "git"), failed)
    live = state.live_revision(failure.service)
    if failed.resumed_watch and live and state.deploys.get(live.deploy, failed).is_revert:
        reason = "it had not passed its watch, and failed when a rollback restored it"
        failure = replace(failure, reason=f"{reason}: {failure.reason}")
    if failed.has_default_watch:
        advice = advise_skipping_watch(failure.service)
        failure = replace(failure, reason=f"{failure.reason}; {advice}")
    if hotfixes := list_hotfixes_undone_by_revert(state, undone[0], changes):
        # Every message about the revert quotes this reason, and some shorten it at the end.
        gone = " and ".join(f"the hotfix {key} is gone" for key in hotfixes)
        failure = replace(failure, reason=f"{gone}, because {failure.reason}")
    state, changes, store_commands = _store_scaled_specs(state, changes)
    diverged = {service.name for service in failed.before if service.diverged}
    kept = keep_access_in_revert(state, failed, changes)
    warnings = list_warnings_of_revert(state, failed, changes, failure.service, kept.secrets)
    warnings += kept.warnings
    endings = []
    for other in state.deploys_in_post_deploy_watch():
        is_later = deploy_number(other.id) > deploy_number(failed.id)
        if is_later and affected_workloads(other) & affected_workloads(failed):
            reason = f"{failed.id} is being rolled back"
            if other.origin.kind == "git":
                endings.append(make_handover(state, other, reason, failed.id))
            else:
                endings.append(make_early_watch_end(state, other, reason))
            is_hotfix = any(is_hotfix_change(other, change) for change in other.changes)
            if is_hotfix and not other.has_default_watch:
                warnings += (
                    f"this rollback ends the watch of hotfix {other.id}, so a failure of that "
                    "hotfix is no longer rolled back automatically",
                )
    return [
        *endings,
        *name_heir_of_restored_deploys(state, failed, changes),
        *store_commands,
        *kept.store_commands,
        RevertDeploy(
            failed.id,
            with_retained_revisions(kept.changes, state, is_revert=True),
            failure,
            find_origin_of_automatic_rollback(state, first_commit),
            warnings,
            kept.secrets,
            tuple(c.service for c in changes if c.diverged and c.service not in diverged),
        ),
    ]


def _store_scaled_specs(
    state: State, planned: Sequence[ServiceChange]
) -> tuple[State, tuple[ServiceChange, ...], list[StoreSpec]]:
    """Give a new spec to each change of a revert that keeps a later scaling.

    Returns the state with those specs, all changes, and the commands that store the specs.
    """
    specs = {}
    changes = []
    for change in planned:
        spec = state.specs.get(change.spec_hash)
        if spec is None or spec.per_node or spec.replicas == len(change.slots):
            changes.append(change)
            continue
        scaled = replace(spec, replicas=len(change.slots))
        specs[key := spec_hash(scaled)] = scaled
        changes.append(replace(change, spec_hash=key, diverged=change.owner != MANUAL_OWNER))
    commands = [part for item in specs.items() for part in build_store_spec_commands(*item)]
    if specs:
        state = replace(state, specs={**state.specs, **specs})
    return state, tuple(changes), commands

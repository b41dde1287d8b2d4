"""Describe the volumes and settings that a rollback changes besides the image. Pure."""

from __future__ import annotations

from collections.abc import Iterator

from reconciler.fsm.state import State
from reconciler.fsm.state_records import Deploy, persistent_volumes
from reconciler.language.spec import ServiceSpec, TaskSpec
from reconciler.plan.diff import changed_fields
from reconciler.plan.merged_warnings import merge_warnings
from reconciler.plan.releases.versions import get_deployed_version, list_changes

MAX_LISTED_SETTINGS = 50
"""The limit for one workload, because a warning must fit into a log entry."""


def describe_changed_mounts(live: ServiceSpec | None, target: ServiceSpec | None) -> Iterator[str]:
    """Yield a warning if a rollback gives a service other persistent volumes."""
    if live is None or target is None:
        return
    before = {volume.name for volume in persistent_volumes(live)}
    after = {volume.name for volume in persistent_volumes(target)}
    added = " and ".join(f"volume {name}" for name in sorted(after - before))
    dropped = " and ".join(f"volume {name}" for name in sorted(before - after))
    if dropped:
        change = f"mounts {added} instead of" if added else "no longer mounts"
        yield (
            f"{live.name} {change} {dropped} after this rollback; the newer writes stay in "
            f"{dropped}, which is not rolled back"
        )
    elif added:
        yield f"{live.name} mounts {added} again, which lacks the writes since it was unmounted"


def describe_changed_settings(state: State, rollback: Deploy) -> tuple[str, ...]:
    """Return a warning for each workload whose settings a rollback is about to change."""
    warnings = []
    for name, change in list_changes(rollback).items():
        target = get_deployed_version(state, change)
        running = state.live_revision(name) or state.tasks.get(name)
        old = get_deployed_version(state, running).spec if running else None
        changes = []
        if isinstance(old, ServiceSpec) and isinstance(target.spec, ServiceSpec):
            changes = changed_fields(old, target.spec)
        if isinstance(old, TaskSpec) and isinstance(target.spec, TaskSpec):
            changes = changed_fields(old, target.spec)
        # Many variables must not hide the change of a route.
        changes.sort(key=lambda change: change.field.startswith("env."))
        texts = [f"{c.field}: {c.old or '(none)'} → {c.new or '(none)'}" for c in changes]
        if len(texts) > MAX_LISTED_SETTINGS:
            texts[MAX_LISTED_SETTINGS:] = [f"and {len(texts) - MAX_LISTED_SETTINGS} more"]
        if texts:
            warnings.append(f"this rollback changes the settings of {name}: {'; '.join(texts)}")
    return merge_warnings(warnings, {*state.services, *state.tasks})

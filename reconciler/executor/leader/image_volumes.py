"""Find the data directories of an image that each new container would lose.

Admission checks the images that it can read from their registry. A deploy checks the others, such
as those that it builds, once its nodes have pulled them.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping

from reconciler.executor.containerd.file_kinds import is_disposable_directory
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Deploy, DeployFailure
from reconciler.language.spec import ServiceSpec
from reconciler.plan.data.image_directories import (
    describe_unpersisted_data,
    list_uncovered_directories,
)
from reconciler.plan.data.unsafe_changes import UnsafeChange, describe_changes
from reconciler.plan.releases.obstacles import format_allow_unsafe


def find_uncovered_volumes(
    spec: ServiceSpec, declared: Iterable[str], tolerated: Collection[str], state: State
) -> Iterator[UnsafeChange]:
    """Yield a change for each `declared` directory that may hold data, except the `tolerated`."""
    directories = [path for path in list_data_directories(spec, declared) if path not in tolerated]
    for danger, fix in describe_unpersisted_data(spec, directories, state):
        yield UnsafeChange(spec, danger, fix)


def list_data_directories(spec: ServiceSpec, declared: Iterable[str]) -> list[str]:
    """Return the uncovered directories, without those that rescues ignore, such as `/tmp`."""
    directories = list_uncovered_directories(spec, declared)
    return [path for path in directories if not is_disposable_directory(path)]


def review_pulled_images(
    state: State, deploy: Deploy, declared_by_digest: Mapping[str, tuple[str, ...]]
) -> DeployFailure | None:
    """Return the failure that refuses a deploy because of its images' directories, or None."""
    changes = [
        unsafe
        for change in deploy.changes
        if change.tolerated_image_volumes is not None and change.action != "unchanged"
        for unsafe in find_uncovered_volumes(
            state.specs[change.spec_hash],
            declared_by_digest.get(change.digest, ()),
            change.tolerated_image_volumes,
            state,
        )
    ]
    if not changes:
        return None
    names = tuple(sorted({change.workload.name for change in changes}))
    reason = describe_changes(changes)
    is_commit = deploy.origin.kind == "git"
    if not is_commit:  # it fails, because a client prints no reason for a cancelled deploy
        options = format_allow_unsafe(names)
        reason += f". Or, to deploy it as it is, and accept that loss, add {options}"
    # An external cause keeps the commit out of quarantine, so that its source only holds it.
    return DeployFailure(reason=reason, cancelled=is_commit, has_external_cause=True, unsafe=names)

"""Find the image that a workload keeps or returns to, whatever its tag names by now. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from reconciler.fsm.deploy_ids import deploy_order
from reconciler.fsm.image_build_inputs import workload_image_and_digest
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Revision
from reconciler.language.spec import (
    HealthCheckSpec,
    ServiceSpec,
    Workload,
    can_update_without_replacing_containers,
)
from reconciler.plan.releases.history import (
    has_taken_effect,
    is_commit_deploy,
    list_deploys_of_source,
)
from reconciler.plan.releases.versions import WorkloadVersion, get_version, list_changes
from reconciler.plan.same_version import is_same_declared_spec


def known_image_digest(spec: Workload, state: State, *, is_commit: bool = False) -> str:
    """Return the digest of a spec's image if it is known without a registry lookup, or "".

    It is part of the image reference, or that of the live revision if the containers stay the same,
    or that of an earlier revision with an equal spec: only that is a revert. The live revision
    takes precedence, unless a commit returns from a manual change.
    """
    explicit = spec.image.partition("@")[2]
    if explicit or spec.pull == "always":
        return explicit
    service = state.services.get(spec.name)
    task = state.tasks.get(spec.name)
    if task is not None and _has_same_container_settings(
        spec, state.task_specs.get(task.spec_hash)
    ):
        return task.digest
    if service is None:
        return ""
    committed = service.source_spec_hash if is_commit and service.diverged else ""

    def rank(revision: Revision) -> tuple[bool, bool, bool, int]:
        is_equal = is_same_declared_spec(spec, state.specs[revision.spec_hash])
        is_live = revision.number == service.live
        return is_equal and revision.spec_hash == committed, is_live, is_equal, revision.number

    matching = [
        revision
        for revision in service.revisions
        if is_same_declared_spec(spec, state.specs.get(revision.spec_hash))
        or (
            revision.number == service.live
            and _has_same_container_settings(spec, state.live_spec(spec.name))
        )
    ]
    return max(matching, key=rank).digest if matching else ""


def find_reverted_task_digest(spec: Workload, specs: Sequence[Workload], state: State) -> str:
    """Return the digest that a task last had with exactly this spec, or "".

    If services among `specs` share the task's tag, one of them must have that digest too: an old
    migration may fail on a newer schema.
    """
    if spec.name not in state.tasks or spec.pull == "always":
        return ""
    shared = {
        known_image_digest(other, state)
        for other in specs
        if isinstance(other, ServiceSpec) and other.image == spec.image
    }
    digests = (
        change.digest
        for deploy in sorted(state.deploys.values(), key=deploy_order, reverse=True)
        for change in deploy.tasks
        if change.task == spec.name
        and deploy.outcome == "deployed"
        and (not shared or change.digest in shared)
        and is_same_declared_spec(spec, state.task_specs.get(change.spec_hash))
    )
    return next(digests, "")


def iter_attempted_versions(
    state: State, source: str, name: str, own: Sequence[WorkloadVersion]
) -> Iterator[WorkloadVersion]:
    """Yield the versions of a workload that commits have tried to deploy, newest first, back to the
    last successful deploy of a version in `own`.

    A version that has failed is recognized by its digest, which another build might change.
    """
    for deploy in reversed(list_deploys_of_source(state, source)):
        change = list_changes(deploy).get(name)
        if change is None or not is_commit_deploy(deploy, source):
            continue
        is_current = change.action == "remove" or change.digest in (item.digest for item in own)
        if is_current and has_taken_effect(deploy):
            return
        yield get_version(state, change)


def was_task_digest_reverted(state: State, task: str, digest: str) -> bool:
    """Return True if a watch has rolled back a deploy that gave a task this digest."""
    return any(
        (change.task, change.digest) == (task, digest)
        for deploy in state.deploys.values()
        if deploy.is_reverted
        for change in deploy.tasks
    )


def describe_digest_change(state: State, spec: Workload, digest: str, *, has_moved: bool) -> str:
    """Return the warning for a workload that gets another digest under the same tag, or ""."""
    image, old = workload_image_and_digest(state, spec.name)
    if spec.build is not None or image != spec.image or digest in ("", old):
        return ""
    cause = f"the tag {image} has moved" if has_moved else f"an earlier image of {image} returns"
    return f"{cause}, so the image of {spec.name} changes from {old[:19]} to {digest[:19]}"


def _has_same_container_settings(spec: Workload, other: Workload | None) -> bool:
    if other is None or type(other) is not type(spec) or other.image != spec.image:
        return False
    return can_update_without_replacing_containers(_to_service(spec), _to_service(other))


def _to_service(spec: Workload) -> ServiceSpec:
    """Return a service with the same containers. A task's own attributes only say when it runs."""
    if not isinstance(spec, ServiceSpec):
        shared = {name: getattr(spec, name) for name in Workload.__struct_fields__}
        spec = ServiceSpec(health=HealthCheckSpec(kind="running"), **shared)
    return replace(spec, seccomp=spec.seccomp or "default")

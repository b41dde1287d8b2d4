"""Apply the commands for pushed and built images."""

from __future__ import annotations

from msgspec.structs import replace

from reconciler.fsm import commands as c
from reconciler.fsm.apply_helpers import (
    CommandRejectedError,
    copy_mapping_with_key,
    copy_mapping_without_keys,
    emit_event,
)
from reconciler.fsm.events import BuildFinishedEvent, BuildStartedEvent, ClusterEventData
from reconciler.fsm.images import (
    MAX_BUILD_RECORDS,
    MAX_IMAGES,
    BuildRecord,
    ImageName,
    PushedImage,
    digests_in_use,
    find_image,
    image_digests_referenced_by_state,
)
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Deploy

# Images pushed to the cluster.


def push_image(state: State, command: c.PushImage) -> State:
    """Record an image that its nodes have stored completely, and move the tag to it from any other
    image.
    """
    existing = state.images.get(command.digest)
    if existing is None and len(state.images) >= MAX_IMAGES:
        raise CommandRejectedError(
            f"cannot store the image: the cluster has reached the limit of {MAX_IMAGES:,} images",
            "remove unused images with: mill images prune",
        )
    name = ImageName(command.repository, command.tag, state.time_ms)
    images = state.images | {
        digest: _without_tag(image, name)
        for digest, image in state.images.items()
        for other in image.names
        if other.tag == name.tag != ""
    }
    names = images[command.digest].names if existing else ()
    if name.tag:
        names = tuple(
            other
            for other in names
            if other.repository != name.repository or other.tag not in ("", name.tag)
        )
    if name.tag or all(other.repository != name.repository for other in names):
        names = (*names, name)
    images[command.digest] = PushedImage(
        digest=command.digest,
        size_bytes=command.size_bytes,
        names=names,
        nodes=command.nodes,
        at_ms=state.time_ms,
        by=command.by,
        subject=command.subject,
        builds=command.builds,
        build_records=existing.build_records if existing else (),
        rebuilds=existing.rebuilds if existing else (),
    )
    state = replace(state, images=images)
    if not command.tag:
        return state
    return emit_event(
        state,
        "",
        ClusterEventData(
            kind="image_pushed",
            subject=f"{command.repository}:{command.tag}",
            message=f"{command.digest} by {command.by}",
        ),
    )


def set_image_nodes(state: State, command: c.SetImageNodes) -> State:
    """Set the nodes that store an image. Rejected if a push has changed them in the meantime."""
    image = state.images.get(command.digest)
    if image is None or image.nodes != command.was:
        raise CommandRejectedError(
            f"cannot update the list of nodes that store an image: image {command.digest} is no "
            "longer stored on exactly these nodes: "
            f"{', '.join(command.was)}"
        )
    return replace(
        state,
        images=copy_mapping_with_key(
            state.images, command.digest, replace(image, nodes=command.nodes)
        ),
    )


def remove_unused_images(state: State, command: c.RemoveUnusedImages) -> State:
    """Remove those of the given images that are unused and have not been pushed again."""
    referenced = (
        digests_in_use(state) if command.ignore_ended else image_digests_referenced_by_state(state)
    )
    removed = [
        digest
        for digest in command.digests
        if (image := state.images.get(digest)) is not None
        and digest not in referenced
        and image.at_ms <= command.before_ms
    ]
    if not removed:
        raise CommandRejectedError(
            "cannot remove images from the cluster's registry: all of these images are still needed"
        )
    return replace(state, images=copy_mapping_without_keys(state.images, *removed))


def unname_image(state: State, command: c.UnnameImage) -> State:
    """Delete a tag, or remove an image from a repository. Idempotent."""
    image = find_image(state.images, command.repository, command.reference)
    if image is None:
        return state
    if image.digest != command.reference:
        name = ImageName(command.repository, command.reference, image.at_ms)
        images = copy_mapping_with_key(state.images, image.digest, _without_tag(image, name))
    elif remaining := tuple(
        other for other in image.names if other.repository != command.repository
    ):
        images = copy_mapping_with_key(state.images, image.digest, replace(image, names=remaining))
    elif image.digest in image_digests_referenced_by_state(state):
        raise CommandRejectedError(
            f"cannot delete the image: {command.repository}@{image.digest} is in use",
            "delete its tags instead; an image that is running or is needed for a "
            "rollback cannot be deleted",
        )
    else:
        images = copy_mapping_without_keys(state.images, image.digest)
    return emit_event(
        replace(state, images=images),
        "",
        ClusterEventData(
            kind="image_unnamed",
            subject=f"{command.repository}:{command.reference}",
            message=f"{image.digest} by {command.by}",
        ),
    )


def _without_tag(image: PushedImage, name: ImageName) -> PushedImage:
    """Return the image without a tag. It stays available in the repository by digest."""
    if all((other.repository, other.tag) != (name.repository, name.tag) for other in image.names):
        return image
    remaining = tuple(
        other
        for other in image.names
        if other.repository != name.repository or other.tag not in ("", name.tag)
    )
    has_other_tag = any(other.repository == name.repository for other in remaining)
    return replace(image, names=remaining if has_other_tag else (*remaining, replace(name, tag="")))


# Images that a deploy builds before it starts any container.


def images_still_to_build(state: State, deploy: Deploy) -> dict[str, str]:
    """Map each image that a deploy still has to build to the first service or task that uses it."""
    builds: dict[str, str] = {}
    for change in deploy.changes:
        spec = state.specs.get(change.spec_hash)
        if spec is not None and spec.build is not None and not change.digest:
            builds.setdefault(spec.image, change.service)
    for task_change in deploy.tasks:
        task = state.task_specs.get(task_change.spec_hash)
        if task is not None and task.build is not None and not task_change.digest:
            builds.setdefault(task.image, task_change.task)
    return builds


def record_build_inputs(state: State, command: c.RecordBuildInputs) -> State:
    """Store the inputs of an image build with the image's tag.

    They belong to the tag because builds from different inputs may yield the same digest.
    """
    image = state.images.get(command.digest)
    if image is None:
        return state
    names = tuple(
        replace(name, inputs=command.inputs)
        if (name.repository, name.tag) == (command.repository, command.tag)
        else name
        for name in image.names
    )
    records = image.build_records
    if command.reads is not None:
        built = ImageName(command.repository, command.tag, image.at_ms, command.inputs)
        records = (BuildRecord(built, command.reads), *records)[:MAX_BUILD_RECORDS]
    image = replace(image, names=names, build_records=records)
    return replace(state, images=copy_mapping_with_key(state.images, image.digest, image))


def store_rebuilds(state: State, command: c.CommitDeploy) -> State:
    """Store the time of a workload's last rebuild with each image that goes live."""
    for digest, rebuild in command.rebuilds:
        if image := state.images.get(digest):
            others = (item for item in image.rebuilds if item.workload != rebuild.workload)
            image = replace(image, rebuilds=(*others, rebuild))
            state = replace(state, images=copy_mapping_with_key(state.images, digest, image))
    return state


def begin_build(state: State, command: c.BeginBuild) -> State:
    """Emit a build's start event. Nothing else is stored: a new leader restarts the build or finds
    its image.
    """
    _check_build_is_pending(state, command)
    return emit_event(state, command.deploy, BuildStartedEvent(command.service, command.node))


def finish_build(state: State, command: c.FinishBuild) -> State:
    """Record a finished image build by setting its digest on every service and task of the deploy
    that uses the image.
    """
    _check_build_is_pending(state, command)
    deploy = state.deploys[command.deploy]
    deploy = replace(
        deploy,
        changes=tuple(
            replace(change, digest=command.digest)
            if not change.digest
            and change.spec_hash in state.specs
            and state.specs[change.spec_hash].image == command.image
            else change
            for change in deploy.changes
        ),
        tasks=tuple(
            replace(change, digest=command.digest)
            if not change.digest
            and change.spec_hash in state.task_specs
            and state.task_specs[change.spec_hash].image == command.image
            else change
            for change in deploy.tasks
        ),
    )
    state = replace(state, deploys=copy_mapping_with_key(state.deploys, deploy.id, deploy))
    return emit_event(
        state, deploy.id, BuildFinishedEvent(command.service, command.elapsed_ms / 1000)
    )


def _check_build_is_pending(state: State, command: c.BeginBuild | c.FinishBuild) -> None:
    deploy = state.deploys.get(command.deploy)
    if deploy is None or deploy.outcome != "running":
        raise CommandRejectedError(
            f"cannot record the image build: deploy {command.deploy} is not running"
        )
    if command.image not in images_still_to_build(state, deploy):
        raise CommandRejectedError(
            f"cannot record the image build: deploy {command.deploy} is not waiting for a build of "
            f"{command.image}"
        )

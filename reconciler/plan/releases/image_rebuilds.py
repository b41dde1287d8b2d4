"""Keep a workload from returning to an image that predates its rebuild with `--no-cache`. Pure.

The time of a rebuild is stored with the image that goes live, and is passed on to the workload's
later images. It therefore outlasts the deploy's record, and a rollback to an older image ends it.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator

from reconciler.fsm.image_build_inputs import (
    find_original_build,
    secrets_changed_since_build,
    workload_image_and_digest,
)
from reconciler.fsm.images import ImageName, PushedImage, WorkloadRebuild
from reconciler.fsm.images_by_commit import list_later_stages
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Deploy
from reconciler.language.spec import Workload
from reconciler.plan.releases.versions import get_version, list_changes

UNPATCHED_IMAGE = (
    "an image that predates its rebuild with --no-cache, and may lack a patch or have an old "
    "build secret"
)


def describe_image_regression(state: State, spec: Workload, digest: str) -> str:
    """Return why a workload must not switch to a built image, or "" if it may.

    Every choice of an existing image passes this rule, except a rollback and a discard.
    """
    running = state.live_revision(spec.name) or state.tasks.get(spec.name)
    if spec.build is None or digest not in state.images or (running and running.digest == digest):
        return ""
    if predates_rebuild(state, spec.name, digest):
        return "that image predates the last rebuild with --no-cache"
    running_spec = get_version(state, running).spec if running else None
    if running and running_spec:
        own = _rank_build_secrets(state, running_spec, running.digest)
        for secret, rank in _rank_build_secrets(state, spec, digest).items():
            if rank < own.get(secret, rank):
                return f"that image has an older value of the build secret {secret}"
    return ""


def predates_rebuild(state: State, name: str, digest: str) -> bool:
    """Return True if an image was built before a workload's last rebuild."""
    image = state.images.get(digest)
    return image is not None and _find_build_ms(image) < _find_rebuild_ms(state, name)


def is_rebuilt_since(state: State, digest: str, older_digest: str) -> bool:
    """Return True if the image `digest` records a rebuild that is later than `older_digest`."""
    older = state.images.get(older_digest)
    older_ms = _find_build_ms(older) if older else 0
    image = state.images.get(digest)
    return image is not None and any(item.at_ms > older_ms for item in image.rebuilds)


def iter_rebuilds_to_store(state: State, deploy: Deploy) -> Iterator[tuple[str, WorkloadRebuild]]:
    """Yield the digest and the new record of each image that a deploy is about to make live."""
    for name, change in list_changes(deploy).items():
        image = state.images.get(change.digest)
        spec = get_version(state, change).spec
        if image is None or spec is None or spec.build is None:
            continue
        is_kept = change.diverged and change.digest == workload_image_and_digest(state, name)[1]
        if deploy.origin.no_cache and not is_kept:
            at_ms = _find_rebuild_start_ms(image) or image.at_ms
        elif predates_rebuild(state, name, change.digest):
            continue
        else:
            at_ms = max(_find_rebuild_ms(state, name), _find_staged_ms(state, image, change.owner))
        if at_ms > _get_stored_rebuild_ms(image, name):
            yield image.digest, WorkloadRebuild(name, at_ms)


def find_cache_cutoff_ms(
    state: State, spec: Workload, source: str, deployed_with: Collection[str] = ()
) -> int:
    """Return the time of the last rebuild, or change of a build secret, that a build must not undo.

    The time is part of BuildKit's cache key, so builds share steps only if it is equal. It is 0 if
    there was no such event. `deployed_with` names the workloads of the build's deploy.
    """
    assert spec.build is not None
    times = [find_shared_cutoff_ms(state, spec.name, source, deployed_with)]
    for name in state.secrets.keys() & spec.build.secrets:
        if (current := state.secrets[name].versions[-1]).version > 1:
            times.append(current.at_ms)
    return max(times)


def find_shared_cutoff_ms(
    state: State, name: str, source: str, deployed_with: Collection[str]
) -> int:
    """Return the part of a workload's cutoff that the related workloads share.

    Each built image records it, so that it lasts after the rebuilt images have been rolled back.
    """
    times = [0]
    for other in _list_related_workloads(state, name, source, deployed_with):
        times.append(_find_rebuild_ms(state, other))
        for image in _iter_accepted_images(state, other):
            times.append(_get_stored_rebuild_ms(image, other))
            times += _list_cache_cutoffs(image)
    return max(times)


def _list_related_workloads(
    state: State, name: str, source: str, deployed_with: Collection[str]
) -> set[str]:
    """Return the workloads of all stages of a build's source, and those of its own preview.

    A hotfix belongs to its workload's source. Any other manual build is related to the workloads of
    its deploy. If its workload is new, it may be a renamed one, so all manual workloads count.
    """
    owners = {
        other: workload.owner
        for other, workload in (state.services | state.tasks).items()
        if workload_image_and_digest(state, other)[1]
    }
    if not source and owners.get(name) in state.sources:
        source = owners[name]
    if source:
        preview = state.preview_sources.get(source)
        related = {source, *_list_all_stages(state, preview.parent_source if preview else source)}
    elif name in owners:
        return {name, *owners.keys() & deployed_with}
    else:
        related = set(owners.values()) - state.sources.keys()
    return {name, *(other for other, owner in owners.items() if owner in related)}


def _list_all_stages(state: State, source: str) -> list[str]:
    """Return a source, and all sources that `--after` gates link to it in either direction."""
    stages = [source]
    for name in stages:
        linked = {stage.name for stage in list_later_stages(state, name)}
        record = state.sources.get(name)
        if record and record.gates and record.gates.after:
            linked.add(record.gates.after)
        stages += linked.difference(stages)
    return stages


def _iter_accepted_images(state: State, name: str) -> Iterator[PushedImage]:
    """Yield a workload's running image, and its earlier ones that are known not to have failed."""
    digests = {workload_image_and_digest(state, name)[1]}
    for revision in state.services[name].revisions if name in state.services else ():
        deploy = state.deploys.get(revision.deploy)
        if deploy is not None and not deploy.is_reverted:
            digests.add(revision.digest)
    return (state.images[digest] for digest in digests if digest in state.images)


def _find_rebuild_ms(state: State, name: str) -> int:
    """Return the time of a workload's last rebuild that was not rolled back, or 0."""
    digest = workload_image_and_digest(state, name)[1]
    if not digest:  # a revert may bring a removed workload back
        rebuilt = (image for image in state.images.values() if image.rebuilds)
        return max((_get_stored_rebuild_ms(image, name) for image in rebuilt), default=0)
    return _get_stored_rebuild_ms(state.images[digest], name) if digest in state.images else 0


def _find_staged_ms(state: State, image: PushedImage, owner: str) -> int:
    """Return the time of the earlier stage's rebuild, which is promoted with its image, or 0."""
    source = state.sources.get(owner)
    stage = source.gates.after if source and source.gates else ""
    times = [0]
    for item in image.rebuilds:
        workload = state.services.get(item.workload) or state.tasks.get(item.workload)
        if workload is not None and workload.owner == stage:
            times.append(item.at_ms)
    return max(times)


def _get_stored_rebuild_ms(image: PushedImage, name: str) -> int:
    return next((item.at_ms for item in image.rebuilds if item.workload == name), 0)


def _list_builds(image: PushedImage) -> list[ImageName]:
    return [*image.names, *(record.name for record in image.build_records)]


def _find_rebuild_start_ms(image: PushedImage) -> int:
    inputs = filter(None, (build.inputs for build in _list_builds(image)))
    return max((item.rebuild_started_ms for item in inputs), default=0)


def _list_cache_cutoffs(image: PushedImage) -> list[int]:
    inputs = filter(None, (build.inputs for build in _list_builds(image)))
    return [item.cache_cutoff_ms for item in inputs if item.cache_cutoff_ms is not None]


def _find_build_ms(image: PushedImage) -> int:
    """Return a time after which all steps of an image ran.

    A cached step may be as old as its build's cutoff. If none is recorded, the first build counts.
    """
    first_ms = min([image.at_ms, *(build.at_ms for build in _list_builds(image))])
    steps_ms = max(_list_cache_cutoffs(image), default=first_ms)
    return max([steps_ms, *(item.at_ms for item in image.rebuilds)])


def _rank_build_secrets(state: State, spec: Workload, digest: str) -> dict[str, tuple[bool, int]]:
    """Map each build secret of an image to a key that sorts older values first.

    The version is not enough, because it starts again if a secret is deleted.
    """
    image = state.images.get(digest)
    if image is None or spec.build is None:
        return {}
    build = find_original_build(state, spec.image, digest) or ImageName("", "", image.at_ms)
    versions = {pin.name: pin.version for pin in build.inputs.secrets} if build.inputs else {}
    ranks = dict.fromkeys(spec.build.secrets, (True, 0))
    for name in secrets_changed_since_build(state, spec.build, build):
        ranks[name] = (False, versions.get(name, 0))
    return ranks

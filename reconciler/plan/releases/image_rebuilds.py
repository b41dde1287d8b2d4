"""Keep a workload from returning to an image that predates its rebuild with `--no-cache`. Pure.

The time of a rebuild is stored with the image that goes live, and is passed on to the workload's
later images. It therefore outlasts the deploy's record, and a rollback to an older image ends it.
"""

from __future__ import annotations

from collections.abc import Iterator

from reconciler.fsm.image_build_inputs import (
    find_original_build,
    hash_build_settings,
    secrets_changed_since_build,
    workload_image_and_digest,
)
from reconciler.fsm.images import ImageName, PushedImage, WorkloadRebuild
from reconciler.fsm.images_by_commit import list_later_stages
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Deploy
from reconciler.language.spec import Workload
from reconciler.plan.releases.versions import get_version, list_changes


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


def find_cache_cutoff_ms(state: State, spec: Workload, source: str) -> int:
    """Return the time before which a cached step would undo a rebuild or a secret's change, or 0.

    A stage's or a preview's image may reach production, so the rebuilds there count too.
    """
    assert spec.build is not None
    times = [_find_rebuild_ms(state, spec.name)]
    for name in state.secrets.keys() & spec.build.secrets:
        if (current := state.secrets[name].versions[-1]).version > 1:
            times.append(current.at_ms)
    owners = {source}
    if preview := state.preview_sources.get(source):
        owners = {preview.parent_source}
    owners |= {stage.name for owner in owners for stage in list_later_stages(state, owner)}
    owners.discard(source)
    for name, workload in (state.services | state.tasks).items() if owners else ():
        if workload.owner not in owners:
            continue
        running = state.live_revision(name) or state.tasks.get(name)
        other = get_version(state, running).spec if running else None
        build = other.build if other else None
        if build and hash_build_settings(build) == hash_build_settings(spec.build):
            times.append(_find_rebuild_ms(state, name))
    return max(times)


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


def _find_build_ms(image: PushedImage) -> int:
    """Return when an image was built. Building it again from the cache does not count."""
    first_ms = min([image.at_ms, *(build.at_ms for build in _list_builds(image))])
    return max([first_ms, *(item.at_ms for item in image.rebuilds)])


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

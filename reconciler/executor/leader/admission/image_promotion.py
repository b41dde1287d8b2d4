"""Give a commit that is deployed `--after` another source the very images that the other ran.

A built image's name is a hash of its build inputs, so equal names mean equal inputs. The recorded
digest takes precedence over a newer build, a moved tag and `pull = "always"`.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from reconciler.executor.storage.image_and_repository_replication import live_replica_nodes
from reconciler.fsm.images import WorkloadImage, strip_cluster_registry_prefix
from reconciler.fsm.images_by_commit import name_in_manifest
from reconciler.fsm.state import State
from reconciler.fsm.state_records import DeployTrigger
from reconciler.language.spec import ImageBuildSpec, Workload
from reconciler.plan.releases.tested_commits import find_staged_images


class PromotedImages(NamedTuple):
    """The digest of each service or task that keeps the earlier stage's image, and the reasons why
    the others do not.
    """

    digests: dict[str, str]
    warnings: tuple[str, ...] = ()


def find_promoted_images(
    specs: Sequence[Workload], state: State, origin: DeployTrigger
) -> PromotedImages:
    """Return the images that a commit takes over from the source in its `--after` gate."""
    source = state.sources.get(origin.source) if origin.kind == "git" and origin.commit else None
    stage = state.sources.get(source.gates.after) if source and source.gates else None
    if stage is None:
        return PromotedImages({})
    record = find_staged_images(state, stage.name, origin.commit)
    if record is None:
        warning = f"no image is promoted: {stage.name} has no record of running {origin.commit[:7]}"
        return PromotedImages({}, (warning,) if specs else ())
    by_name = {image.workload: image for image in record.images}
    by_image = {image.image: image for image in record.images}
    digests = {}
    warnings = []
    for spec in specs:
        staged = by_name.get(name_in_manifest(spec))
        if staged is None or staged.image != spec.image:
            # The names differ if the manifest puts a variable in them.
            staged = by_image.get(spec.image, staged)
        reason = _find_obstacle(spec, staged, stage.name, state, origin)
        if staged is not None and not reason:
            digests[spec.name] = staged.digest
        else:
            warnings.append(f"{spec.name} does not get the image that {stage.name} ran: {reason}")
    return PromotedImages(digests, tuple(warnings))


def _find_obstacle(
    spec: Workload, staged: WorkloadImage | None, stage: str, state: State, origin: DeployTrigger
) -> str:
    """Return why a workload cannot use the image `staged` of the earlier stage, or "" if it can."""
    if staged is None:
        return f"{stage} ran no service or task with this name or image"
    if staged.image != spec.image:
        if spec.build is None or staged.build is None:
            return f"{stage} ran {'its own build' if staged.build else staged.image}"
        differences = ", ".join(_list_different_inputs(spec.build, staged.build))
        return f"it needs its own build, because these inputs differ: {differences}"
    if spec.build is not None and origin.no_cache:
        return "it is built again because of --no-cache"
    if strip_cluster_registry_prefix(spec.image):
        stored = state.images.get(staged.digest)
        if stored is None or not live_replica_nodes(state, stored.nodes):
            return "no available node stores that image"
    return ""


def _list_different_inputs(build: ImageBuildSpec, other: ImageBuildSpec) -> Iterator[str]:
    """Name the build inputs that differ. Values are left out, because they may be long."""
    for name in sorted({arg.name for arg in {*build.args} ^ {*other.args}}):
        yield f"the build argument {name}"
    for label, is_same in (
        ("the files of the context", build.content == other.content),
        ("the Dockerfile", build.dockerfile == other.dockerfile),
        ("the target", build.target == other.target),
        ("the build secrets", build.secrets == other.secrets),
    ):
        if not is_same:
            yield label

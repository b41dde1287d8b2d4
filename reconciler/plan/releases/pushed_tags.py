"""Decide which workloads of a manual deploy get the image that was last pushed to their tag. Pure.

Only the team can move a tag in the cluster's registry, so a push says which image is wanted. A
later rollback of that image says the opposite, until the next push.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from itertools import pairwise
from typing import NamedTuple

from reconciler.fsm.image_build_inputs import workload_image_and_digest
from reconciler.fsm.images import find_image, strip_cluster_registry_prefix
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Revision, Service
from reconciler.language.spec import Workload


class _Push(NamedTuple):
    digest: str
    at_ms: int


class PushedTagChoices(NamedTuple):
    """The workloads that follow their tag, and the digests of those that keep an image."""

    following: frozenset[str] = frozenset()
    kept: Mapping[str, str] = {}
    warnings: tuple[str, ...] = ()


def choose_pushed_images(
    specs: Sequence[Workload], state: State, kept_digests: Mapping[str, str]
) -> PushedTagChoices:
    """Decide for each workload with a pushed tag, except those in `kept_digests`."""
    users: dict[str, list[str]] = {}
    for spec in specs:
        if spec.build is None and spec.pull != "always" and spec.name not in kept_digests:
            users.setdefault(spec.image, []).append(spec.name)
    following: set[str] = set()
    kept: dict[str, str] = {}
    warnings = []
    for image, names in users.items():
        push = _find_push(state, image)
        if push is None:
            continue
        undone = (
            _find_undone_push(state, service, image, push) for service in state.services.values()
        )
        restored = next(filter(None, undone), None)
        running = {name: workload_image_and_digest(state, name) for name in names}
        # A manifest that changes a service's tag asks for that image by name.
        if restored is None or all(old_image != image for old_image, _ in running.values()):
            kept |= {name: push.digest for name in names if running[name] == (image, push.digest)}
            following.update(name for name in names if name not in kept)
            continue
        for name, (old_image, digest) in running.items():
            kept[name] = digest if old_image == image else restored.digest
        if behind := sorted(name for name in names if kept[name] != push.digest):
            warnings.append(
                f"the image that was last pushed to `{image}` was rolled back, so it is not "
                f"deployed to {', '.join(behind)}; to deploy it anyway, push it again"
            )
    return PushedTagChoices(frozenset(following), kept, tuple(warnings))


def list_revisions_of_undone_push(state: State, service: Service) -> set[int]:
    """Return the revisions that record the rollback of a service's pushed image."""
    spec = state.live_spec(service.name)
    push = _find_push(state, spec.image) if spec and spec.build is None else None
    restored = _find_undone_push(state, service, spec.image, push) if spec and push else None
    return {restored.number - 1, restored.number} if restored else set()


def _find_push(state: State, image: str) -> _Push | None:
    """Return the last push to a tag of the cluster's registry, or None for any other reference."""
    name = strip_cluster_registry_prefix(image)
    if not name or "@" in name:
        return None
    repository, _, tag = name.partition(":")
    tag = tag or "latest"
    pushed = find_image(state.images, repository, tag)
    if pushed is None:
        return None
    times_ms = (
        item.at_ms for item in pushed.names if (item.repository, item.tag) == (repository, tag)
    )
    return _Push(pushed.digest, max(times_ms))


def _find_undone_push(state: State, service: Service, image: str, push: _Push) -> Revision | None:
    """Return the revision by which a rollback has taken a service off an image since its push."""
    live = service.find_revision(service.live)
    if live is None or live.digest == push.digest:
        return None
    for before, after in pairwise(service.revisions):
        deploy = state.deploys.get(after.deploy)
        if (
            before.digest == push.digest != after.digest
            and after.number == before.number + 1
            and after.at_ms >= push.at_ms
            and state.spec_of_revision(after).image == image
            and (deploy is None or deploy.origin.kind in ("rollback", "watch"))
        ):
            return after
    return None

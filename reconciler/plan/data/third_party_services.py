"""Recognize the services that run someone else's image on data that it can change. Pure.

A new version of such an image may migrate the data, so mill treats it as an upgrade even without an
`upgrade` block. A team's own code changes with every commit, and must not wait for a backup.
"""

from __future__ import annotations

from itertools import pairwise

from reconciler.fsm.images import strip_cluster_registry_prefix
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Revision
from reconciler.language.known_images import parse_database_image
from reconciler.language.spec import ServiceSpec, Workload
from reconciler.plan.data.changeable_data import find_changeable_data


def runs_third_party_image(spec: ServiceSpec) -> bool:
    """A private registry suggests the team's own image, unless the name is that of a database."""
    if spec.build is not None or strip_cluster_registry_prefix(spec.image):
        return False
    return not spec.registry_auth or parse_database_image(spec.image) is not None


def keeps_digest_for_data(state: State, spec: Workload | None) -> bool:
    """Return True for someone else's image with files of its own, and no `upgrade` block.

    A database alone is not enough, because a team's own public image looks like someone else's,
    and may be released by moving its tag.
    """
    if not isinstance(spec, ServiceSpec) or spec.upgrade is not None:
        return False
    return runs_third_party_image(spec) and find_changeable_data(state, spec).is_mounted


def may_migrate_data(state: State, spec: ServiceSpec | None) -> bool:
    """Return True if a service has data that another image might be unable to read."""
    if spec is None:
        return False
    data = find_changeable_data(state, spec)
    has_database = bool(data.databases) and runs_third_party_image(spec)
    return bool(spec.upgrade) or data.is_mounted or has_database


def find_revisions_that_followed_tag(state: State, spec: Workload) -> tuple[Revision, ...]:
    """Return the last two successive revisions between which a service followed the tag of its
    `image` to a new digest without `pull = "always"`, or ().

    The team of such a service releases by moving the tag, which must keep working.
    """
    service = state.services.get(spec.name)
    revisions = service.revisions if service else ()
    followed: tuple[Revision, ...] = ()
    seen: set[str] = set()
    for old, new in pairwise(revisions):
        seen.add(old.digest)
        old_spec = state.specs.get(old.spec_hash)
        new_spec = state.specs.get(new.spec_hash)
        if old_spec is None or new_spec is None or new.number != old.number + 1:
            continue
        is_same_tag = old_spec.image == new_spec.image == spec.image
        is_chosen = new_spec.pull == "always" or new_spec.upgrade is not None
        if is_same_tag and new.digest not in seen and not is_chosen:
            followed = (old, new)
    return followed

"""Recognize the services whose data keeps a watch from judging them. Pure."""

from __future__ import annotations

from reconciler.fsm.state_records import persistent_volumes
from reconciler.language.spec import ServiceSpec


def stops_first_for_data(strategy: str, *specs: ServiceSpec | None) -> bool:
    """Return True if a service is recreated, and one of these versions cannot share its data.

    The new version may change that data, so that an automatic rollback could do harm.
    """
    return strategy == "recreate" and any(
        spec.stops_old_before_starting_new
        or any(not volume.shared for volume in persistent_volumes(spec))
        for spec in specs
        if spec is not None
    )


def excludes_watch(
    strategy: str, old: ServiceSpec, new: ServiceSpec | None, is_rollback: bool
) -> bool:
    """Return True if `watch` must not judge a service whose old containers stop before the switch.

    A rollback may have restored data meanwhile, and an upgrade may have migrated it.
    """
    return is_rollback or bool(new and new.upgrade) or stops_first_for_data(strategy, old, new)

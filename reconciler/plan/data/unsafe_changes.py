"""Find the changes of a plan that separate a service from its data. Pure.

`executor/leader/admission/unsafe_deploys.py` refuses them, and adds those that a plan cannot show.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from reconciler.fsm.state import State
from reconciler.fsm.state_records import persistent_volumes
from reconciler.language.source_text_and_errors import quote_string
from reconciler.language.spec import ServiceSpec, Volume, Workload
from reconciler.language.value_formatting import format_size
from reconciler.plan.data.database_upgrades import UPGRADE_GUIDE, list_major_version_changes
from reconciler.plan.diff import ServiceDiff
from reconciler.plan.volumes import strip_volume_suffixes

_CONCLUSIVE_SIGNS = 2
"""One sign of a rename is not enough: unrelated services often have the same port or data path."""


class UnsafeChange(NamedTuple):
    """A change to `workload` that needs `--allow-unsafe`. `fix` is the advice that avoids it."""

    workload: Workload
    danger: str
    fix: str

    def describe(self) -> str:
        return f"{self.danger}. {self.fix}"


def describe_changes(changes: Sequence[UnsafeChange]) -> str:
    """Describe all changes in one text, so that no message omits what its command would allow."""
    return ". ".join(dict.fromkeys(change.describe() for change in changes))


class Replacement(NamedTuple):
    """A running service, and the spec that takes its place under the same name or a new one."""

    old: ServiceSpec
    new: ServiceSpec


def list_replacements(diffs: Sequence[ServiceDiff]) -> list[Replacement]:
    """Return the services that a deploy updates or seems to rename."""
    created = [diff.spec for diff in diffs if diff.spec and diff.action == "create"]
    replacements = []
    for diff in diffs:
        if diff.old and diff.spec and diff.action == "update":
            replacements.append(Replacement(diff.old, diff.spec))
        elif diff.old and diff.action == "remove":
            scores = [_count_signs_of_rename(diff.old, spec) for spec in created]
            if (best := max(scores, default=0)) >= _CONCLUSIVE_SIGNS:
                replacements.append(Replacement(diff.old, created[scores.index(best)]))
    return replacements


def _count_signs_of_rename(old: ServiceSpec, new: ServiceSpec) -> int:
    old_routes, new_routes = ({(r.host, r.path) for r in spec.routes} for spec in (old, new))
    old_names, new_names = ({v.name for v in persistent_volumes(spec)} for spec in (old, new))
    old_paths, new_paths = ({v.path for v in persistent_volumes(spec)} for spec in (old, new))
    runs_alike = (old.port, old.command, old_routes) == (new.port, new.command, new_routes)
    conclusive = (
        old.name_in_manifest == new.name_in_manifest,
        bool(old_routes & new_routes),
        bool(old_names & new_names),
    )
    weak = (
        _get_program(old) == _get_program(new),
        bool(old_paths & new_paths),
        runs_alike and bool(old.port or old.command),
    )
    return _CONCLUSIVE_SIGNS * sum(conclusive) + sum(weak)


def _get_program(spec: ServiceSpec) -> str:
    """Return the image's name without its registry and tag, or "" for the team's own build."""
    return "" if spec.build else spec.image.partition("@")[0].rpartition("/")[2].partition(":")[0]


def list_abandoned_volumes(
    replacement: Replacement, diffs: Sequence[ServiceDiff], state: State
) -> list[Volume]:
    """Return the volumes with data that a service leaves, and that no other service will use.

    A volume is not listed if the service returns to another that has data in its place.
    """
    old, new = replacement
    kept = {volume.name for volume in persistent_volumes(new)}
    left = [v for v in persistent_volumes(old) if v.name not in kept and _has_data(state, v)]
    if not left:
        return []
    before = {name: state.live_spec(name) for name in state.services}
    after = before | {diff.service: diff.spec for diff in diffs if diff.action != "unchanged"}
    used_before = {volume.name for spec in before.values() for volume in persistent_volumes(spec)}
    used = {volume.name for spec in after.values() for volume in persistent_volumes(spec)}
    filled = {volume.path: volume for volume in persistent_volumes(new) if _has_data(state, volume)}
    # The path changes with a database's version, so a volume may also return at another path.
    old_paths = {volume.path for volume in persistent_volumes(old)}
    returning = [
        v for v in filled.values() if v.name not in used_before and v.path not in old_paths
    ]
    abandoned = [volume for volume in left if volume.name not in used and volume.path not in filled]
    return abandoned if len(abandoned) > len(returning) else []


def _has_data(state: State, volume: Volume) -> bool:
    record = state.volumes.get(volume.name)
    return record is not None and record.has_data


def find_detached_volumes(diffs: Sequence[ServiceDiff], state: State) -> Iterator[UnsafeChange]:
    """Yield a change for each volume with data that a continuing or renamed service leaves."""
    for replacement in list_replacements(diffs):
        old, new = replacement
        for volume in list_abandoned_volumes(replacement, diffs, state):
            name = strip_volume_suffixes(volume.name, old)
            shared = "; shared = true" if volume.shared else ""
            yield UnsafeChange(
                new,
                f"{new.name} starts without the data of {volume.path}, which stays in volume "
                f"{volume.name}",
                f'To keep using that data, write: volume "{name}" '
                f"{{ path = {quote_string(volume.path)}; "
                f'size = "{format_size(volume.size_bytes)}"{shared} }}',
            )


def find_postgres_upgrades(diffs: Sequence[ServiceDiff], state: State) -> Iterator[UnsafeChange]:
    """Yield a change for each PostgreSQL that would get the files of another major version."""
    for change in list_major_version_changes(diffs, state):
        if change.is_refused:
            old = state.live_spec(change.spec.name)
            line = f"write: image = {quote_string(old.image)}" if old else "keep the old image"
            effect = "" if change.changes_only_libc else ", and cannot start on those files"
            yield UnsafeChange(
                change.spec,
                change.describe() + effect,
                f"To upgrade, load a dump into a new volume, as in {UPGRADE_GUIDE}. Until then, "
                + line,
            )

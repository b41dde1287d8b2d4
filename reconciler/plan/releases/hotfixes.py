"""Find the hotfix that a service or task runs, and describe it.

A hotfix's record is part of its deploy, so it returns with a rollback, and survives a restore.
"""

from __future__ import annotations

import posixpath
from collections.abc import Iterable, Sequence

import msgspec

from reconciler.errors import printable
from reconciler.fsm.deploy_ids import deploy_order
from reconciler.fsm.state import State
from reconciler.fsm.state_records import (
    Deploy,
    HotfixComparison,
    HotfixFile,
    HotfixRecord,
    HotfixResolution,
)
from reconciler.plan.releases.history import find_release_history
from reconciler.plan.releases.versions import WorkloadVersion, get_version, list_changes

MAX_CHANGES_IN_ADVICE = 5
"""A field of a notification has 300 characters. `mill hotfix list` shows the whole list."""
UNTRACKED_MARK = " (untracked)"
NEW_IMAGE = "a new image"


class RunningHotfix(msgspec.Struct, frozen=True):
    """One service or task that runs a hotfix, with its `version` and the hotfix's `deploy`.

    `earlier` lists the ids of the workload's hotfixes that this hotfix replaced. `committed` is the
    version that git had before them, if it is still known.
    """

    workload: str
    source: str
    version: WorkloadVersion
    deploy: Deploy
    earlier: tuple[str, ...] = ()
    committed: WorkloadVersion | None = None

    @property
    def record(self) -> HotfixRecord | None:
        """What the hotfix changes in this workload, or None if an older leader deployed it."""
        return find_hotfix_record(self.deploy, self.workload)

    @property
    def resolution(self) -> HotfixResolution | None:
        return next((item for item in self.deploy.resolutions if item.source == self.source), None)


def find_hotfix_record(deploy: Deploy, workload: str) -> HotfixRecord | None:
    return next((record for record in deploy.hotfixes if workload in record.workloads), None)


def find_running_hotfix(state: State, name: str) -> RunningHotfix | None:
    """Return the hotfix that a service or task runs, also after a scaling or a rollback to it."""
    workload = state.services.get(name) or state.tasks.get(name)
    current = state.live_revision(name) or state.tasks.get(name)
    if workload is None or current is None or not workload.diverged:
        return None
    running = get_version(state, current)
    history = find_release_history(state, workload.owner)
    # A rollback of single services leaves the live release, and runs the version of another one.
    for release in filter(None, (history.live, *reversed(history.releases.values()))):
        version = release.services.get(name) or release.tasks.get(name)
        if version is None or not version.is_same_at_any_scale(running):
            continue
        if not version.hotfixes:
            return None
        deploy = state.deploys[version.release]
        return RunningHotfix(
            name, workload.owner, running, deploy, version.hotfixes[:-1], version.overrides
        )
    # The workload has moved here from another source, together with its hotfix.
    deploys = [
        deploy
        for deploy in state.deploys.values()
        if deploy.committed
        and find_hotfix_record(deploy, name)
        and get_version(state, list_changes(deploy)[name]).is_same_at_any_scale(running)
    ]
    if not deploys:
        return None
    return RunningHotfix(name, workload.owner, running, max(deploys, key=deploy_order))


def is_hotfix_held(state: State, name: str) -> bool:
    """Return True if a service or task runs a hotfix that was deployed with `--hold`."""
    hotfix = find_running_hotfix(state, name)
    return bool(hotfix and hotfix.record and hotfix.record.hold)


def has_recorded_hotfix(state: State, name: str) -> bool:
    hotfix = find_running_hotfix(state, name)
    return hotfix is not None and hotfix.record is not None


def list_hotfixed_workloads(state: State, source: str) -> list[RunningHotfix]:
    """Return a source's workloads that run a hotfix: first the services, then the tasks."""
    names = [
        name
        for workloads in (state.services, state.tasks)
        for name in sorted(
            name for name, item in workloads.items() if item.diverged and item.owner == source
        )
    ]
    return [hotfix for name in names if (hotfix := find_running_hotfix(state, name))]


def group_by_hotfix(hotfixes: Iterable[RunningHotfix]) -> list[list[RunningHotfix]]:
    """Group workloads by the deploy of their hotfix, keeping their order."""
    groups: dict[str, list[RunningHotfix]] = {}
    for hotfix in hotfixes:
        groups.setdefault(hotfix.deploy.id, []).append(hotfix)
    return list(groups.values())


def describe_hotfix(deploy: Deploy, workloads: Sequence[str]) -> str:
    """Return a phrase such as `hotfix d-12 of web, worker by ada`."""
    author = deploy.origin.author or deploy.origin.token
    by = f" by {author}" if author else ""
    return f"hotfix {deploy.id} of {join_with_limit(workloads, MAX_CHANGES_IN_ADVICE)}{by}"


def format_file_path(record: HotfixRecord, file: HotfixFile) -> str:
    """Return the path of a hotfix's file in the repository."""
    return printable(posixpath.normpath(posixpath.join(record.directory, file.path)))


def format_collapsed_path(record: HotfixRecord, file: HotfixFile) -> str:
    """Return a hotfix file's path or, like `git status`, the untracked directory that holds it."""
    for directory in record.untracked_directories if file.is_untracked else ():
        if file.path.startswith(f"{directory}/"):
            return f"{format_file_path(record, msgspec.structs.replace(file, path=directory))}/"
    return format_file_path(record, file)


def list_change_names(record: HotfixRecord) -> list[str]:
    """Name the attributes and files that a hotfix changes."""
    names = [change.field for change in record.attributes]
    for file in record.files:
        path = format_collapsed_path(record, file)
        if file.is_untracked:
            path += UNTRACKED_MARK
        elif not file.blob:
            path += " (removed)"
        names.append(path)
    return list(dict.fromkeys(names))


def describe_changes(records: Iterable[HotfixRecord | None]) -> str:
    """Return the words that follow `its changes`, such as ` (env.MODE, app.py)`, or "".

    A commit needs untracked files only if they are the whole hotfix, so no others are named.
    """
    names: list[str] = []
    for record in records:
        if record is None or record.unknown_reason:
            return ""
        names += list_change_names(record)
    tracked = [name for name in names if not name.endswith(UNTRACKED_MARK)]
    names = list(dict.fromkeys(tracked or names))
    return f" ({join_with_limit(names, MAX_CHANGES_IN_ADVICE) or NEW_IMAGE})"


def advise_on_hotfix(
    hotfixes: Sequence[RunningHotfix], comparison: HotfixComparison | None
) -> tuple[str, str]:
    """Return advice on how to end a hotfix, and the `mill hotfix resolve` command or "".

    A discard is never advised, because it may deploy a commit that has the bug.
    """
    if comparison and comparison.has_fix:
        commit = comparison.commit[:7]
        return f"release {commit} or a later commit, which ends the hotfix", ""
    records = [hotfix.record for hotfix in hotfixes]
    if any(record and record.unknown_reason for record in records):
        advice = "commit exactly the version that it runs (for other ways: mill hotfix --help)"
    elif comparison and comparison.differences:
        advice = f"commit its changes ({comparison.differences})"
    else:
        advice = f"commit its changes{describe_changes(records)}"
    if comparison is None or not comparison.can_resolve:
        return advice, ""
    advice += f", or resolve the hotfix if {comparison.commit[:7]} has the fix in another form"
    return advice, f"mill hotfix resolve {hotfixes[0].workload}"


def join_with_limit(names: Sequence[str], limit: int) -> str:
    """Join names as `a, b`, or as `a, b and 2 more` beyond the limit."""
    omitted = len(names) - limit
    return ", ".join(names[:limit]) + (f" and {omitted} more" if omitted > 0 else "")

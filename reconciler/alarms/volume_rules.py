"""Alarms about volumes, their backups, and data outside any volume. Pure."""

from __future__ import annotations

from collections.abc import Iterator

from reconciler.alarms.alarm import Alarm, format_name_list, make_alarm
from reconciler.alarms.deploy_rules import ROLLBACK_ALARM_DURATION_MS
from reconciler.alarms.inputs import AlarmEvaluationInputs
from reconciler.fsm.state import State
from reconciler.fsm.state_records import (
    CLUSTER_BACKUP_KEY,
    IMAGES_BACKUP_KEY,
    is_repository_tracked,
)
from reconciler.language.alarm_kinds import AlarmKind
from reconciler.plan.backups.images import workloads_whose_image_has_no_backup
from reconciler.plan.backups.policies import (
    NO_STORE_HINT,
    NO_STORE_MESSAGE,
    find_backup_policy,
    list_volumes_that_lack_a_store,
)
from reconciler.plan.backups.problems import BackupProblem, find_backup_problems
from reconciler.plan.backups.verification import (
    find_newest_verified_backup,
    find_verification_problem,
)
from reconciler.plan.data.image_directories import unpersisted_data_warnings
from reconciler.plan.recent_events import list_recent_notes
from reconciler.plan.repository_repair import advise_repository_repair
from reconciler.plan.volume_recovery import list_volume_outcomes
from reconciler.plan.volumes import requested_volume_size
from reconciler.util.containment import contain
from reconciler.util.sizes import format_approximate_size

VOLUME_FULL_RATIO = 0.8
EMPTY_VOLUME_ALARM_DURATION_MS = 24 * 3600 * 1000
"""How long a volume that a restore found no backup for is reported. No command can fix that."""


def evaluate_backup_alarms(
    state: State, observed: AlarmEvaluationInputs, now_ms: int
) -> Iterator[Alarm]:
    subjects = {CLUSTER_BACKUP_KEY: "cluster", IMAGES_BACKUP_KEY: "images"}
    for overdue in find_backup_problems(state, now_ms):
        command = (
            ""
            if state.store is None or overdue.volume == CLUSTER_BACKUP_KEY
            else f"mill volume store {state.store.location}"
            if overdue.volume == IMAGES_BACKUP_KEY
            else f"mill volume backup {overdue.volume}"
        )
        yield make_alarm(
            AlarmKind.BACKUP,
            subjects.get(overdue.volume, overdue.volume),
            "failed" if overdue.failed else "soon",
            overdue.text,
            since_ms=overdue.since_ms,
            failed_ms=overdue.since_ms if overdue.failed else None,
            impact=overdue.impact,
            headline=_describe_backup_problem(overdue),
            command=command,
        )
    for name, record in () if state.drill else sorted(state.volumes.items()):
        with contain("volume", name):
            last = state.backups[name].verification if name in state.backups else None
            if last and record.node and (failure := find_verification_problem(state, name).failure):
                yield make_alarm(
                    AlarmKind.BACKUP,
                    f"{name}:verify",
                    "failed",
                    f"volume {name} may not be restorable: {failure}; "
                    + _advise_on_failed_test(state, name),
                    since_ms=last.at_ms,
                    impact=f"the data in {name}, if its disk fails",
                    headline=f"a backup of volume {name} failed its test",
                    command=f"mill volume verify {name}",
                )
            if state.store and name in state.backups and (missing := state.backups[name].missing):
                yield make_alarm(
                    AlarmKind.BACKUP,
                    f"{name}:missing",
                    "failed",
                    f"the store has lost backups of volume {name}: {format_name_list([*missing])}; "
                    "check that no lifecycle rule or other program deletes its files",
                    impact=f"{name} cannot be restored from these backups",
                    headline=f"backups of volume {name} are missing from the store",
                    command=f"mill volume backup {name}",
                )
    if names := list_volumes_that_lack_a_store(state, now_ms):
        yield make_alarm(
            AlarmKind.BACKUP,
            "store",
            "soon",
            f"the data in {format_name_list(names)} is not backed up: {NO_STORE_MESSAGE}; "
            f"{NO_STORE_HINT}, or write backup = false in a volume that needs no backup",
            impact="all data in these volumes, if their disk fails",
            headline="some volumes have no backup",
        )
    yield from _evaluate_repository_alarms(state)
    images_without_backup = (
        workloads_whose_image_has_no_backup(state)
        if observed.separate_machines and state.store is None
        else []
    )
    if images_without_backup:
        yield make_alarm(
            AlarmKind.BACKUP,
            "images",
            "soon",
            f"the images of {format_name_list(images_without_backup)} exist only in "
            f"this cluster and have no backup: {NO_STORE_MESSAGE}; {NO_STORE_HINT}",
            impact="these images are lost if all nodes are lost",
            headline="some images have no backup",
        )


def _evaluate_repository_alarms(state: State) -> Iterator[Alarm]:
    """Yield an alarm for each hosted git repository that the cluster's backups lack.

    A repository without a source counts as removed, although the nodes keep it.
    """
    for name, repository in sorted(state.repositories.items()):
        with contain("repository", name):
            if repository.lacks_intact_copy and is_repository_tracked(state.sources.values(), name):
                headline = f"the cluster backup lacks git repository {name}"
                nodes_to_check = repository.nodes if len(state.nodes) > 1 else ()
                yield make_alarm(
                    AlarmKind.BACKUP,
                    f"{name}:repository",
                    "failed",
                    f"{headline}: its copies are damaged or unavailable; "
                    + advise_repository_repair(state, repository, nodes_to_check),
                    impact="a restore brings this repository back empty",
                    headline=headline,
                )


def _advise_on_failed_test(state: State, volume: str) -> str:
    """Name the ways to a volume's data, and to a backup that can be restored."""
    advice = f"fix the cause, then run: mill volume backup {volume}"
    newest = state.backups[volume].newest_snapshot
    if newest is not None and newest.dump:
        advice = (
            "to load this dump, deploy a corrected service or a `restore_command`; for backups "
            "that need no load, remove `dump` or `command` to copy the files"
        )
    if (policy := find_backup_policy(state, volume)) and policy.backup.check:
        advice = f"if `check` failed on sound data, correct that command; otherwise, {advice}"
    verified = find_newest_verified_backup(state.backups[volume])
    if verified and verified not in state.backups[volume].missing:
        advice += f"; the newest verified backup: mill volume restore {volume} --at {verified}"
    return advice


def _describe_backup_problem(problem: BackupProblem) -> str:
    subject = {CLUSTER_BACKUP_KEY: "the cluster state", IMAGES_BACKUP_KEY: "the images"}.get(
        problem.volume, f"volume {problem.volume}"
    )
    if problem.failed:
        return f"the backup of {subject} failed"
    return f"the backup of {subject} is overdue" if problem.since_ms else ""


def evaluate_volume_alarms(
    state: State, observed: AlarmEvaluationInputs, now_ms: int
) -> Iterator[Alarm]:
    """Yield alarms for volumes that are nearly full or could not be moved.

    A volume whose size is not enforced can go on to fill the disk.
    """
    for name, record in sorted(state.volumes.items()):
        with contain("volume", name):
            size = requested_volume_size(state, record)
            volume_sizes = (
                observed.nodes[record.node].volume_sizes if record.node in observed.nodes else {}
            )
            used = volume_sizes.get(record.folder, -1)
            warnings = []
            is_nearly_full = bool(size) and used >= VOLUME_FULL_RATIO * size
            if is_nearly_full:
                warnings.append(
                    f"volume {name} on {record.node} uses {format_approximate_size(used)} of "
                    f"{format_approximate_size(size)} "
                    f"({100 * used // size} %): free up space or increase its size"
                )
            if record.fault and _is_move_still_needed(state, name, now_ms):
                warnings.append(f"volume {name} could not be moved: {record.fault}")
            level = "exceeds its size" if used > size else "is nearly full"
            if warnings:
                yield Alarm(
                    kind=AlarmKind.VOLUME,
                    subject=name,
                    severity="soon",
                    summary=warnings[0],
                    status_lines=tuple(warnings),
                    command=f"mill volume show {name}",
                    headline=f"volume {name} {level}" if is_nearly_full else "",
                )


def evaluate_held_volume_alarms(state: State, now_ms: int) -> Iterator[Alarm]:
    """Yield an alarm for each lost volume that needs a user to get its data, or started empty."""
    for outcome in list_volume_outcomes(state):
        name = outcome.volume
        match outcome.status:
            case "held" | "waiting":
                headline = f"volume {name} is held until it is restored"
            case "failed":
                headline = f"volume {name} is held, because its restore failed"
            case "empty" if now_ms - outcome.since_ms < EMPTY_VOLUME_ALARM_DURATION_MS:
                headline = f"volume {name} started empty"
            case _:
                continue
        what = f"{headline}: {outcome.reason}"
        advice = f"; run: {outcome.command}" if outcome.command else ""
        if outcome.status == "failed":
            advice += (
                ", or deploy a corrected version of its service, or start it empty with: mill "
                f"volume forget --lost --empty {name}"
            )
        yield Alarm(
            kind=AlarmKind.VOLUME,
            subject=name,
            part="restore",
            severity="soon" if outcome.status == "empty" else "failed",
            summary=what,
            status_lines=(what + advice,),
            since_ms=outcome.since_ms,
            command=outcome.command,
            headline=headline,
        )


def _is_move_still_needed(state: State, volume: str, now_ms: int) -> bool:
    """Return whether a failed volume move should raise an alarm: while a user drains its node, and
    for a day after the failure.
    """
    node = state.nodes.get(state.volumes[volume].node)
    return node is not None and (
        (node.draining and node.shutdown_volumes is None)
        or any(
            note.kind == "volume_stays" and volume in note.subject.split(", ")
            for _, note in list_recent_notes(state, now_ms - ROLLBACK_ALARM_DURATION_MS)
        )
    )


def evaluate_ephemeral_data_alarms(
    state: State, observed: AlarmEvaluationInputs
) -> Iterator[Alarm]:
    """Yield alarms for the data directories of images that are lost with the container."""
    declared: dict[str, set[str]] = {}
    for report in observed.nodes.values():
        for alloc_id, directories in report.image_volumes.items():
            allocation = state.allocations.get(alloc_id)
            if allocation is not None and allocation.live:
                declared.setdefault(allocation.service, set()).update(directories)
    for name in sorted(state.services):
        with contain("service", name):
            service_dirs = declared.get(name, ())
            spec = state.live_spec(name)
            warnings = tuple(unpersisted_data_warnings(spec, service_dirs, state)) if spec else ()
            if warnings:
                yield Alarm(
                    kind=AlarmKind.DATA,
                    subject=name,
                    severity="soon",
                    summary=warnings[0],
                    status_lines=warnings,
                )

"""Alarms about resources that are running out on a node: disks, memory, kernel limits and container
addresses. Pure.
"""

from __future__ import annotations

import posixpath
import shlex
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

from reconciler.alarms.alarm import Alarm, FaultScope, Severity, format_name_list
from reconciler.executor.rpc import resource_usage as names
from reconciler.executor.rpc.messages import MachineUsage
from reconciler.executor.rpc.resource_usage import (
    FileSystemUsage,
    KernelLimitUsage,
    ResourceUser,
    is_memory_low,
)
from reconciler.fsm.state import State
from reconciler.fsm.state_records import persistent_volumes
from reconciler.language.alarm_kinds import AlarmKind
from reconciler.plan.alloc_stops import is_database
from reconciler.plan.first_starts import is_volume_in_deploy
from reconciler.util.sizes import format_approximate_size

MIN_DISK_FREE_BYTES = 1 << 30
"""The minimum for a node's own disk: enough for an image or two, and the log with its archive."""
CONTAINER_ADDRESSES, CONTAINER_ADDRESS_WARNING = 253, 228
"""The addresses in a node's subnet, and the 90 % at which too few are left for a large deploy."""
MIN_USER_SHARE_DIVISOR = 100
"""A user with less than a hundredth of the largest one's amount is not worth naming."""
PRUNE_COMMAND = "mill images prune --build-cache"

_CONTENTS = {
    names.HOLDS_RAFT_LOG: "its Raft log",
    names.HOLDS_CONTAINERS: "its images and containers",
    names.HOLDS_VOLUMES: "its volumes",
    names.HOLDS_LOGS: "its container logs",
    names.HOLDS_BUILDS: "its builds",
    names.HOLDS_RUNTIME_FILES: "its temporary files",
    names.HOLDS_BACKUPS: "the backups",
}
_USERS = {
    names.USER_IMAGES: "images",
    names.USER_BUILDS: "the build cache",
    names.USER_LOGS: "container logs",
    names.USER_BACKUPS: "backups",
    names.USER_NODE: "mill's other files",
}


class _Advice(NamedTuple):
    hint: str
    line: str = ""


def evaluate_resource_alarms(state: State, node: str, usage: MachineUsage) -> Iterator[Alarm]:
    """Yield an alarm for each resource that is running out on a node's machine."""
    for file_system in list_file_systems(usage):
        is_small = (
            names.HOLDS_NODE in file_system.holds and file_system.free_bytes < MIN_DISK_FREE_BYTES
        )
        if (file_system.needs_alarm or is_small) and not _belongs_to_preview(state, file_system):
            yield _disk_alarm(state, node, file_system)
    if is_memory_low(usage.memory_bytes, usage.memory_free_bytes):
        yield _memory_alarm(state, node, usage)
    for limit in usage.limits:
        yield _limit_alarm(state, node, limit)


def evaluate_address_alarms(state: State) -> Iterator[Alarm]:
    """Yield an alarm for each node whose subnet has few addresses left for containers."""
    records = list(state.active_allocs_and_runs())
    for node, used in sorted(Counter(record.node for record in records).items()):
        if used >= CONTAINER_ADDRESS_WARNING:
            services = Counter(record.service for record in records if record.node == node)
            largest = ", ".join(f"{name} {count}" for name, count in services.most_common(3))
            yield _make_alarm(
                AlarmKind.MACHINE,
                node,
                "addresses",
                "soon",
                f"{used} of its {CONTAINER_ADDRESSES} container addresses are in use; "
                f"largest: {largest}",
                _Advice("add a node, or run fewer replicas; a deploy needs free addresses too"),
            )


def list_file_systems(usage: MachineUsage) -> tuple[FileSystemUsage, ...]:
    """Return the reported file systems. Before its first check, an agent reports only one disk."""
    return usage.file_systems or (
        FileSystemUsage(
            directory="",
            holds=(names.HOLDS_NODE, names.HOLDS_RAFT_LOG, names.HOLDS_CONTAINERS),
            total_bytes=usage.disk_bytes,
            free_bytes=usage.disk_free_bytes,
        ),
    )


def disk_alarm_part(file_system: FileSystemUsage) -> str:
    """Return the `part` of a file system's alarm: "" for the node's own disk."""
    holds = file_system.holds[0]
    if holds.startswith((names.HOLDS_TMPFS, names.HOLDS_RUNTIME_FILES)):
        return f"{holds}:{file_system.directory}"
    return "" if holds == names.HOLDS_NODE else holds


def _make_alarm(
    kind: AlarmKind,
    node: str,
    part: str,
    severity: Severity,
    text: str,
    advice: _Advice,
    scope: FaultScope = "",
) -> Alarm:
    summary = f"{node}: {text}"
    return Alarm(
        kind=kind,
        subject=node,
        part=part,
        severity=severity,
        summary=summary,
        status_lines=(summary,),
        hint=advice.hint,
        command=advice.line,
        scope=scope,
    )


# -- disks -----------------------------------------------------------------------------------------


def _belongs_to_preview(state: State, file_system: FileSystemUsage) -> bool:
    kind, _, container = file_system.holds[0].partition(":")
    service = state.services.get(_workload_of(state, container))
    return (
        kind == names.HOLDS_TMPFS and service is not None and service.owner in state.preview_sources
    )


def _disk_alarm(state: State, node: str, file_system: FileSystemUsage) -> Alarm:
    kind = file_system.holds[0].partition(":")[0]
    level = "full" if file_system.is_full else "nearly full" if file_system.needs_alarm else "small"
    format_amount: Callable[[int], str] = format_approximate_size
    if file_system.is_short_of_inodes:
        format_amount = "{:,} files".format
        free = f"{file_system.free_inodes:,} of {file_system.inodes:,} inodes"
    else:
        free = (
            f"{format_amount(file_system.free_bytes)} of {format_amount(file_system.total_bytes)}"
        )
    severity: Severity = "soon"
    if file_system.is_full:
        severity = "failed" if kind in (names.HOLDS_BACKUPS, names.HOLDS_TMPFS) else "now"
    return _make_alarm(
        AlarmKind.DISK,
        node,
        disk_alarm_part(file_system),
        severity,
        f"{_describe_file_system(state, file_system)} is {level}: {free} are free"
        f"{_format_users(state, file_system.users, format_amount)}",
        _advise_on_disk(state, node, file_system),
    )


def _describe_file_system(state: State, file_system: FileSystemUsage) -> str:
    kind, _, name = file_system.holds[0].partition(":")
    if kind == names.HOLDS_NODE:
        return "its disk"
    if kind == names.HOLDS_TMPFS:
        return f"{file_system.directory} in {_workload_of(state, name)}"
    contents = _CONTENTS.get(kind) or _describe_user(state, ResourceUser(kind, name, 0))
    return f"the file system of {contents} ({file_system.directory})"


def _advise_on_disk(state: State, node: str, file_system: FileSystemUsage) -> _Advice:
    """Return how to free the space of the file system's largest user."""
    kind, _, container = file_system.holds[0].partition(":")
    if kind == names.HOLDS_TMPFS:
        service = _workload_of(state, container)
        larger = "raise `shm_size`" if "shm" in file_system.directory else "use a volume instead"
        return _Advice(f"a restart empties it; for more room, {larger}", f"mill restart {service}")
    if not file_system.users and kind == names.HOLDS_NODE:
        return _Advice("free up space or enlarge the disk", PRUNE_COMMAND)
    top = file_system.users[0] if file_system.users else ResourceUser(names.USER_OTHER, "", 0)
    match top.kind:
        case names.USER_CONTAINER if alloc := state.allocations.get(top.name):
            return _Advice(
                "a restart deletes the files that a container wrote outside its volumes; to delete "
                f"only some, use mill exec {top.name}",
                f"mill restart {alloc.service}",
            )
        case names.USER_CONTAINER if top.name in state.runs:
            return _Advice("the run's files are deleted when it ends", f"mill cancel {top.name}")
        case names.USER_VOLUME:
            return _advise_on_volume(state, _volume_of(state, top.name), file_system)
        case names.USER_BACKUPS:
            return _Advice("enlarge the file system, or lower `keep` in the `backup` blocks")
        case names.USER_IMAGES | names.USER_BUILDS | names.USER_LOGS | names.USER_NODE if (
            kind not in (names.HOLDS_VOLUMES, names.HOLDS_RUNTIME_FILES)
        ):
            return _Advice("remove unused images, or enlarge the disk", PRUNE_COMMAND)
    unit = "--inodes" if file_system.is_short_of_inodes else "-h"
    mount_point = f'"$(stat -c %m {shlex.quote(file_system.directory)})"'
    return _Advice(
        f"enlarge the file system, or delete files from it; list the largest on {node}",
        f"du -ax {unit} {mount_point} | sort -h | tail -20",
    )


def _advise_on_volume(state: State, volume: str, file_system: FileSystemUsage) -> _Advice:
    """Return how to find files to delete. Only the volume's owner knows which ones can go."""
    for service in sorted(state.services):
        spec = state.live_spec(service)
        for mount in persistent_volumes(spec):
            if spec and mount.name == volume:
                file = file_system.users[0].file
                example = shlex.quote(posixpath.join(mount.path, file)) if file else "FILE"
                way = f"mill exec {service} -- rm {example}"
                if spec.port and is_database(spec):
                    way = f"the commands of {service} itself, since rm can corrupt a database"
                return _Advice(
                    f"enlarge the file system, or delete what is not needed, with {way}; list the "
                    "volume's contents",
                    f"mill exec {service} -- du -ah -d 1 {shlex.quote(mount.path)}",
                )
    deletion = f"; no service uses {volume}, so mill volume delete may free it"
    return _Advice(
        "enlarge the file system" + ("" if is_volume_in_deploy(state, volume) else deletion),
        f"mill volume show {volume}",
    )


# -- memory and kernel limits ----------------------------------------------------------------------


def _memory_alarm(state: State, node: str, usage: MachineUsage) -> Alarm:
    return _make_alarm(
        AlarmKind.MEMORY,
        node,
        "",
        "soon",
        f"memory is low: {format_approximate_size(usage.memory_free_bytes)} of "
        f"{format_approximate_size(usage.memory_bytes)} available"
        f"{_format_users(state, usage.memory_users, format_approximate_size)}",
        _Advice(
            "check `mill top`; a service may use up to its `memory_max`, or else its `memory`",
            _restart_dominant_user(state, usage.memory_users, usage.memory_bytes),
        ),
    )


def _limit_alarm(state: State, node: str, limit: KernelLimitUsage) -> Alarm:
    restart = _restart_dominant_user(state, limit.users, limit.used)
    return _make_alarm(
        AlarmKind.MACHINE,
        node,
        limit.name,
        "now" if limit.is_reached else "soon",
        f"{limit.used:,} of {limit.limit:,} {limit.unit} are in use; at the limit, {limit.effect}"
        f"{_format_users(state, limit.users, '{:,}'.format)}",
        _Advice(f"restart the largest user, or raise the limit on {node}: {limit.line}", restart)
        if restart
        else _Advice(f"raise the limit on {node}", limit.line),
        "node" if limit.is_reached and limit.name != "files-mill" else "",
    )


def _restart_dominant_user(state: State, users: tuple[ResourceUser, ...], total: int) -> str:
    """Return the command that restarts the largest user if it has a tenth of the total, or ""."""
    alloc = state.allocations.get(users[0].name) if users else None
    return f"mill restart {alloc.service}" if alloc and 10 * users[0].amount >= total else ""


# -- users -----------------------------------------------------------------------------------------


def _format_users(
    state: State, users: Iterable[ResourceUser], format_amount: Callable[[int], str]
) -> str:
    users = list(users)
    descriptions = [
        f"{_describe_user(state, user)} ({format_amount(user.amount)}"
        f"{f', mostly /{user.file}' if user.file else ''})"
        for user in users
        if user.amount * MIN_USER_SHARE_DIVISOR >= users[0].amount
    ]
    return f"; largest: {format_name_list(descriptions)}" if descriptions else ""


def _describe_user(state: State, user: ResourceUser) -> str:
    match user.kind:
        case names.USER_CONTAINER:
            return f"container {user.name}"
        case names.USER_VOLUME:
            return f"volume {_volume_of(state, user.name)}"
        case names.USER_FOLDER:
            return f"folder {user.name}"
        case _:
            return _USERS.get(user.kind, "files that are not mill's")


def _workload_of(state: State, container: str) -> str:
    record = state.find_alloc_or_run(container)
    return record.service if record else container


def _volume_of(state: State, directory: str) -> str:
    return next(
        (volume.name for volume in state.volumes.values() if volume.folder == directory), directory
    )

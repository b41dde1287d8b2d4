"""Create, start, stop, remove and list containers. Every operation is idempotent.

A container consists of a snapshot, a record and a task, created in this order and removed in
reverse. After a crash between two steps, repeating the call completes the work. A cancelled call
still finishes its steps, and the next call for the same container waits for them. Otherwise an
interrupted Create could complete unnoticed after the removal that followed it.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import signal
import stat
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Iterator
from pathlib import Path
from typing import Any

import msgspec
from google.protobuf.timestamp_pb2 import Timestamp

from reconciler.executor.containerd import grpc_methods
from reconciler.executor.containerd.anonymous_volumes import preserve_anonymous_volumes
from reconciler.executor.containerd.cgroups import limit_cpu
from reconciler.executor.containerd.client import (
    ContainerdClient,
    ContainerRuntimeError,
    RuntimeAlreadyExistsError,
    RuntimeNotFoundError,
    ShimDiedError,
)
from reconciler.executor.containerd.daemon import daemon_paths, remove_abandoned_task
from reconciler.executor.containerd.file_rescue import rescue_written_files
from reconciler.executor.containerd.fresh_root import clear_writable_layer
from reconciler.executor.containerd.generated import (
    containers_pb2,
    events_pb2,
    task_events_pb2,
    task_pb2,
)
from reconciler.executor.containerd.generated import tasks_pb2 as pb
from reconciler.executor.containerd.oci_runtime_spec import INIT_PATH, ContainerSpec, cpu_quota_us
from reconciler.executor.containerd.pull import EXTRACT_PREFIX, list_snapshots, remove_snapshot
from reconciler.executor.containerd.rootfs import (
    CGROUP_LABEL,
    CPU_MAX_LABEL,
    STDERR_LABEL,
    STDIN_LABEL,
    STDOUT_LABEL,
    STOP_SIGNAL_LABEL,
    PreparedContainer,
    SnapshotLayers,
    adopt_orphaned_task,
    check_volume_dirs_not_replaced,
    ensure_container_record,
    fix_root_directory_mode,
    get_container_record,
    get_snapshot_mounts,
    list_recorded_mounts,
)
from reconciler.executor.containerd.sent_signals import (
    SentSignal,
    get_sent_signal_path,
    judge_stop,
    load_sent_signal,
    save_sent_signal,
)
from reconciler.fsm.stop_verdict import StopVerdict
from reconciler.util.disposable_processes import mark_disposable
from reconciler.util.processes import process_age_s

_KILL_TIMEOUT_S = 15.0
"""A process exits immediately after SIGKILL, unless it is blocked on a hanging disk."""

_MAX_CREATE_ATTEMPTS, _CREATE_RETRY_DELAY_S = 4, 1.5
"""The daemon cleans up after an interrupted Create within 2 to 3 s. If that fails, it does not try
again, so mill cleans up before the last attempt.
"""

_MAX_SHIM_ATTEMPTS, _SHIM_RETRY_DELAY_S = 50, 0.2
"""The daemon cleans up after a dead shim within 5 s, which is its own timeout for that."""


_STATUS_NAMES = {
    task_pb2.CREATED: "created",
    task_pb2.RUNNING: "running",
    task_pb2.STOPPED: "stopped",
    task_pb2.PAUSED: "paused",
    task_pb2.PAUSING: "paused",
}


class ContainerState(msgspec.Struct, frozen=True):
    """The current state of a container.

    `status` is 'prepared' (no task yet), 'created', 'running', 'paused', 'stopped' or 'unknown'.
    `exit` is set once it has stopped. `has_record` is False for a task whose container record is
    gone (see `clean_up_after_crash`).
    """

    id: str
    image: str
    labels: dict[str, str]
    status: str
    pid: int = 0
    exit: ProcessExit | None = None
    has_record: bool = True


async def create_and_start(
    client: ContainerdClient, spec: ContainerSpec, setup: Iterable[Awaitable[object]] = ()
) -> int:
    """Ensure that the container is running, and return its host pid. A stopped container is
    restarted in place.

    The steps of `setup` are awaited between preparing the container and starting it. Until then,
    its network namespace and the directory of its FIFOs need not exist.

    Raises `ContainerRuntimeError` with runc's reason, such as a missing program or mount. The
    caller should then call `remove_container`.
    """
    prepared = await client.await_ignoring_cancellation(prepare_container(client, spec))
    for step in setup:
        await step
    pid = await client.await_ignoring_cancellation(
        start_container(client, spec.id, prepared, yields_memory=spec.yields_memory)
    )
    if spec.cpu_max_milli:
        limit_cpu(spec.cgroup, cpu_quota_us(spec.cpu_max_milli))
    return pid


async def stop_container(
    client: ContainerdClient, container_id: str, grace_s: float
) -> ProcessExit | None:
    """Send the container its stop signal, then SIGKILL after `grace_s`. Return its exit, or None if
    it had no task.

    A repeated stop sends no second signal, and counts `grace_s` from the first.
    The record and exit code are kept, for `list_containers` and a later `start_container`.
    """
    return await _retry_on_dead_shim(lambda: _stop_task(client, container_id, grace_s))


async def reset_root_file_system(client: ContainerdClient, container_id: str) -> None:
    """Discard the files that a stopped container wrote outside its volumes. Does nothing if the
    container does not exist.
    """

    async def reset() -> None:
        async with _container_lock(client, container_id):
            with contextlib.suppress(RuntimeNotFoundError):  # this unmounts the file system
                request = pb.DeleteTaskRequest(container_id=container_id)
                await client.call_ignoring_cancellation(grpc_methods.TASK_DELETE, request)
            try:
                record = await get_container_record(client, container_id)
            except RuntimeNotFoundError:
                return
            rootfs = await get_snapshot_mounts(client, container_id)
            check_volume_dirs_not_replaced(record, rootfs)
            await rescue_written_files(client, container_id)
            await asyncio.to_thread(
                clear_writable_layer, SnapshotLayers(rootfs), list_recorded_mounts(record)
            )

    await client.await_ignoring_cancellation(_retry_on_dead_shim(reset))


async def resume_container(client: ContainerdClient, container_id: str) -> None:
    """Resume a paused container. Does nothing if the container does not exist."""
    with contextlib.suppress(RuntimeNotFoundError):
        await client.call(grpc_methods.TASK_RESUME, pb.ResumeTaskRequest(container_id=container_id))


async def remove_container(
    client: ContainerdClient, container_id: str, grace_s: float = 0.0
) -> ProcessExit | None:
    """Stop the container and delete its task, record and snapshot. Return its exit, or None if it
    had no task.
    """
    process_exit = await stop_container(client, container_id, grace_s)
    await delete_stopped_container(client, container_id)
    return process_exit


async def delete_stopped_container(client: ContainerdClient, container_id: str) -> None:
    """Delete the task, record and snapshot of a container whose process has exited."""
    await client.await_ignoring_cancellation(
        _retry_on_dead_shim(lambda: _delete_container(client, container_id))
    )


async def list_containers(client: ContainerdClient) -> list[ContainerState]:
    """Return all containers in the namespace, running or not, sorted by id."""
    request = containers_pb2.ListContainersRequest()
    records = (await client.call(grpc_methods.CONTAINER_LIST, request)).containers
    processes = (await client.call(grpc_methods.TASK_LIST, pb.ListTasksRequest())).tasks
    # In a task list, containerd leaves container_id empty and puts the container's id in `id`.
    tasks = {process.id: process for process in processes}
    states = [_build_state(record, tasks.pop(record.id, None)) for record in records]
    states += [_build_orphan_state(process) for process in tasks.values()]
    return sorted(states, key=lambda state: state.id)


async def find_running_pid(client: ContainerdClient, container_id: str) -> int | None:
    """Return the pid of the container's main process, or None if it is not running."""
    process = await _get_process(client, container_id)
    is_inactive = process is None or process.status in (task_pb2.STOPPED, task_pb2.CREATED)
    return None if process is None or is_inactive else process.pid


def reapply_cpu_limit(state: ContainerState) -> None:
    """Apply the CPU limit in a container's labels, in case the agent exited between starting the
    container and limiting it.

    Older mill versions used `cpu` as the limit. The limit of their containers is removed.
    """
    cgroup = state.labels.get(CGROUP_LABEL)
    cpu_max = state.labels.get(CPU_MAX_LABEL, "")
    if cgroup:
        limit_cpu(
            cgroup, cpu_quota_us(int(cpu_max)) if cpu_max.isdecimal() and int(cpu_max) else None
        )


def fix_running_container_root_permissions(state: ContainerState) -> None:
    """Make `/` of a running container accessible to all users, if a restrictive umask closed it.

    `/` has the mode of the overlay's upper directory, which is wrong if containerd ran with umask
    077.
    """
    if state.pid:
        with contextlib.suppress(OSError):
            fix_root_directory_mode(Path(f"/proc/{state.pid}/root/"))


async def clean_up_after_crash(client: ContainerdClient) -> list[str]:
    """Remove the orphaned tasks and stale snapshots that a crash left behind, and return their ids.

    Tasks without a record are visible only to List, so they get a temporary record for their
    removal. Call this at agent startup, while nothing else uses the namespace.
    """
    states = await list_containers(client)
    orphans = [state.id for state in states if not state.has_record]
    for container_id in orphans:
        await adopt_orphaned_task(client, container_id)
        await remove_container(client, container_id)
    recorded_ids = {state.id for state in states if state.has_record}
    keys = [key for key in await list_snapshots(client) if not key.startswith("sha256:")]
    stale = [key for key in keys if key.startswith(EXTRACT_PREFIX) or key not in recorded_ids]
    for key in stale:
        await remove_snapshot(client, key)
    return sorted({*orphans, *stale})


async def prepare_container(
    client: ContainerdClient, spec: ContainerSpec
) -> PreparedContainer | None:
    """Create the snapshot and record that `start_container` needs. An existing record is left
    unchanged, and None is returned.
    """
    async with _container_lock(client, spec.id):
        return await ensure_container_record(client, spec)


async def start_container(
    client: ContainerdClient,
    container_id: str,
    prepared: PreparedContainer | None = None,
    *,
    yields_memory: bool = False,
) -> int:
    """Ensure that a prepared container is running, and return its host pid.

    `prepared` saves reading back the record and snapshot that were just created.
    """
    async with _container_lock(client, container_id):
        for attempts_left in reversed(range(_MAX_CREATE_ATTEMPTS)):
            try:
                pid = await _create_task(client, container_id, prepared)
                break
            except RuntimeAlreadyExistsError:
                running_pid = await _reuse_existing_task(client, container_id)
                if running_pid is not None:
                    return running_pid
            except ContainerRuntimeError as error:
                if not _is_bundle_conflict(error) or not attempts_left:
                    raise
                await asyncio.sleep(_CREATE_RETRY_DELAY_S)
                if attempts_left == 1 and await _get_process(client, container_id) is None:
                    paths = daemon_paths(client.runc_root.parent)
                    await asyncio.to_thread(
                        remove_abandoned_task, paths, client.namespace, container_id
                    )
        else:
            raise ContainerRuntimeError(
                "cannot start the container: its containerd task keeps changing, "
                "so two agents may be managing it",
                at=container_id,
            )
        if yields_memory:
            # The program has not run yet, so all its processes inherit the score.
            mark_disposable(pid)
        await client.call_ignoring_cancellation(
            grpc_methods.TASK_START, pb.StartRequest(container_id=container_id)
        )
        return pid


def _is_bundle_conflict(error: ContainerRuntimeError) -> bool:
    """Return True if creating a task may have failed because an earlier attempt was interrupted.

    Both attempts use the same bundle directory. containerd either has not removed it yet, or
    removed it while the new shim was starting.
    """
    return "file exists" in error.what or (
        "failed to start shim" in error.what and "no such file or directory" in error.what
    )


async def _stop_task(
    client: ContainerdClient, container_id: str, grace_s: float
) -> ProcessExit | None:
    async with _container_lock(client, container_id):
        process = await _get_process(client, container_id)
    if process is None:
        return None
    if process.status == task_pb2.CREATED:
        # It never ran, so it has no signal handler, and Wait would hang until it starts.
        grace_s = 0.0
    exit_future = asyncio.ensure_future(wait_for_container(client, container_id))
    try:
        sent = load_sent_signal(get_sent_signal_path(client, container_id))
        is_running = process.status != task_pb2.STOPPED
        if grace_s > 0 and is_running:
            sent = await _send_stop_signal(client, container_id, process.pid, exit_future, grace_s)
            if sent is not None:
                await asyncio.wait({exit_future}, timeout=sent.at_s + grace_s - time.monotonic())
        has_sent_kill = is_running and not exit_future.done()
        if not exit_future.done():
            await signal_container(client, container_id, signal.SIGKILL, all_processes=True)
        end = await asyncio.wait_for(exit_future, _KILL_TIMEOUT_S)
        verdict = judge_stop(sent, end.code, end.at_ms, grace_s, has_sent_kill=has_sent_kill)
        return ProcessExit(end.code, end.at_ms, verdict if grace_s > 0 else None)
    except TimeoutError as error:
        hint = (
            "check the node's disks: a process that is blocked on I/O in the kernel cannot be "
            "killed"
        )
        raise ContainerRuntimeError(
            "the container is still running after SIGKILL", at=container_id, hint=hint
        ) from error
    except RuntimeNotFoundError:
        return None
    finally:
        exit_future.cancel()


async def _delete_container(client: ContainerdClient, container_id: str) -> None:
    async with _container_lock(client, container_id):
        with contextlib.suppress(RuntimeNotFoundError):
            request = pb.DeleteTaskRequest(container_id=container_id)
            await client.call_ignoring_cancellation(grpc_methods.TASK_DELETE, request)
        await preserve_anonymous_volumes(client, container_id)
        await rescue_written_files(client, container_id)
        with contextlib.suppress(RuntimeNotFoundError):
            delete_request = containers_pb2.DeleteContainerRequest(id=container_id)
            await client.call_ignoring_cancellation(grpc_methods.CONTAINER_DELETE, delete_request)
        await remove_snapshot(client, container_id)


async def _retry_on_dead_shim[T](operation: Callable[[], Awaitable[T]]) -> T:
    """Run `operation`, retrying until the daemon has noticed that the container's shim is dead."""
    for _ in range(_MAX_SHIM_ATTEMPTS):
        with contextlib.suppress(ShimDiedError):
            return await operation()
        await asyncio.sleep(_SHIM_RETRY_DELAY_S)
    return await operation()


def _container_lock(client: ContainerdClient, container_id: str) -> asyncio.Lock:
    """Return the lock to hold while creating or removing a container's snapshot, record or task."""
    return client.get_named_lock(f"container {container_id}")


async def _create_task(
    client: ContainerdClient, container_id: str, prepared: PreparedContainer | None
) -> int:
    if prepared is None:
        record, rootfs = await asyncio.gather(
            get_container_record(client, container_id), get_snapshot_mounts(client, container_id)
        )
    else:
        record = prepared.record
        rootfs = prepared.rootfs
    check_volume_dirs_not_replaced(record, rootfs)
    stdout = record.labels.get(STDOUT_LABEL, "")
    stderr = record.labels.get(STDERR_LABEL, "")
    stdin = record.labels.get(STDIN_LABEL, "")
    for fifo in filter(None, (stdin, stdout, stderr)):
        _ensure_fifo(fifo)
    request = pb.CreateTaskRequest(
        container_id=container_id,
        rootfs=rootfs,
        stdin=stdin,
        stdout=stdout,
        stderr=stderr,
        terminal=bool(stdin) and not stderr,
    )
    with _hold_fifos_open(stdout, stderr):
        return (await client.call_ignoring_cancellation(grpc_methods.TASK_CREATE, request)).pid


async def _reuse_existing_task(client: ContainerdClient, container_id: str) -> int | None:
    """Return the pid of the container's existing containerd task (its main process), starting it if
    necessary.

    Returns None if there is no task, or after deleting a stopped one.
    """
    process = await _get_process(client, container_id)
    if process is None:
        return None
    if process.status == task_pb2.CREATED:
        await client.call_ignoring_cancellation(
            grpc_methods.TASK_START, pb.StartRequest(container_id=container_id)
        )
        return process.pid
    if process.status != task_pb2.STOPPED:
        return process.pid
    with contextlib.suppress(RuntimeNotFoundError):
        await client.call_ignoring_cancellation(
            grpc_methods.TASK_DELETE, pb.DeleteTaskRequest(container_id=container_id)
        )
    return None


async def _get_process(client: ContainerdClient, container_id: str) -> task_pb2.Process | None:
    try:
        return (
            await client.call(grpc_methods.TASK_GET, pb.GetRequest(container_id=container_id))
        ).process
    except RuntimeNotFoundError:
        return None


async def _get_stop_signal(client: ContainerdClient, container_id: str) -> int:
    try:
        name = (await get_container_record(client, container_id)).labels.get(STOP_SIGNAL_LABEL, "")
    except RuntimeNotFoundError:
        name = ""
    return parse_signal(name)


def _ensure_fifo(path: str) -> None:
    """Create a FIFO at `path`, and reject any other kind of file: the shim would write to it, and
    nothing would read it.
    """
    with contextlib.suppress(FileExistsError):
        os.mkfifo(path, 0o600)
    if not stat.S_ISFIFO(Path(path).stat().st_mode):
        raise ContainerRuntimeError(
            "cannot capture the container's logs: the container's output path is not a FIFO",
            at=path,
            hint="remove the file at that path",
        )


@contextlib.contextmanager
def _hold_fifos_open(*fifos: str) -> Iterator[None]:
    """Keep the FIFOs open for reading, without reading, until the shim has opened them itself.

    The shim opens them for writing first, and fails after a few seconds if they have no reader.
    """
    with contextlib.ExitStack() as stack:
        for fifo in filter(None, fifos):
            stack.callback(os.close, os.open(fifo, os.O_RDONLY | os.O_NONBLOCK | os.O_CLOEXEC))
        yield


def _build_state(
    record: containers_pb2.Container, process: task_pb2.Process | None
) -> ContainerState:
    state = ContainerState(
        id=record.id, image=record.image, labels=dict(record.labels), status="prepared"
    )
    return (
        state
        if process is None
        else msgspec.structs.replace(state, **_process_state_fields(process))
    )


def _build_orphan_state(process: task_pb2.Process) -> ContainerState:
    state = ContainerState(id=process.id, image="", labels={}, status="", has_record=False)
    return msgspec.structs.replace(state, **_process_state_fields(process))


def _process_state_fields(process: task_pb2.Process) -> dict[str, Any]:
    stopped = process.status == task_pb2.STOPPED
    process_exit = (
        ProcessExit(process.exit_status, to_epoch_ms(process.exited_at)) if stopped else None
    )
    status = _STATUS_NAMES.get(process.status, "unknown")
    return {"status": status, "pid": process.pid, "exit": process_exit}


# -- container exits: one shared Wait per task, and the namespace's event stream -------------------

_WAIT_RETRY_DELAY_S = 0.2
"""The delay after a failed Wait call. The daemon restarts in less time."""


class ProcessExit(msgspec.Struct, frozen=True):
    """A process's exit: its exit code, or 128 + the signal number, and the time in milliseconds
    since the epoch. Only a stop with a grace period has a verdict.
    """

    code: int
    at_ms: int
    stop_verdict: StopVerdict | None = None


class ContainerExitEvent(msgspec.Struct, frozen=True):
    """An event reporting that a container's main process exited."""

    id: str
    exit: ProcessExit


class OomKillEvent(msgspec.Struct, frozen=True):
    """An event reporting that the kernel killed a process at the container's memory limit.

    It precedes the `ContainerExitEvent` that it causes. No exit event follows if only a child was
    killed.
    """

    id: str


type TaskEvent = ContainerExitEvent | OomKillEvent


async def wait_for_container(client: ContainerdClient, container_id: str) -> ProcessExit:
    """Wait for the container's main process to exit, and return the exit, even if it has already
    happened.

    The wait survives daemon restarts. All callers share one call, and cancelling a caller does not
    cancel it, because an interrupted Wait leaks memory in the shim. Raises `RuntimeNotFoundError`
    if the task does not exist.
    """
    shared_wait: asyncio.Future[ProcessExit] | None = client.shared_waits.get(container_id)
    if shared_wait is None:
        shared_wait = asyncio.ensure_future(wait_for_process(client, container_id))
        client.shared_waits[container_id] = shared_wait
        shared_wait.add_done_callback(lambda done: _drop_shared_wait(client, container_id, done))
    return await asyncio.shield(shared_wait)


async def stream_task_events(client: ContainerdClient) -> AsyncGenerator[TaskEvent]:
    """Yield the namespace's exit and OOM kill events from now on. Past events are not replayed.

    Subscribe first, then list the containers, then process events. Subscriptions are not
    acknowledged, so use `wait_for_container` and `cgroups.count_oom_kills` to detect events at that
    moment. Raises `RuntimeUnavailableError` if the daemon exits; the next call waits for it to
    return.
    """
    filters = [f'namespace=={client.namespace},topic=="/tasks/{kind}"' for kind in ("exit", "oom")]
    request = events_pb2.SubscribeRequest(filters=filters)
    async for envelope in client.call_streaming(grpc_methods.EVENT_SUBSCRIBE, request):
        event = parse_task_event(envelope)
        if event is not None:
            yield event


def parse_task_event(envelope: events_pb2.Envelope) -> TaskEvent | None:
    """Parse a containerd event. Return None unless it reports an OOM kill or the exit of a
    container's main process.

    containerd 1.6 omits the host from the type URL, which `Any.Unpack` rejects.
    """
    kind = envelope.event.type_url.rpartition("/")[2]
    value = envelope.event.value
    if kind == "containerd.events.TaskOOM":
        return OomKillEvent(task_events_pb2.TaskOOM.FromString(value).container_id)
    if kind != "containerd.events.TaskExit":
        return None
    task_exit = task_events_pb2.TaskExit.FromString(value)
    if task_exit.id != task_exit.container_id:  # the exit of an exec process
        return None
    return ContainerExitEvent(
        task_exit.container_id, ProcessExit(task_exit.exit_status, to_epoch_ms(task_exit.exited_at))
    )


def to_epoch_ms(timestamp: Timestamp) -> int:
    """Convert a timestamp to milliseconds since the epoch. containerd's zero time, meaning 'never',
    becomes 0.
    """
    return max(timestamp.ToMilliseconds(), 0)


async def wait_for_process(
    client: ContainerdClient, container_id: str, exec_id: str = ""
) -> ProcessExit:
    """Wait for a process in a container to exit, with a Wait call to containerd that other callers
    do not share.

    `exec_id` selects an exec process instead of the main one.
    """
    while True:
        request = pb.WaitRequest(container_id=container_id, exec_id=exec_id)
        try:
            response = await client.call(grpc_methods.TASK_WAIT, request, timeout_s=None)
        except RuntimeNotFoundError:
            raise
        except ContainerRuntimeError:
            # Losing the daemon or the shim says nothing about the process, so check its state.
            process_exit = await _poll_exit(client, container_id, exec_id)
            if process_exit is not None:
                return process_exit
            await asyncio.sleep(_WAIT_RETRY_DELAY_S)
        else:
            return ProcessExit(response.exit_status, to_epoch_ms(response.exited_at))


async def _poll_exit(
    client: ContainerdClient, container_id: str, exec_id: str
) -> ProcessExit | None:
    """Return the exit of a stopped process, or None if it is running or its state is unknown."""
    request = pb.GetRequest(container_id=container_id, exec_id=exec_id)
    try:
        response = await client.call(grpc_methods.TASK_GET, request)
    except RuntimeNotFoundError:
        raise
    except ContainerRuntimeError:
        return None
    process = response.process
    if process.status != task_pb2.STOPPED:
        return None
    return ProcessExit(process.exit_status, to_epoch_ms(process.exited_at))


def _drop_shared_wait(
    client: ContainerdClient, container_id: str, done: asyncio.Future[ProcessExit]
) -> None:
    if client.shared_waits.get(container_id) is done:
        del client.shared_waits[container_id]
    if not done.cancelled():
        done.exception()  # retrieve it, in case every waiter was cancelled


# -- delivering a signal exactly once --------------------------------------------------------------

_HANDLER_POLL_INTERVAL_S = 0.02
_WAKE_UP_TIMEOUT_S = 1.0
"""The time allowed for a process to leave sigtimedwait(2). Meanwhile, /proc shows no handler."""
_SIGNAL_RE = re.compile(
    r"(?P<number>\d{1,3})|(?:SIG)?(?P<name>[A-Z][A-Z0-9]*)(?P<off>[+-]\d{1,2})?", re.ASCII
)
_RUNC_INIT_PREFIX = "runc:["
"""The name prefix of runc's processes, until they exec the container's program."""

SIGNAL_HANDLER_TIMEOUT_S = 2.0
"""A program is assumed to have installed its signal handlers by this age."""


def parse_signal(name: str) -> int:
    """Parse a signal such as 'SIGQUIT', 'QUIT', '3' or 'SIGRTMIN+3'. Return SIGTERM if `name` is
    empty or invalid.
    """
    match = _SIGNAL_RE.fullmatch(name.strip().upper())
    if match is None:
        return signal.SIGTERM
    if match["number"]:
        signum = int(match["number"])
    elif match["name"] == "RTMIN":
        signum = signal.SIGRTMIN + int(match["off"] or 0)
    elif match["name"] == "RTMAX":
        signum = signal.SIGRTMAX + int(match["off"] or 0)
    else:
        signum = 0 if match["off"] else getattr(signal, f"SIG{match['name']}", 0)
    return signum if 1 <= signum <= signal.SIGRTMAX else signal.SIGTERM


async def _send_stop_signal(
    client: ContainerdClient,
    container_id: str,
    pid: int,
    exit_future: asyncio.Future[ProcessExit],
    grace_s: float,
) -> SentSignal | None:
    """Send the stop signal once the process has a handler for it, unless it was sent before.

    The kernel drops signals to a PID 1 that has no handler, as in its first milliseconds. A handled
    signal must not be repeated, because many programs quit immediately on the second one. Returns
    None if there is still no handler after SIGNAL_HANDLER_TIMEOUT_S or `grace_s`.
    """
    signum = await _get_stop_signal(client, container_id)
    path = get_sent_signal_path(client, container_id)
    started_at = time.monotonic()
    while (sent := load_sent_signal(path)) is None:
        waited_s = time.monotonic() - started_at
        has_handler = _handles_signal(pid, signum, may_be_waking=waited_s < _WAKE_UP_TIMEOUT_S)
        if has_handler:
            sent = SentSignal(signum, time.monotonic(), _program_catches_signal(pid, signum))
            save_sent_signal(path, sent)  # first, because the agent may die during the call
            try:
                await signal_container(client, container_id, signum, all_processes=False)
            except ContainerRuntimeError:
                path.unlink(missing_ok=True)
                raise
            break
        is_too_old = has_handler is False and process_age_s(pid) >= SIGNAL_HANDLER_TIMEOUT_S
        if is_too_old or waited_s >= grace_s or exit_future.done():
            break
        await asyncio.wait({exit_future}, timeout=_HANDLER_POLL_INTERVAL_S)
    return sent


def _program_catches_signal(pid: int, signum: int) -> bool:
    """Return True if the process or, for an init process, its child is known to have a handler.

    The exit code cannot show that, because uvicorn and Puma raise the signal again once they have
    finished. Node.js catches it even if the program has no handler.
    """
    if _has_signal(_read_process_status(pid).get("SigCgt", "0"), signum):
        return True
    try:
        child = int(Path(f"/proc/{pid}/task/{pid}/children").read_text().split()[0])
        is_nodejs = Path(f"/proc/{child}/exe").readlink().name in ("node", "nodejs")
    except OSError, IndexError:
        return False
    return not is_nodejs and _has_signal(_read_process_status(child).get("SigCgt", "0"), signum)


def _read_process_status(pid: int) -> dict[str, str]:
    """Return the fields of /proc/PID/status, or none if the process is gone."""
    try:
        # The kernel cuts the process's name after 15 bytes, even within a character.
        lines = Path(f"/proc/{pid}/status").read_text(errors="replace").splitlines()
    except OSError:
        return {}
    return dict(line.split(":", 1) for line in lines if ":" in line)


def _has_signal(hex_mask: str, signum: int) -> bool:
    return bool(int(hex_mask, 16) >> (signum - 1) & 1)


def _handles_signal(pid: int, signum: int, may_be_waking: bool) -> bool | None:
    """Return True if the process catches the signal, blocks it to read it later, or awaits it.

    Return None while the process is still runc: runc catches every signal, and the program would
    never receive it. With `may_be_waking`, also return None if it may be leaving sigtimedwait(2).
    """
    status_fields = _read_process_status(pid)
    if not status_fields:
        return True  # the process is gone, so its exit is about to be reported
    if status_fields["Name"].strip().startswith(_RUNC_INIT_PREFIX):
        return None
    if any(_has_signal(status_fields[name], signum) for name in ("SigCgt", "SigBlk")):
        return True
    # While tini or dumb-init waits in sigtimedwait(2), the kernel shows its signals as unblocked.
    wait_channel = "0"  # the value for a running process; some kernels lack the file
    with contextlib.suppress(OSError):
        wait_channel = Path(f"/proc/{pid}/wchan").read_text()
    if "sigtimedwait" in wait_channel:
        return True
    is_own_init = status_fields["Name"].strip() == Path(INIT_PATH).name
    if may_be_waking and (is_own_init or wait_channel == "0"):
        return None
    return is_own_init


async def signal_container(
    client: ContainerdClient, container_id: str, signum: int, *, all_processes: bool
) -> None:
    """Send a signal to the container's main process, or to all its processes. Does nothing if it is
    not running.
    """
    request = pb.KillRequest(container_id=container_id, signal=signum, all=all_processes)
    try:
        await client.call_ignoring_cancellation(grpc_methods.TASK_KILL, request)
    except RuntimeNotFoundError:
        pass  # already exited
    except ContainerRuntimeError as error:
        if "not running" not in error.what and "already finished" not in error.what:
            raise

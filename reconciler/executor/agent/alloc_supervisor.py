"""Supervise this node's allocations, each with an actor that applies requests and reports state."""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Iterable, Iterator
from itertools import count
from pathlib import Path

import msgspec
import structlog

from reconciler.errors import reports_full_disk
from reconciler.executor.agent.container_runtime_interface import (
    ContainerExit,
    ContainerNotRemovedError,
    ContainerRuntime,
    ContainerStartError,
    ExistingContainer,
)
from reconciler.executor.agent.dependency_gate import (
    DependencyGate,
    HealthyAllocs,
    HealthyAllocsQuery,
)
from reconciler.executor.agent.health_probes import (
    HealthTracker,
    ProbeResult,
    ProbeTarget,
    ResourceLimitViolationCounts,
    RunHttpProbe,
    next_probe_delay_ms,
    run_next_probe,
)
from reconciler.executor.agent.late_probes import LateProbeTracker
from reconciler.executor.agent.singleton_lease import read_lease_expiry, write_lease_expiry
from reconciler.executor.agent.start_permits import StartPermits
from reconciler.executor.agent.start_request_store import (
    list_allocs_not_stopped,
    load_start_requests,
    mark_as_stopped,
    save_start_request,
    take_planned_shutdown_mark,
)
from reconciler.executor.agent.volume_pauses import VolumePauses
from reconciler.executor.agent.wait_for_open_port import wait_for_open_port
from reconciler.executor.rpc.messages import TAIL_LINES, AgentReport, AllocReport, StartRequest
from reconciler.fsm.state_records import FailureKind
from reconciler.fsm.stop_verdict import EXIT_KILLED
from reconciler.util.aligned_timers import (
    shorten_to_any_tick,
    sleep_sharing_ticks,
    sleep_until_next_tick,
)
from reconciler.util.asyncio_helpers import completes_within, wait_for_first_completed
from reconciler.util.containment import contain, report_failure
from reconciler.util.files import sync_directory

log = structlog.get_logger()

MAX_CONCURRENT_STARTS = max(4, 2 * (os.cpu_count() or 1))
"""More concurrent starts would only compete for the same CPUs and all finish late."""
PAUSE_STARTS_TIMEOUT_S = 30.0
ACTOR_RETRY_DELAY_S = 0.5
LEASE_DURATION_S = 10.0
"""How long the lease lasts after an acknowledged heartbeat was sent (design: Living on)."""


class AllocSupervisor:
    """Supervises all allocations of this node.

    `sync_stop_mark` makes an allocation's stop mark durable, before its container is stopped.
    `make_room` frees a little space on a full disk, and returns True if a start may succeed now.
    """

    def __init__(
        self,
        runtime: ContainerRuntime,
        requests_dir: Path,
        send_report: Callable[[AgentReport], None],
        now: Callable[[], float],
        lease_s: float = LEASE_DURATION_S,
        sync_stop_mark: Callable[[str], Awaitable[None]] | None = None,
        make_room: Callable[[], bool] = lambda: False,
        dependencies: DependencyGate | None = None,
        lease_path: Path | None = None,
    ) -> None:
        self._dependencies = dependencies
        self._make_room = make_room
        self._sync_stop_mark = sync_stop_mark
        self._restartable: set[str] = set()
        """The allocations that a leader has started on this node and has not stopped."""
        self._missing: dict[str, int] = {}
        """Those among them whose container was gone at startup, with their local restarts."""
        self.shut_down_allocs: set[str] = set()
        """The allocations that a planned shutdown stops or has stopped, until they are back."""
        self._are_acks_required = False
        self._lease = SingletonLease(now, lease_path or lease_path_for(requests_dir), lease_s)
        self.start_permits = StartPermits(send_report, now)
        self._runtime = runtime
        self._requests_dir = requests_dir
        self._send_report = send_report
        self._now = now
        self._actors: dict[str, AllocRunner] = {}
        self._tasks: dict[str, asyncio.Task[None]] = {}
        self._group: asyncio.TaskGroup | None = None
        self._start_slots = asyncio.Semaphore(MAX_CONCURRENT_STARTS)
        self._is_shutting_down = False
        self._claimed: set[str] = set()
        self._pause_counts: Counter[str] = Counter()
        """Incremented when an allocation is paused and when it is resumed, so odd means paused."""
        self.on_pause_change: Callable[[], None] = lambda: None
        self.volume_pauses = VolumePauses()

    async def adopt_existing_containers(self, group: asyncio.TaskGroup) -> None:
        """Adopt the containers of a previous agent process. Call this once, before any request."""
        self._group = group
        self._requests_dir.mkdir(mode=0o700, parents=True, exist_ok=True)
        requests = load_start_requests(self._requests_dir)
        existing = {f.alloc: f for f in await self._runtime.recover_containers()}
        self._restartable = list_allocs_not_stopped(self._requests_dir)
        for path in sorted(self._requests_dir.iterdir()):
            # A container may be gone after a reboot or power cut. The leader then misses it in the
            # inventory and requests it again. A run-once container is reported as exited instead,
            # because it may already have run.
            request = requests.get(path.name)
            if path.name not in existing and request is not None and request.once:
                existing[path.name] = ExistingContainer(path.name, running=False)
            elif path.name in self._restartable and (path.name not in existing or request is None):
                self._missing[path.name] = request.local_restarts if request else 0
            elif path.name not in existing:
                path.unlink(missing_ok=True)
        if take_planned_shutdown_mark(self._requests_dir):
            self.shut_down_allocs = set(self._missing)
        for alloc in sorted(existing):
            with contain("allocation", alloc):
                self._adopt(alloc, requests.get(alloc), existing[alloc])

    def start(self, request: StartRequest) -> None:
        """Ensure that an allocation's container runs in the incarnation (numbered start) that the
        leader requested.
        """
        if self._is_shutting_down:
            return
        actor = self._actors.get(request.alloc)
        current = actor.request if actor is not None else None
        if local_restarts := self._count_local_restarts(request.alloc):
            request = msgspec.structs.replace(request, local_restarts=local_restarts)
        try:
            if current is None or request.restarts > current.restarts:
                self._save_start_request(request)
        except OSError as error:
            log.warning("order_unwritten", alloc=request.alloc, reason=str(error))
            self._send_report(
                AllocReport(
                    alloc=request.alloc,
                    phase="error",
                    restarts=request.restarts,
                    node_fault=True,
                    error=f"cannot save the allocation's start request to disk: {error}",
                )
            )
            return
        self._restartable.add(request.alloc)
        self._missing.pop(request.alloc, None)
        if request.alone:  # it succeeds any missing container, even if the local state lags
            self.forget_missing_containers(request.service)
        if actor is not None:
            actor.set_desired_state(request)
        else:
            self._launch(self._create_actor(request.alloc, request))

    def _save_start_request(self, request: StartRequest) -> None:
        for attempt in count(1):
            try:
                save_start_request(self._requests_dir, request)
                return
            except OSError as error:
                if not _can_retry_on_full_disk(error, attempt, self._make_room):
                    raise

    def restart_locally(
        self, request: StartRequest, reason: str, kind: FailureKind = "other"
    ) -> bool:
        """Start a service's allocation again without a leader, and return True if that is allowed.

        It must be one that a leader has started on this node and has not stopped.
        """
        alloc = request.alloc
        actor = self._actors.get(alloc)
        if self._is_shutting_down or alloc not in self._restartable:
            return False
        current = actor.request if actor is not None else request
        if current is None or current.once or current.leased:
            return False
        request = msgspec.structs.replace(
            request,
            restarts=max(request.restarts, current.restarts),
            local_restarts=self._count_local_restarts(alloc) + 1,
        )
        try:
            save_start_request(self._requests_dir, request)
        except OSError as error:  # the earlier request is enough to adopt the container
            log.warning("order_unwritten", alloc=alloc, reason=str(error))
        self._missing.pop(alloc, None)
        if actor is None:
            actor = self._create_actor(alloc, request)
            self._launch(actor)
        actor.restart(request, reason, kind)
        return True

    def forget_missing_containers(self, service: str = "") -> None:
        """Give up the allocations, of one service or of all, whose containers were gone at startup
        and that the leader has not requested again.
        """
        for alloc in list(self._missing):
            if service in ("", alloc.rpartition("-")[0]):
                self._forget_missing_container(alloc)

    def _forget_missing_container(self, alloc: str) -> None:
        del self._missing[alloc]
        self.shut_down_allocs.discard(alloc)
        self._restartable.discard(alloc)
        try:
            (self._requests_dir / alloc).unlink(missing_ok=True)
            sync_directory(self._requests_dir)
        except OSError as error:
            log.warning("stop_not_recorded", alloc=alloc, reason=str(error))

    def _count_local_restarts(self, alloc: str) -> int:
        actor = self._actors.get(alloc)
        if actor is not None and actor.request is not None:
            return actor.request.local_restarts
        return self._missing.get(alloc, 0)

    def stop(self, alloc: str, *, kill: bool, timeout_ms: int = 0) -> None:
        """Stop and remove an allocation. An unknown allocation is reported as absent.

        `timeout_ms` applies if it is longer than the container's own stop timeout.
        """
        if self._is_shutting_down:
            return
        if alloc in self._missing:
            self._forget_missing_container(alloc)
        actor = self._actors.get(alloc)
        if actor is None:
            self._send_report(AllocReport(alloc=alloc, phase="absent"))
            return
        self._restartable.discard(alloc)
        mark_as_stopped(self._requests_dir, alloc)
        actor.stop_timeout_ms = 0 if kill else max(actor.stop_timeout_ms, timeout_ms)
        actor.set_desired_state(None)

    def next_heartbeat_number(self) -> int:
        """Return the sequence number for a heartbeat that is sent now, or 0 if it needs no
        acknowledgement.
        """
        leased = any(actor.needs_lease for actor in self._actors.values())
        return self._lease.record_heartbeat() if leased or self._are_acks_required else 0

    def request_heartbeat_acks(self, *, required: bool) -> bool:
        """Set whether heartbeats need an acknowledgement even without a singleton. Return True if
        they did not until now.
        """
        was_required = self._are_acks_required
        self._are_acks_required = required
        return required and not was_required

    @property
    def last_acknowledged_age_s(self) -> float:
        """The seconds since the newest acknowledged heartbeat was sent; infinite if none was."""
        return self._lease.age_s

    def acknowledge_heartbeat(self, number: int) -> None:
        """Extend the node's lease (permission to run singletons), because a leader has received
        this heartbeat.
        """
        self._lease.acknowledge_heartbeat(number)

    def list_alloc_reports(self) -> tuple[AllocReport, ...]:
        """Return the current report of every allocation, sorted by ID."""
        return (
            ()
            if self._is_shutting_down
            else tuple(self._actors[a].report for a in sorted(self._actors))
        )

    def list_running_requests(self) -> list[StartRequest]:
        """Return the requests of the containers that run, and are not being stopped or replaced."""
        return [
            actor.request
            for actor in self._actors.values()
            if actor.request is not None
            and actor.report.phase == "running"
            and actor.report.restarts == actor.request.restarts
        ]

    async def list_healthy_allocs(self, _query: HealthyAllocsQuery) -> HealthyAllocs:
        """Return the allocations that pass their health check, for a dependent's node."""
        running = (report for report in self.list_alloc_reports() if report.phase == "running")
        return HealthyAllocs(tuple(report.alloc for report in running if report.healthy))

    async def probe_now(self, alloc: str) -> bool | None:
        """Return whether an allocation passes an extra probe, or None if it cannot be probed."""
        actor = self._actors.get(alloc)
        return await actor.probe_now() if actor else None

    async def read_tail(self, alloc: str, count: int) -> tuple[str, ...]:
        """Return an allocation's last log lines, or none once it and its secrets are removed."""
        actor = self._actors.get(alloc)
        lines = await actor.read_tail(count) if actor else ()
        return tuple(line[:MAX_TAIL_LINE_CHARS] for line in lines)

    def begin_shutdown(self) -> None:
        """Stop accepting requests and report all allocations as absent, so traffic moves elsewhere.

        Used when the machine shuts down. The process that stops the agent also stops the
        containers.
        """
        for alloc in sorted(self._actors):
            self._send_report(AllocReport(alloc=alloc, phase="absent", is_shutdown=True))
        self.shut_down_allocs.update(self._actors)
        self._is_shutting_down = True

    def asyncio_tasks(self) -> list[asyncio.Task[None]]:
        """Return the asyncio tasks that supervise the allocations. Cancelling them does not stop
        any container.
        """
        return list(self._tasks.values())

    @property
    def managed_containers(self) -> set[str]:
        """The IDs of all containers that belong to an allocation or are temporarily protected by
        `claim_container`.
        """
        return {*self._actors, *self._claimed}

    def remove_unmanaged_container(self, container: str) -> None:
        """Remove a container, unless this agent manages it."""
        if container not in self.managed_containers and not self._is_shutting_down:
            self._adopt(container, None, ExistingContainer(container, running=True))

    @contextlib.contextmanager
    def protect_temporary_container(self, container: str) -> Iterator[None]:
        """Keep a temporary container, which has no allocation, from being removed as a stray for
        the duration of the block.
        """
        self._claimed.add(container)
        try:
            yield
        finally:
            self._claimed.discard(container)

    @contextlib.contextmanager
    def mark_paused(self, allocs: Iterable[str]) -> Iterator[None]:
        """Mark allocations as paused for the duration of the block, so failed probes
        are ignored.
        """
        paused = tuple(allocs)
        self._pause_counts.update(paused)
        try:
            self.on_pause_change()
            yield
        finally:
            self._pause_counts.update(paused)
            self.on_pause_change()

    def list_volume_writers(self, folder: str) -> list[AllocRunner]:
        """Return the containers that can write to a volume, also while they start or stop.

        A container whose start request was lost may have any volume.
        """
        return [
            actor
            for _, actor in sorted(self._actors.items())
            if actor.has_container and (folder in actor.writable_folders or actor.is_stray)
        ]

    def list_paused_allocs(self) -> tuple[str, ...]:
        """Return the allocations that the agent has deliberately paused, sorted by ID."""
        return tuple(sorted(filter(self.is_paused, self._pause_counts)))

    @contextlib.asynccontextmanager
    async def pause_starts(self) -> AsyncIterator[None]:
        """Let no container start during the block. Wait for the starts in progress, unless they
        hang.
        """
        async with contextlib.AsyncExitStack() as slots:
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(PAUSE_STARTS_TIMEOUT_S):
                    for _ in range(MAX_CONCURRENT_STARTS):
                        await slots.enter_async_context(self._start_slots)
            yield

    def is_wanted(self, alloc: str) -> bool:
        """Return True if this node has the allocation, and has not been asked to stop it."""
        return alloc in self._actors and self._actors[alloc].request is not None

    def is_paused(self, alloc: str) -> bool:
        """Return True if the agent has deliberately paused this allocation."""
        return self._pause_counts[alloc] % 2 == 1

    def _adopt(self, alloc: str, request: StartRequest | None, existing: ExistingContainer) -> None:
        actor = self._create_actor(alloc, request)
        actor.has_container = existing.running
        if request is None:
            # Without its start request, a container cannot be probed or restarted. Stop it; the
            # leader requests it again if it is still needed.
            actor.is_stray = True
        elif existing.running:
            actor.running_incarnation = request.restarts
            actor.started_at = self._now() - existing.age_s
            actor.volumes = existing.volumes
            actor.report = AllocReport(
                alloc=alloc, phase="running", restarts=request.restarts, volumes=existing.volumes
            )
        else:
            actor.ended_incarnation = request.restarts
            exit_status = existing.exit
            actor.report = AllocReport(
                alloc=alloc,
                phase="exited",
                restarts=request.restarts,
                exit_code=exit_status.code if exit_status else None,
                oom=exit_status.oom if exit_status else False,
                timed_out=exit_status is not None
                and exit_status.code != 0
                and _has_exited_after_timeout(request, exit_status) is True,
            )
        actor.report = actor.with_local_restarts(actor.report)
        self._launch(actor)

    def _launch(self, actor: AllocRunner) -> None:
        assert self._group is not None, "recover comes first"
        self._tasks[actor.alloc] = self._group.create_task(self._run_actor(actor))

    def _create_actor(self, alloc: str, request: StartRequest | None) -> AllocRunner:
        initial_report = AllocReport(alloc=alloc, phase="starting")
        actor = AllocRunner(
            alloc,
            request,
            self._runtime,
            self._forward_report,
            self._now,
            initial_report,
            self._start_slots,
            self._has_other_container,
            self._lease,
            self._pause_counts,
            self._make_room,
            self.start_permits,
            self.volume_pauses,
            None if request is not None and request.once else self._sync_stop_mark,
            self._dependencies,
        )
        if request is not None:
            actor.record_container_settings(request)
        self._actors[alloc] = actor
        return actor

    def _has_other_container(self, service: str, except_alloc: str) -> bool:
        return any(
            actor.has_container
            and actor.alloc != except_alloc
            and actor.alloc.rpartition("-")[0] == service
            and not (actor.request is not None and actor.request.once)
            for actor in self._actors.values()
        )

    def _forward_report(self, report: AllocReport) -> None:
        if not self._is_shutting_down:
            if not report.is_coming_up:
                self.shut_down_allocs.discard(report.alloc)
            if report.phase == "exited" and report.was_node_full:
                # The exit may fail a deploy, whose outcome must name all OOM-killed containers.
                for request in self.list_running_requests():
                    if read_hits := self._runtime.get_health_probe_target(request).limit_hits:
                        self._actors[request.alloc].report_limit_hits(read_hits())
            self._send_report(report)

    async def _run_actor(self, actor: AllocRunner) -> None:
        alloc = actor.alloc
        while True:
            try:
                await actor.run()
                break
            except Exception as error:
                # One actor's failure must not take down the node and all other actors.
                log.exception("actor_failed", alloc=alloc)
                report_failure("allocation", alloc, error)
                await asyncio.sleep(ACTOR_RETRY_DELAY_S)
        if alloc not in self._missing:
            self._restartable.discard(alloc)
            with contextlib.suppress(OSError):  # the disk may be read-only
                (self._requests_dir / alloc).unlink()
        self._actors.pop(alloc, None)
        self._tasks.pop(alloc, None)


# -- allocation actors -----------------------------------------------------------------------------

MAX_FULL_DISK_ATTEMPTS, FULL_DISK_RETRY_DELAY_S = 8, 0.25
"""The program that filled the disk may take the freed space, until the node has paused it."""
MAX_TAIL_LINE_CHARS = 1_000
TAIL_REPORT_INTERVAL_MS = 1_000
"""The minimum interval between reports of an unhealthy container's output. The cause is often
logged after the first failed probe.
"""
LIMITS_POLL_INTERVAL_S = 6.0
"""The kernel's counters are polled because containerd's events miss the process limit, and
everything that happens while the agent is down."""
MAX_OVERDUE_PROBE_MS = 10_000
"""Limits a deploy's final probe after `startup` has passed, because `timeout` may be minutes."""
STOP_RETRY_DELAY_S = 2.0
EXCLUSIVE_POLL_INTERVAL_S = 0.05


class AllocRunner(msgspec.Struct):
    """Drives one allocation towards its latest request, and reports its state.

    `request` is None if the allocation should be removed. `has_container` is also true just before
    a start. `lease` is the node's lease, which applies if the request is `leased`.
    """

    alloc: str
    request: StartRequest | None
    runtime: ContainerRuntime
    send_report: Callable[[AllocReport], None]
    now: Callable[[], float]
    report: AllocReport
    start_slots: asyncio.Semaphore
    has_other_container: Callable[[str, str], bool]
    lease: SingletonLease
    pause_counts: Counter[str]
    make_room: Callable[[], bool]
    permits: StartPermits
    volume_pauses: VolumePauses
    sync_stop_mark: Callable[[str], Awaitable[None]] | None = None
    dependencies: DependencyGate | None = None
    local_restart_reason: str = ""
    local_restart_kind: FailureKind | None = None
    is_restart_due: bool = False
    has_container: bool = False
    is_starting: bool = False
    """The runtime is creating the container."""
    is_stray: bool = False
    """The container was adopted without its start request."""
    writable_folders: frozenset[str] = frozenset()
    """The directories of the volumes that any of its containers has mounted for writing."""
    running_incarnation: int = -1
    ended_incarnation: int = -1
    volumes: tuple[str, ...] = ()
    started_at: float = 0.0
    timed_out: bool = False
    reported_tail: tuple[str, ...] = ()
    """The last log lines that were reported to the leader."""
    limit_hits: ResourceLimitViolationCounts = ResourceLimitViolationCounts()
    stop_timeout_ms: int = 10_000
    is_container_leased: bool = False
    health: HealthTracker | None = None
    """The results of the running container's probes."""
    _changed: asyncio.Event = msgspec.field(default_factory=asyncio.Event)

    def record_container_settings(self, request: StartRequest) -> None:
        """Keep the settings that a container's stop needs, after its request has been replaced."""
        self.stop_timeout_ms = request.stop_timeout_ms
        self.is_container_leased = request.leased
        self.writable_folders |= _find_writable_folders(request)

    @property
    def is_settled(self) -> bool:
        """Whether the container is neither stopping nor waiting for its first health result."""
        if self.request is None:
            return False
        return (
            self.request.once or self.report.phase != "running" or self.report.healthy is not None
        )

    @property
    def needs_lease(self) -> bool:
        """Whether this is a singleton, which is killed if the lease expires, even during a stop."""
        return self.is_container_leased or (self.request is not None and self.request.leased)

    def set_desired_state(self, request: StartRequest | None) -> None:
        """Accept the leader's newer request to start or remove this allocation. A repeated request
        only resends the current status report.
        """
        current = self.request
        if request is not None and current is not None and request.restarts <= current.restarts:
            self.send_report(self.report)
            return
        self.request = request
        self.local_restart_reason = ""
        self.local_restart_kind = None
        self.is_restart_due = False
        self._changed.set()

    def restart(self, request: StartRequest, reason: str, kind: FailureKind) -> None:
        """Replace the container without a new incarnation, which only a leader may number."""
        self.request = request
        self.local_restart_reason = reason
        self.local_restart_kind = kind
        self.is_restart_due = True
        self.report = self.with_local_restarts(
            AllocReport(alloc=self.alloc, phase="starting", restarts=request.restarts)
        )
        self._changed.set()

    def with_local_restarts(self, report: AllocReport) -> AllocReport:
        """Return the report with the number of local restarts, and the last one's reason."""
        if self.request is None or not self.request.local_restarts:
            return report
        return msgspec.structs.replace(
            report,
            local_restarts=self.request.local_restarts,
            local_restart_reason=self.local_restart_reason,
            local_restart_kind=self.local_restart_kind,
        )

    async def run(self) -> None:
        """Reconcile the allocation until it has been removed."""
        while True:
            self._changed.clear()
            request = self.request
            if self.is_restart_due:
                self.is_restart_due, self.running_incarnation, self.ended_incarnation = (
                    False,
                    -1,
                    -1,
                )
            if request is None:
                # A frozen container could not use its time to stop.
                if self.stop_timeout_ms and not await self._wait_for_thaw():
                    continue
                await self._stop(self.stop_timeout_ms / 1000)
                if self.request is None:
                    return
                self.running_incarnation = (
                    self.ended_incarnation
                ) = -1  # requested again while it was being stopped
                continue
            if (
                self.running_incarnation < request.restarts
                and self.ended_incarnation < request.restarts
            ):
                await self._start(request)
            elif self.running_incarnation >= request.restarts:
                await self._monitor(request)
            else:
                await self._changed.wait()

    def _publish_report(self, report: AllocReport) -> None:
        if self.is_restart_due:
            return  # it describes the container that is about to be replaced
        report = self.with_local_restarts(report)
        if report.phase == "running":
            report = msgspec.structs.replace(report, volumes=self.volumes)
        if report.phase in ("running", "exited"):
            report = msgspec.structs.replace(
                report,
                oom_kills=self.limit_hits.oom_kills,
                refused_forks=self.limit_hits.refused_forks,
                was_node_full=self.limit_hits.was_node_full,
            )
        self.report = report
        self.send_report(report)

    async def _start(self, request: StartRequest) -> None:
        if request.depends_on and not await self._wait_unless_superseded(
            self._wait_for_dependencies(request)
        ):
            return
        if request.alone and not await self._wait_until_exclusive(request):
            return
        self.writable_folders |= _find_writable_folders(request)
        if not await self._wait_for_thaw():
            return
        if request.leased and not await self._wait_unless_superseded(self.lease.wait_until_held()):
            return
        if request.needs_permit and not await self._wait_unless_superseded(
            self.permits.wait_for_permit(self.alloc)
        ):
            return
        has_slot = await self._acquire_start_slot()
        is_permitted = not request.needs_permit or self.permits.use_permit(self.alloc)
        if not has_slot:
            return
        try:
            # Otherwise the caller tries again.
            if is_permitted and not self.volume_pauses.is_any_paused(self.writable_folders):
                self.is_starting = True
                await self._start_now(request)
        finally:
            self.is_starting = False
            self.start_slots.release()

    async def _wait_for_thaw(self) -> bool:
        """Wait while a backup has paused a volume of the container. Return False if another request
        arrives first.
        """
        if not self.volume_pauses.is_any_paused(self.writable_folders):
            return True
        return await self._wait_unless_superseded(
            self.volume_pauses.wait_for_thaw(self.writable_folders)
        )

    async def _wait_for_dependencies(self, request: StartRequest) -> None:
        def report_wait(detail: str) -> None:
            self._publish_report(
                AllocReport(
                    alloc=self.alloc, phase="starting", restarts=request.restarts, detail=detail
                )
            )

        if self.dependencies is not None:
            with contain("allocation", self.alloc):
                if request.leased and self.running_incarnation >= 0:
                    # Nothing would stop the unhealthy container if the lease expired meanwhile.
                    timeout_ms = max(self.stop_timeout_ms, request.stop_timeout_ms)
                    await self.runtime.terminate(self.alloc, timeout_ms / 1000)
                await self.dependencies.wait(request, report_wait)

    async def _wait_until_exclusive(self, request: StartRequest) -> bool:
        """Wait until no other container of the service is on this node; an abandoned one may still
        be stopping. Return False if another request arrives first.
        """
        while self.has_other_container(request.service, self.alloc):
            if await completes_within(EXCLUSIVE_POLL_INTERVAL_S, self._changed.wait()):
                return False
        self.has_container = True  # set before any await, so that only one of two waiters proceeds
        return True

    async def _wait_unless_superseded(self, condition: Coroutine[None, None, None]) -> bool:
        """Wait for `condition`. Return False if another request arrives first."""
        wait_task = asyncio.create_task(condition)
        await wait_for_first_completed(wait_task, self._changed.wait())
        return wait_task.done()

    async def _acquire_start_slot(self) -> bool:
        """Wait until the node's limit on concurrent container starts allows this one. Return False
        if another request arrives first.
        """
        acquire_task = asyncio.create_task(self.start_slots.acquire())
        changed = asyncio.create_task(self._changed.wait())
        acquired = False
        try:
            await asyncio.wait({acquire_task, changed}, return_when=asyncio.FIRST_COMPLETED)
            acquired = acquire_task.done()
        finally:
            changed.cancel()
            if not acquired:  # release the slot as soon as it is acquired
                acquire_task.add_done_callback(lambda _: self.start_slots.release())
        return acquired

    async def _start_now(self, request: StartRequest) -> None:
        self.has_container, self.limit_hits = True, ResourceLimitViolationCounts()
        self._publish_report(
            AllocReport(alloc=self.alloc, phase="starting", restarts=request.restarts)
        )
        try:
            self.volumes = await self._start_container(request)
        except ContainerStartError as failure:
            log.warning("start_failed", alloc=self.alloc, reason=failure.what)
            self._report_start_failure(request, failure.what, node_fault=failure.node_fault)
            return
        except Exception as error:
            log.exception("start_broke", alloc=self.alloc)
            self._report_start_failure(request, str(error), node_fault=True)
            return
        if self.request is not None:  # otherwise a stop has already set its timeout
            self.record_container_settings(request)
        self.running_incarnation = request.restarts
        self.started_at = self.now()
        self._publish_report(
            AllocReport(alloc=self.alloc, phase="running", restarts=request.restarts)
        )

    async def _start_container(self, request: StartRequest) -> tuple[str, ...]:
        if self.stop_timeout_ms > request.stop_timeout_ms:  # the start stops the earlier container
            request = msgspec.structs.replace(request, stop_timeout_ms=self.stop_timeout_ms)
        attempt = 0
        while True:
            attempt += 1
            try:
                return await self.runtime.start(request)
            except ContainerStartError as error:
                if request.once or not _can_retry_on_full_disk(error, attempt, self.make_room):
                    raise
            await asyncio.sleep(FULL_DISK_RETRY_DELAY_S)

    def _report_start_failure(
        self, request: StartRequest, reason: str, *, node_fault: bool
    ) -> None:
        self.ended_incarnation = request.restarts
        self._publish_report(
            AllocReport(
                alloc=self.alloc,
                phase="error",
                restarts=request.restarts,
                error=reason,
                node_fault=node_fault,
            )
        )

    async def _monitor(self, request: StartRequest) -> None:
        """Probe the container until it exits, its lease expires or another request arrives."""
        wait_task = asyncio.create_task(self.runtime.wait_for_exit(self.alloc))
        self.health = HealthTracker(request.probe)
        probe_task = asyncio.create_task(self._probe_loop(request, self.health))
        timeout_task = asyncio.create_task(self._enforce_timeout(request))
        changed = asyncio.create_task(self._changed.wait())
        expiry_task = asyncio.create_task(
            self.lease.wait_until_expired() if request.leased else _wait_forever()
        )
        read_hits = self.runtime.get_health_probe_target(request).limit_hits
        tasks = [wait_task, probe_task, timeout_task, changed, expiry_task]
        if read_hits is not None:
            tasks.append(asyncio.create_task(self._watch_limits(read_hits)))
        try:
            await asyncio.wait(
                {wait_task, changed, expiry_task}, return_when=asyncio.FIRST_COMPLETED
            )
            if wait_task.done():
                probe_task.cancel()  # no probe result may count while the last lines are collected
                self.limit_hits = read_hits() if read_hits else self.limit_hits
                await self._report_exit(request, wait_task.result())
            elif expiry_task.done():
                await self._stop_on_lease_expiry(request)
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    async def _watch_limits(self, read_hits: Callable[[], ResourceLimitViolationCounts]) -> None:
        """Report when the container hits a limit, which its first process may well survive."""
        while True:
            await sleep_until_next_tick(LIMITS_POLL_INTERVAL_S)
            self.report_limit_hits(read_hits())

    def report_limit_hits(self, hits: ResourceLimitViolationCounts) -> None:
        if hits != self.limit_hits:
            self.limit_hits = hits
            self._publish_report(self.report)

    async def _enforce_timeout(self, request: StartRequest) -> None:
        """Terminate the container when it exceeds its timeout, even without a leader."""
        if not request.timeout_ms:
            return
        await asyncio.sleep(request.timeout_ms / 1000 - (self.now() - self.started_at))
        self.timed_out = True
        log.warning("alloc_timed_out", alloc=self.alloc)
        while True:
            try:
                await self.runtime.terminate(self.alloc, request.stop_timeout_ms / 1000)
            except Exception:
                log.exception("stop_failed", alloc=self.alloc)
            await asyncio.sleep(STOP_RETRY_DELAY_S)

    async def _stop_on_lease_expiry(self, request: StartRequest) -> None:
        """Stop a singleton whose lease has expired, since a replacement may soon
        start elsewhere.
        """
        log.warning("singleton_gives_way", alloc=self.alloc)
        tail = await self.read_tail()
        await self._remove_container(min(LEASE_EXPIRY_GRACE_S, request.stop_timeout_ms / 1000))
        self.running_incarnation, self.ended_incarnation = -1, request.restarts
        self._publish_report(
            AllocReport(
                alloc=self.alloc,
                phase="exited",
                restarts=request.restarts,
                tail=tail,
                error="stopped because its node lost contact with the leader",
            )
        )

    async def _report_exit(self, request: StartRequest, exit_status: ContainerExit) -> None:
        self.running_incarnation, self.ended_incarnation, self.has_container = (
            -1,
            request.restarts,
            False,
        )
        log.info("alloc_exited", alloc=self.alloc, code=exit_status.code, oom=exit_status.oom)
        since_start_s = self.now() - self.started_at
        self._publish_report(
            AllocReport(
                alloc=self.alloc,
                phase="exited",
                restarts=request.restarts,
                exit_code=exit_status.code,
                oom=exit_status.oom,
                tail=await self.read_tail(),
                # The timer of an agent that was frozen fires before it learns of an earlier exit.
                timed_out=self.timed_out
                and _has_exited_after_timeout(request, exit_status) is not False,
                since_start_s=since_start_s,
                healthy=self.report.healthy,
            )
        )

    async def read_tail(self, count: int = TAIL_LINES) -> tuple[str, ...]:
        """Return the last log lines, or none on an error, because reporting the exit
        matters more.
        """
        try:
            return await self.runtime.read_last_log_lines(self.alloc, count)
        except Exception:
            log.exception("tail_failed", alloc=self.alloc)
            return ()

    async def _probe_loop(self, request: StartRequest, tracker: HealthTracker) -> None:
        late = LateProbeTracker(request.probe, self.now, lambda: self._report_responses(late))
        try:
            await self._probe_repeatedly(request, tracker, late)
        finally:
            late.reset()

    async def _probe_repeatedly(
        self, request: StartRequest, tracker: HealthTracker, late: LateProbeTracker
    ) -> None:
        probe = request.probe
        target = self.runtime.get_health_probe_target(request)
        if probe.startup and target.has_passed_startup():
            tracker.stage = "first_pass"
            self._publish_report(msgspec.structs.replace(self.report, awaits_first_pass=True))
        detail = ""
        reported_ms = 0
        awaits_port = target.can_poll_port and target.port is not None and probe.kind != "running"
        if (probe.kind == "command" or probe.startup) and self.dependencies is not None:
            await self.dependencies.wait_for_own_names(self.alloc)
        while True:
            since_ms = round((self.now() - self.started_at) * 1000)
            eager = tracker.healthy is None or since_ms < probe.eager_ms
            delay_s = next_probe_delay_ms(probe, since_ms, eager) / 1000
            if awaits_port and tracker.healthy is None:
                awaits_port = not await wait_for_open_port(target, since_ms / 1000, delay_s)
            else:
                await sleep_sharing_ticks(shorten_to_any_tick(delay_s))
            pause_count = self.pause_counts[self.alloc]
            result = await self._probe_once(target, tracker, late.run)
            if pause_count % 2 or pause_count != self.pause_counts[self.alloc]:
                continue  # it was paused during the probe and could not respond
            since_ms = round((self.now() - self.started_at) * 1000)
            if tracker.stage == "startup" and result.passed:
                target.record_startup_pass()
            if (
                tracker.record_probe_result(result, since_ms)
                or result.detail != detail
                or tracker.cannot_run_startup != self.report.cannot_run_startup
            ):
                if tracker.healthy:
                    late.has_been_healthy = True
                    # An adopted container was healthy by its deadline, or it would be gone.
                    target.on_healthy(max(0, since_ms - probe.deadline_ms) / 1000)
                detail = result.detail
                reported_ms = since_ms
                await self._report_health(request, tracker, result, since_ms, late)
            elif (
                not tracker.healthy
                and since_ms - reported_ms >= TAIL_REPORT_INTERVAL_MS
                and self.reported_tail != await self.read_tail()
            ):
                reported_ms = since_ms
                await self._report_health(request, tracker, result, since_ms, late)
            else:
                self._report_responses(late)

    def _report_responses(self, late: LateProbeTracker) -> None:
        """Report a change in how a container responds to its probes."""
        if (report := _with_responses(self.report, late)) != self.report:
            self._publish_report(report)

    async def probe_now(self) -> bool | None:
        """Run an extra probe, and return whether it passed, or None if that is unknown.

        The probe does not count towards `unhealthy`, which would shorten the tolerated outage.
        """
        request = self.request
        pause_count = self.pause_counts[self.alloc]
        if request is None or not self.health or self.report.phase != "running" or pause_count % 2:
            return None
        target = self.runtime.get_health_probe_target(request)
        tracker = msgspec.structs.replace(self.health)
        if tracker.stage == "first_pass":
            timeout_ms = min(tracker.probe.timeout_ms, MAX_OVERDUE_PROBE_MS)
            tracker.probe = msgspec.structs.replace(tracker.probe, timeout_ms=timeout_ms)
        result = await self._probe_once(target, tracker)
        if tracker.stage == "startup" and result.passed:
            tracker.stage = "first_pass"
            result = await self._probe_once(target, tracker)
        was_paused = pause_count != self.pause_counts[self.alloc]
        return None if was_paused or result.is_node_fault else result.passed

    async def _probe_once(
        self,
        target: ProbeTarget,
        tracker: HealthTracker,
        run_http: RunHttpProbe | None = None,
    ) -> ProbeResult:
        """Run one probe. An exception counts as a failed probe, since nothing would restart the
        loop.
        """
        since_ms = round((self.now() - self.started_at) * 1000)
        try:
            return await run_next_probe(tracker, target, since_ms, run_http)
        except Exception as error:
            log.exception("probe_failed", alloc=self.alloc)
            return ProbeResult(False, f"cannot run the health check: {error}")

    async def _report_health(
        self,
        request: StartRequest,
        tracker: HealthTracker,
        result: ProbeResult,
        since_ms: int,
        late: LateProbeTracker,
    ) -> None:
        is_healthy = tracker.healthy is True
        tail = self.reported_tail = () if is_healthy else await self.read_tail()
        report = AllocReport(
            alloc=self.alloc,
            phase="running",
            restarts=request.restarts,
            healthy=tracker.healthy,
            detail=result.description,
            since_start_s=since_ms / 1000,
            tail=tail,
            refuses=result.connection_refused,
            probe_timed_out=result.timed_out,
            awaits_first_pass=tracker.stage == "first_pass",
            has_failed_probe=tracker.failures > 0,
            cannot_run_startup=tracker.cannot_run_startup,
        )
        self._publish_report(_with_responses(report, late))

    async def _stop(self, grace_s: float) -> None:
        if self.sync_stop_mark is not None:
            await self.sync_stop_mark(self.alloc)
        exit_status = await self._remove_container(grace_s)
        killed = (
            self.running_incarnation >= 0
            and grace_s > 0
            and exit_status is not None
            and exit_status.code == EXIT_KILLED
        )
        verdict = exit_status.stop_verdict if exit_status else None
        self._publish_report(
            AllocReport(alloc=self.alloc, phase="absent", timed_out=killed, stop_verdict=verdict)
        )

    async def _remove_container(self, grace_s: float) -> ContainerExit | None:
        while True:
            try:
                exit_status = await self.runtime.stop(self.alloc, grace_s)
                break
            except Exception as error:
                log.exception("stop_failed", alloc=self.alloc)
                if isinstance(error, ContainerNotRemovedError) and self.request is None:
                    # A move must not wait for a failing disk. Each retry also reaches a new leader.
                    self._publish_report(AllocReport(alloc=self.alloc, phase="absent"))
                await asyncio.sleep(STOP_RETRY_DELAY_S)
        self.has_container = False
        return exit_status


def _find_writable_folders(request: StartRequest) -> set[str]:
    return {mount.folder for mount in request.mounts if not mount.read_only}


def _with_responses(report: AllocReport, late: LateProbeTracker) -> AllocReport:
    if report.healthy:
        return msgspec.structs.replace(report, has_passed_late=late.is_busy)
    return msgspec.structs.replace(report, responds=late.responds, is_busy=late.is_busy)


def _has_exited_after_timeout(request: StartRequest, exit_status: ContainerExit) -> bool | None:
    """Return whether a run exited only after its timeout, or None if that is not known."""
    if exit_status.time_left_s is None:
        return None
    return exit_status.time_left_s <= request.stop_timeout_ms / 1000


def _can_retry_on_full_disk(error: Exception, attempt: int, make_room: Callable[[], bool]) -> bool:
    """Return True if a start ran out of disk space, and has been given some."""
    return reports_full_disk(str(error)) and attempt < MAX_FULL_DISK_ATTEMPTS and make_room()


async def _wait_forever() -> None:
    await asyncio.Event().wait()


# -- the singleton lease ---------------------------------------------------------------------------

LEASE_EXPIRY_GRACE_S = 3.0
"""The time from TERM to KILL when the lease expires. The spec's timeout may be too long for that.
"""
MAX_TRACKED_HEARTBEATS = 64


class SingletonLease:
    """A node's time-limited permission to run singletons (services that must never run twice at
    once).

    The expiry is saved at `path` to survive a restart. The leader restarts a node's singletons
    elsewhere after 15 s without a heartbeat. So the node stops them before then, unless a leader
    acknowledges a heartbeat. The lease is counted from when the heartbeat was sent, so any delay
    shortens it.
    """

    def __init__(
        self, now: Callable[[], float], path: Path, lease_s: float = LEASE_DURATION_S
    ) -> None:
        self._now = now
        self._path = path
        self._lease_s = lease_s
        self._heartbeat_count = 0
        self._sent_at: dict[int, float] = {}
        self._extended = asyncio.Event()
        self.expires_at = min(read_lease_expiry(path), now() + lease_s)

    @property
    def remaining_s(self) -> float:
        """The seconds until the lease expires; zero or negative if it has expired."""
        return self.expires_at - self._now()

    @property
    def age_s(self) -> float:
        """The seconds since the heartbeat that last extended the lease was sent."""
        return self._lease_s - self.remaining_s

    def record_heartbeat(self) -> int:
        """Record the send time of a new heartbeat, and return its number."""
        self._heartbeat_count += 1
        self._sent_at[self._heartbeat_count] = self._now()
        self._sent_at.pop(self._heartbeat_count - MAX_TRACKED_HEARTBEATS, None)
        return self._heartbeat_count

    def acknowledge_heartbeat(self, number: int) -> None:
        """Extend the lease, because a confirmed leader has received this heartbeat."""
        expires_at = self._sent_at.get(number, float("-inf")) + self._lease_s
        if expires_at > self.expires_at:
            self.expires_at = expires_at
            self._save()
            self._extended.set()
            self._extended = asyncio.Event()

    async def wait_until_held(self) -> None:
        """Wait until more than half of the lease remains, which is enough time for a start."""
        while self.remaining_s <= self._lease_s / 2:
            await self._extended.wait()

    async def wait_until_expired(self) -> None:
        """Wait until the lease has expired."""
        while self.remaining_s > 0:  # noqa: ASYNC110  # no event signals the expiry
            await asyncio.sleep(self.remaining_s)

    def _save(self) -> None:
        try:
            write_lease_expiry(self._path, self.expires_at)
        except OSError as error:
            log.warning("lease_not_kept", path=str(self._path), reason=str(error))


def lease_path_for(requests_dir: Path) -> Path:
    """Return the path of a node's lease file, next to its directory of start requests."""
    return requests_dir.with_name(f"{requests_dir.name}.lease")

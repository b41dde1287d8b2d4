"""Collect a node's metrics: requests per host from the access log, and resource usage.

The last day is kept as small time series in memory, and saved to disk to survive an upgrade.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
import shutil
from array import array
from bisect import bisect_left
from collections.abc import Awaitable, Callable, Iterator, Mapping, Sequence
from datetime import datetime
from pathlib import Path

import msgspec

from reconciler.errors import MillError
from reconciler.executor.agent.http_error_counts import (
    RecentResponseCounter,
    ResponseCountsQuery,
    ResponseCountsReport,
)
from reconciler.executor.agent.logfile import LOG_FILE_NAMES, LogFollower, parse_log_lines
from reconciler.executor.agent.request_outcomes import AccessLogEntry
from reconciler.executor.rpc.messages import MachineUsage
from reconciler.executor.rpc.peer_client import RpcMethod
from reconciler.fsm.certificate_hosts import live_service_specs
from reconciler.fsm.state import State
from reconciler.util.aligned_timers import sleep_until_next_tick, time_to_next_tick_s
from reconciler.util.asyncio_helpers import completes_within
from reconciler.util.clock import Clock, format_rfc3339
from reconciler.util.files import read_kernel_file, write_private_file
from reconciler.versioned_structs import DECODE_ERRORS

STEP_DURATION_S, STEPS_PER_DAY = 300, 288
"""Time series cover one day, with a point every five minutes."""
RECENT_STEP_DURATION_S = 15
"""A second set of series has as many points, so it covers 72 minutes."""
SAMPLE_INTERVAL_S, MAX_SAMPLE_AGE_S = 10.0, 1.0
"""How often resource usage is sampled, and the maximum age of a sample in a response."""
ACCESS_LOG_POLL_INTERVAL_S = 2.0
MAX_CATCH_UP_S = 0.2
"""How long a query for response counts waits for the newest lines of the access log."""
REPLAY_WINDOW_MS = 600_000
"""How much of the access log is read again at a start, so that `watch_errors` survives it."""
MAX_SERIES = 1_000
"""The maximum number of hosts, and of services, with a time series. Each takes 7 KB."""
LATENCY_BUCKETS_MS = (5, 10, 25, 50, 100, 250, 500, 1_000, 2_500, 5_000, 10_000)
"""The upper bounds of the latency histogram. Slower requests go into one more bucket."""
UNKNOWN_HOST = ""
"""Stands for any host that no route matches, since clients can send arbitrary names."""
_MEMINFO_RE = re.compile(r"Mem(Total|Available): +(\d+)")


class MetricsRequest(msgspec.Struct, frozen=True):
    """A request for a node's metrics. `curves`: include the time series of the last day or, with
    `recent`, the finer ones of the last hour. An older node ignores `recent`.
    """

    curves: bool = False
    recent: bool = False


class TrafficCounts(msgspec.Struct, frozen=True, kw_only=True):
    """The HTTP request counts and latencies for one host and service ("" for none) since the node's
    process started.

    `codes`: counts by status class. `took`: counts per bucket of LATENCY_BUCKETS_MS. `took_ms`: the
    total duration.
    """

    host: str
    service: str
    codes: dict[str, int]
    took: tuple[int, ...]
    took_ms: int


class ContainerUsageSample(msgspec.Struct, frozen=True):
    """A container's current resource usage. `cpu_milli` is averaged over the last few seconds."""

    alloc: str
    service: str
    cpu_milli: int
    memory_bytes: int


class TimeSeries(msgspec.Struct, frozen=True):
    """The traffic history of a host or the resource usage history of a service, as rows with one
    value per time step.

    A host has requests, failures and p90 latency in ms. A service has cpu_milli and memory in MiB.
    """

    name: str
    rows: tuple[tuple[int, ...], ...]


class NodeMetrics(msgspec.Struct, frozen=True, kw_only=True):
    """A node's report of its HTTP traffic and resource usage.

    `used`: the usage per container. `use`: the usage of the machine. `from_s`: when the time series
    start.
    """

    traffic: tuple[TrafficCounts, ...] = ()
    used: tuple[ContainerUsageSample, ...] = ()
    use: MachineUsage | None = None
    from_s: int = 0
    hosts: tuple[TimeSeries, ...] = ()
    services: tuple[TimeSeries, ...] = ()
    step_s: int = STEP_DURATION_S


METRICS_RPC = RpcMethod("Counted", MetricsRequest, NodeMetrics, streaming=False)


class _RequestCounter(msgspec.Struct):
    codes: dict[str, int] = {}
    latency_buckets: list[int] = msgspec.field(
        default_factory=lambda: [0] * (len(LATENCY_BUCKETS_MS) + 1)
    )
    total_duration_ms: int = 0

    def add(self, code: str, ms: int) -> None:
        self.codes[code] = self.codes.get(code, 0) + 1
        self.latency_buckets[bisect_left(LATENCY_BUCKETS_MS, ms)] += 1
        self.total_duration_ms += ms


def estimate_p90_latency_ms(buckets: Sequence[int]) -> int:
    """Estimate the 90th percentile from a histogram over LATENCY_BUCKETS_MS."""
    remaining = sum(buckets) * 9 / 10
    low = 0
    for count, high in zip(buckets, (*LATENCY_BUCKETS_MS, 2 * LATENCY_BUCKETS_MS[-1]), strict=True):
        if count and remaining <= count:
            return round(low + (high - low) * remaining / count)
        remaining = remaining - count
        low = high
    return 0


class TimeSeriesRingBuffers(msgspec.Struct):
    """Named time series in ring buffers, each with `width` values per step."""

    width: int
    rows: dict[str, array[int]] = {}

    def store_sample(self, name: str, step: int, values: tuple[int, ...]) -> None:
        """Store the values of the time series `name` for one time step. A new series is ignored
        once MAX_SERIES is reached.
        """
        row = self.rows.get(name)
        if row is None:
            if len(self.rows) >= MAX_SERIES:
                return
            row = self.rows[name] = array("I", bytes(4 * STEPS_PER_DAY * self.width))
        offset = step % STEPS_PER_DAY * self.width
        row[offset : offset + self.width] = array("I", [min(value, 2**32 - 1) for value in values])

    def clear_time_step(self, step: int) -> None:
        """Clear the day-old values at a time step's position in the ring buffers, and drop series
        that are then all zero.
        """
        offset = step % STEPS_PER_DAY * self.width
        for name, row in list(self.rows.items()):
            row[offset : offset + self.width] = array("I", bytes(4 * self.width))
            if not any(row):
                del self.rows[name]

    def iter_series(self, step: int) -> Iterator[TimeSeries]:
        """Yield every series, from its oldest point up to `step`."""
        first = (step + 1) % STEPS_PER_DAY
        for name, row in sorted(self.rows.items()):
            yield TimeSeries(
                name,
                tuple(
                    tuple(
                        row[offset * self.width + part]
                        for offset in (*range(first, STEPS_PER_DAY), *range(first))
                    )
                    for part in range(self.width)
                ),
            )


class _SeriesRecorder:
    """Records the time series of all hosts and services in steps of `step_s`."""

    def __init__(self, clock: Clock, step_s: int) -> None:
        self._clock = clock
        self.step_s = step_s
        self.step = 0
        self.hosts = TimeSeriesRingBuffers(3)
        self.services = TimeSeriesRingBuffers(2)
        self._step_counts: dict[str, _RequestCounter] = {}
        """The request counts of the current step, by host."""

    def add_request(self, host: str, code: str, duration_ms: int) -> None:
        self._advance_step()
        self._step_counts.setdefault(host, _RequestCounter()).add(code, duration_ms)

    def set_usage(self, usage_by_service: Mapping[str, Sequence[int]]) -> None:
        self._advance_step()
        for service, usage in usage_by_service.items():
            self.services.store_sample(service, self.step, tuple(usage))

    def flush(self) -> None:
        """Bring the series up to the current time, so that they can be read."""
        self._advance_step()
        self._update_current_point()

    def save(self) -> tuple[int, dict[str, bytes], dict[str, bytes]]:
        """Return the arguments for `restore`."""
        self._update_current_point()
        return (
            self.step,
            {name: row.tobytes() for name, row in self.hosts.rows.items()},
            {name: row.tobytes() for name, row in self.services.rows.items()},
        )

    def restore(self, step: int, hosts: dict[str, bytes], services: dict[str, bytes]) -> None:
        for rings, rows in ((self.hosts, hosts), (self.services, services)):
            rings.rows = {
                name: array("I", row)
                for name, row in rows.items()
                if len(row) == 4 * STEPS_PER_DAY * rings.width
            }
        self.step = step

    def _update_current_point(self) -> None:
        """Write the current step's counts to the host series."""
        for host, counter in self._step_counts.items():
            buckets = counter.latency_buckets
            point = sum(buckets), counter.codes.get("5xx", 0), estimate_p90_latency_ms(buckets)
            self.hosts.store_sample(host, self.step, point)

    def _advance_step(self) -> None:
        """Advance to the step of the current time.

        If the clock was set back a little, the step stays. A larger jump clears the points that it
        passes, each once.
        """
        step = self._clock.wall_ms() // 1000 // self.step_s
        if 0 <= self.step - step <= 1:
            return
        self._update_current_point()
        low, high = sorted((self.step, step))
        for new_step in range(max(low + 1, high - STEPS_PER_DAY + 1), high + 1):
            self.hosts.clear_time_step(new_step)
            self.services.clear_time_step(new_step)
        self.step = step
        self._step_counts = {}


class MetricsCollector:
    """Collects the metrics of one node.

    `read_container_usage` returns (cpu_ns since start, memory_bytes) for each container, and
    `read_usage` returns the machine's usage. `was_unreachable` returns True if this node recently
    could not reach the node with a container address.
    """

    def __init__(
        self,
        file: Path,
        clock: Clock,
        state: Callable[[], State],
        access_log_dir: Path,
        read_container_usage: Callable[[], Awaitable[Mapping[str, tuple[int, int]]]],
        read_usage: Callable[[], MachineUsage | None],
        was_unreachable: Callable[[str], bool] = lambda _address: False,
    ) -> None:
        self._was_unreachable = was_unreachable
        self._file = file
        self._clock = clock
        self._state = state
        self._access_log_dir = access_log_dir
        self._read_container_usage = read_container_usage
        self._read_machine_usage = read_usage
        self._counts: dict[tuple[str, str], _RequestCounter] = {}
        self._responses = RecentResponseCounter()
        self._has_query = asyncio.Event()
        self._is_log_read = asyncio.Event()
        self._read_log_version: tuple[int, int, int] | None = None
        self._day = _SeriesRecorder(clock, STEP_DURATION_S)
        self._recent = _SeriesRecorder(clock, RECENT_STEP_DURATION_S)
        self._route_hosts_cache: tuple[object, object, frozenset[str]] = (None, None, frozenset())
        self._served_s: dict[int, int] = {}
        """When each ingress port last passed a request from another machine to a route."""
        self._sampled_at = 0.0
        self._cpu_ns_by_alloc: dict[str, int] = {}
        self._container_usage: tuple[ContainerUsageSample, ...] = ()
        self._sample_lock = asyncio.Lock()

    async def run(self) -> None:
        await asyncio.to_thread(self._load)
        async with asyncio.TaskGroup() as group:
            group.create_task(self._follow_access_log())
            group.create_task(self._save_periodically())
            while True:
                with contextlib.suppress(MillError, OSError):  # containerd is unavailable
                    await self.sample_container_usage()
                await sleep_until_next_tick(SAMPLE_INTERVAL_S)

    async def collect(self, request: MetricsRequest) -> NodeMetrics:
        """Return the node's current metrics."""
        if self._clock.monotonic() - self._sampled_at > MAX_SAMPLE_AGE_S:
            with contextlib.suppress(MillError, OSError):
                await self.sample_container_usage()
        series = self._recent if request.recent else self._day
        series.flush()
        return NodeMetrics(
            traffic=tuple(
                TrafficCounts(
                    host=host,
                    service=service,
                    codes=dict(counter.codes),
                    took=tuple(counter.latency_buckets),
                    took_ms=counter.total_duration_ms,
                )
                for (host, service), counter in sorted(self._counts.items())
            ),
            used=self._container_usage,
            use=self._read_machine_usage(),
            from_s=(series.step - STEPS_PER_DAY + 1) * series.step_s,
            step_s=series.step_s,
            hosts=tuple(series.hosts.iter_series(series.step)) if request.curves else (),
            services=tuple(series.services.iter_series(series.step)) if request.curves else (),
        )

    # -- requests ------------------------------------------------------------------------------

    async def count_responses(self, query: ResponseCountsQuery) -> ResponseCountsReport:
        """Return the recent HTTP request and error counts of a service's new and
        old allocations. A rollback waits for them, so they do not wait for the log's next poll.
        """
        if self._has_unread_log():
            self._is_log_read.clear()
            self._has_query.set()
            await completes_within(MAX_CATCH_UP_S, self._is_log_read.wait())
        return self._responses.report(query, self._clock.wall_ms() // 1000)

    async def _follow_access_log(self) -> None:
        """Count each new line of the access log. Earlier lines only restore recent responses."""
        decoder = msgspec.json.Decoder(AccessLogEntry)
        started_ms = self._clock.wall_ms()
        follower = LogFollower(self._access_log_dir, format_rfc3339(started_ms - REPLAY_WINDOW_MS))
        while True:
            self._has_query.clear()
            version = _read_file_version(self._access_log_dir / LOG_FILE_NAMES[0])
            block = await asyncio.to_thread(follower.read)
            for line in parse_log_lines(block):
                with contextlib.suppress(msgspec.DecodeError, ValueError):
                    # A line truncated by a crash.
                    request = decoder.decode(line.line)
                    at_s = datetime.fromisoformat(line.ts).timestamp()
                    self._record_visit(request, int(at_s))
                    if not self._is_network_failure(request):
                        self._responses.record(int(at_s), request)
                    if at_s * 1000 >= started_ms:
                        self.record_request(request)
            if not block:
                started_ms = 0  # All further lines are new, even if the clock is set back.
                self._read_log_version = version
                self._is_log_read.set()
                await self._wait_for_unread_log()

    def _has_unread_log(self) -> bool:
        version = _read_file_version(self._access_log_dir / LOG_FILE_NAMES[0])
        return version != self._read_log_version

    async def _wait_for_unread_log(self) -> None:
        """Poll the file in the event loop, which costs far less than reading it in a thread."""
        while True:
            delay_s = time_to_next_tick_s(ACCESS_LOG_POLL_INTERVAL_S)
            if await completes_within(delay_s, self._has_query.wait()) or self._has_unread_log():
                return

    def _record_visit(self, request: AccessLogEntry, at_s: int) -> None:
        if self._served_s.get(request.port) == at_s or request.visitor.startswith(("127.", "::1")):
            return
        if request.service or self._match_route_host(request.host) != UNKNOWN_HOST:
            self._served_s[request.port] = at_s

    def list_served_ports(self) -> list[int]:
        """Return the ingress ports that have served a visitor within the last day."""
        since_s = self._clock.wall_ms() // 1000 - STEP_DURATION_S * STEPS_PER_DAY
        return [port for port, at_s in self._served_s.items() if at_s > since_s]

    def _is_network_failure(self, request: AccessLogEntry) -> bool:
        """Return True if a request got no complete response from a container on an unreachable
        node, which says nothing about the container's version.
        """
        if request.why == "via_upstream":
            return False
        alloc = self._state().allocations.get(request.alloc)
        return alloc is not None and self._was_unreachable(alloc.address)

    def record_request(self, line: AccessLogEntry) -> None:
        """Add one HTTP request from Envoy's access log to the node's traffic metrics."""
        service = "" if ":" in line.service else line.service.partition("/")[0]
        host = self._match_route_host(line.host)
        code = f"{line.status // 100}xx"
        key = host, service
        if key in self._counts or len(self._counts) < MAX_SERIES:
            self._counts.setdefault(key, _RequestCounter()).add(code, line.duration_ms)
        for series in (self._day, self._recent):
            series.add_request(host, code, line.duration_ms)

    def _match_route_host(self, host_header: str) -> str:
        """Return the route host that matches a Host header, or UNKNOWN_HOST."""
        host = host_header.partition(":")[0].lower()
        state = self._state()
        if (
            self._route_hosts_cache[0] is not state.services
            or self._route_hosts_cache[1] is not state.specs
        ):
            self._route_hosts_cache = (
                state.services,
                state.specs,
                frozenset(
                    route.host.lower()
                    for spec in live_service_specs(state)
                    for route in spec.routes
                ),
            )
        route_hosts = self._route_hosts_cache[2]
        return next(
            (
                candidate
                for candidate in (host, f"*.{host.partition('.')[2]}", "*")
                if candidate in route_hosts
            ),
            UNKNOWN_HOST,
        )

    # -- resource usage ----------------------------------------------------------------------------

    async def sample_container_usage(self) -> None:
        """Sample the usage of all containers. New containers show no CPU usage yet."""
        async with self._sample_lock:
            now = self._clock.monotonic()
            before_s = self._sampled_at
            state = self._state()
            readings = await self._read_container_usage()
            elapsed_s = max(now - before_s, 0.001)
            used = []
            sums = dict[str, list[int]]()
            for alloc, (cpu_ns, memory_bytes) in sorted(readings.items()):
                owner = state.find_alloc_or_run(alloc)
                if owner is None:
                    continue
                ran_ns = max(0, cpu_ns - self._cpu_ns_by_alloc.get(alloc, cpu_ns))
                cpu_milli = round(ran_ns / elapsed_s / 1e6)
                used.append(ContainerUsageSample(alloc, owner.service, cpu_milli, memory_bytes))
                total = sums.setdefault(owner.service, [0, 0])
                total[0] += cpu_milli
                total[1] += memory_bytes >> 20
            for series in (self._day, self._recent):
                series.set_usage(sums)
            self._cpu_ns_by_alloc = {alloc: cpu_ns for alloc, (cpu_ns, _) in readings.items()}
            self._container_usage = tuple(used)
            self._sampled_at = now

    # -- storage -------------------------------------------------------------------------------

    async def _save_periodically(self) -> None:
        """Save the series (a few MB at most) once per step.

        On a full disk, a restart loses them.
        """
        while True:
            await asyncio.sleep(STEP_DURATION_S)
            saved = _SavedSeries(*self._day.save(), *self._recent.save(), self._served_s)
            with contextlib.suppress(OSError):
                await asyncio.to_thread(
                    write_private_file, self._file, msgspec.msgpack.encode(saved)
                )

    def _load(self) -> None:
        try:
            saved = msgspec.msgpack.decode(self._file.read_bytes(), type=_SavedSeries)
        except (OSError, *DECODE_ERRORS):
            return  # the first start, or a file corrupted by a power cut: start empty
        self._served_s = saved.served_s
        self._day.restore(saved.step, saved.hosts, saved.services)
        self._recent.restore(saved.recent_step, saved.recent_hosts, saved.recent_services)


class _SavedSeries(msgspec.Struct, frozen=True):
    step: int
    hosts: dict[str, bytes]
    services: dict[str, bytes]
    recent_step: int = 0
    recent_hosts: dict[str, bytes] = {}
    recent_services: dict[str, bytes] = {}
    served_s: dict[int, int] = {}


def _read_file_version(path: Path) -> tuple[int, int, int] | None:
    """Return a value that changes if the file is written or replaced, or None if it is missing."""
    try:
        status = path.stat()
    except OSError:
        return None
    return status.st_ino, status.st_size, status.st_mtime_ns


def read_machine_usage(directory: Path) -> MachineUsage | None:
    """Return the usage of the directory's disk and of memory, or None if it cannot be read."""
    try:
        disk = shutil.disk_usage(directory)
        meminfo = dict(_MEMINFO_RE.findall(read_kernel_file("/proc/meminfo")))
        total = int(meminfo["Total"]) * 1024
        free = int(meminfo["Available"]) * 1024
    except OSError, KeyError, ValueError:
        return None
    return MachineUsage(
        disk_bytes=disk.total, disk_free_bytes=disk.free, memory_bytes=total, memory_free_bytes=free
    )

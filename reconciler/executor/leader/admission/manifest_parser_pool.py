"""Parse manifests in child processes, so that no manifest can slow down the node.

One manifest cannot delay others for long either: small manifests have a process of their own,
callers are served in turn, and a cancelled request is dropped. Running this module with the
argument BYTES starts such a process with that address space limit.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import hashlib
import os
import resource
import signal
import struct
import sys
from asyncio.subprocess import PIPE, Process
from collections import OrderedDict
from collections.abc import AsyncIterator, Iterable, Mapping
from typing import BinaryIO

import msgspec

from reconciler import build_python_environment
from reconciler.errors import Unavailable
from reconciler.language.read import ManifestReadResult, read_manifest, warm_parser_cache
from reconciler.language.source_text_and_errors import (
    MAX_MANIFEST_BYTES,
    Problem,
    find_size_limit_problem,
)
from reconciler.language.spec import Manifest
from reconciler.language.top_level_blocks import SyntaxTreeCache
from reconciler.plan.cluster_file.read import ClusterFileReadResult, read_cluster_file
from reconciler.util.disposable_processes import start_disposable_process

MAX_CPU_S = 10.0  # CPU time, not wall time, so that a busy machine rejects nothing
SMALL_MANIFEST_BYTES = 32 * 1024  # a hundred ordinary services
MAX_SMALL_MANIFEST_CPU_S = 4.0  # typical manifests take 0.1 s
IDLE_TIMEOUT_S = 30.0  # an idle parser holds 36 MB, and a new one starts in 0.3 s
MAX_MEMORY_BYTES = 1024**3
_MAX_CACHED_RESULTS = 64  # one per source, plus a few manual deploys


class ParserPool:
    """Parses manifests in child processes, and caches the results by content hash."""

    def __init__(
        self,
        *,
        cpu_s: float = MAX_CPU_S,
        memory_bytes: int = MAX_MEMORY_BYTES,
        idle_s: float = IDLE_TIMEOUT_S,
    ) -> None:
        self._cpu_s = cpu_s
        self._memory_bytes = memory_bytes
        lanes = (MAX_MANIFEST_BYTES, SMALL_MANIFEST_BYTES)
        self._parsers = {lane: ParserProcess(memory_bytes) for lane in lanes}
        self._scheduler = ParserScheduler(self._parsers)
        self._cache: OrderedDict[bytes, ManifestReadResult] = OrderedDict()
        self._idle_s = idle_s
        self._idle_timers: dict[int, asyncio.TimerHandle] = {}
        self._closed = False

    @property
    def child_pid(self) -> int | None:
        """The PID of the process that parses manifests of any size, or None if it is
        not running.
        """
        return self._parsers[MAX_MANIFEST_BYTES].pid

    async def start(self) -> None:
        """Start a parser process and load its grammar now, instead of on the first read.

        Its lane stays free, so that a read waits for this process instead of starting the other.
        """
        if not self._closed:
            self._reset_idle_timer(MAX_MANIFEST_BYTES)
            await self._parsers[MAX_MANIFEST_BYTES].start()

    async def parse_manifest(
        self,
        files: Mapping[str, bytes],
        variables: Mapping[str, str] | None = None,
        caller: str = "",
    ) -> ManifestReadResult:
        """Parse manifest files in a child process, and return the manifest with its problems.

        An exceeded limit is returned as the only problem. Callers are served in turn, identified by
        `caller`. Raises Unavailable if no parser becomes free in time.
        """
        excess = find_size_limit_problem(files)
        if excess is not None:
            return ManifestReadResult(Manifest(), (excess,))
        inputs = dict(sorted(files.items())), dict(sorted((variables or {}).items()))
        digest = hashlib.sha256(msgspec.msgpack.encode(inputs)).digest()
        cached = self._get_cached(digest)
        if cached is not None:
            return cached
        async with self._scheduler.reserve_parser_process(
            caller, sum(map(len, files.values()))
        ) as lane:
            # Another caller may have parsed the same files meanwhile.
            cached = self._get_cached(digest)
            return cached or await self._parse(digest, lane, *inputs)

    async def parse_cluster_file(
        self, name: str, data: bytes, caller: str
    ) -> ClusterFileReadResult:
        """Parse a cluster file in a child process, under the limits of a manifest."""
        size = min(len(data), MAX_MANIFEST_BYTES)
        async with self._scheduler.reserve_parser_process(caller, size) as lane:
            request = _ParseRequest({name: data}, {}, self._cpu_s, is_cluster_file=True)
            try:
                return await self._parsers[lane].send(request, ClusterFileReadResult)
            except ParserCpuLimitError, ParserMemoryLimitError:
                message = "parsing the file exceeds the limit of CPU time or memory"
                return ClusterFileReadResult(problems=(Problem(name, 1, 1, message),))
            finally:
                self._reset_idle_timer(lane)

    async def close(self) -> None:
        """Stop the parser processes. The pool cannot be used afterwards."""
        self._closed = True
        for timer in self._idle_timers.values():
            timer.cancel()
        for parser in self._parsers.values():
            await parser.stop()

    def _get_cached(self, digest: bytes) -> ManifestReadResult | None:
        cached = self._cache.get(digest)
        if cached is not None:
            self._cache.move_to_end(digest)
        return cached

    async def _parse(
        self, digest: bytes, lane: int, files: dict[str, bytes], variables: dict[str, str]
    ) -> ManifestReadResult:
        if self._closed:
            raise Unavailable(
                "cannot check the manifest: the manifest parser has shut down "
                "because this node is stopping",
                hint="try again",
            )
        size = sum(map(len, files.values()))
        cpu_s = (
            min(self._cpu_s, MAX_SMALL_MANIFEST_CPU_S)
            if size <= SMALL_MANIFEST_BYTES
            else self._cpu_s
        )
        try:
            reading = await self._parsers[lane].parse(files, variables, cpu_s)
        except ParserCpuLimitError:
            reading = _limit_exceeded_result(
                files, f"parsing the manifest exceeds the CPU time limit of {cpu_s:g} s"
            )
        except ParserMemoryLimitError:
            mebibytes = self._memory_bytes // 1024**2
            return _limit_exceeded_result(
                files, f"parsing the manifest exceeds the memory limit of {mebibytes} MiB"
            )
        finally:
            self._reset_idle_timer(lane)
        self._cache[digest] = reading  # cache CPU limit errors too: they would recur
        while len(self._cache) > _MAX_CACHED_RESULTS:
            self._cache.popitem(last=False)
        return reading

    def _reset_idle_timer(self, lane: int) -> None:
        """Restart the timer that stops a lane's process when it is idle."""
        if timer := self._idle_timers.get(lane):
            timer.cancel()
        self._idle_timers[lane] = asyncio.get_running_loop().call_later(
            self._idle_s, self._stop_idle_parser, lane
        )

    def _stop_idle_parser(self, lane: int) -> None:
        if self._scheduler.is_parser_process_free(lane):
            self._parsers[lane].close_stdin_to_exit()
        else:
            self._reset_idle_timer(lane)


def _limit_exceeded_result(files: Mapping[str, bytes], message: str) -> ManifestReadResult:
    first = min(files, default="")
    return ManifestReadResult(
        Manifest(), (Problem(first, 1, 1, message, "split it into several sources"),)
    )


# Scheduling, for when there are more requests than parser processes.
#
# A lane is one process, identified by the largest manifest size that it accepts. One lane accepts
# only small manifests, so that a large or slow one cannot delay them. The most recently served
# caller goes last, however many requests it has queued.


QUEUE_TIMEOUT_S = 60.0
MAX_QUEUED_MANIFESTS = 256  # each holds up to 2 MiB while it waits
_MAX_TRACKED_CALLERS = 1_000  # callers whose last turn is remembered


class _ParserWaiter(msgspec.Struct, frozen=True, eq=False):
    caller: str
    size: int
    lane: asyncio.Future[int]


class ParserScheduler:
    """Shares the manifest parser processes (lanes) fairly among callers.

    Free lanes are assigned, largest first, to the least recently served caller.
    """

    def __init__(self, lanes: Iterable[int], timeout_s: float = QUEUE_TIMEOUT_S) -> None:
        self._free = set(lanes)
        self._timeout_s = timeout_s
        self._waiting: list[_ParserWaiter] = []
        self._served: OrderedDict[str, None] = OrderedDict()

    @contextlib.asynccontextmanager
    async def reserve_parser_process(self, caller: str, size: int) -> AsyncIterator[int]:
        """Reserve a parser process (lane) that accepts a manifest of `size` bytes, for the duration
        of the block.

        Raises Unavailable if no lane becomes free in time.
        """
        lane = await self._acquire(caller, size)
        try:
            yield lane
        finally:
            self._free.add(lane)
            self._assign_free_lanes()

    def is_parser_process_free(self, lane: int) -> bool:
        """Return True if no caller has reserved this parser process (lane)."""
        return lane in self._free

    async def _acquire(self, caller: str, size: int) -> int:
        if len(self._waiting) >= MAX_QUEUED_MANIFESTS:
            raise Unavailable(
                f"the manifest parser is busy: {MAX_QUEUED_MANIFESTS} manifests are already queued",
                hint="try again in a minute",
            )
        waiter = _ParserWaiter(caller, size, asyncio.get_running_loop().create_future())
        self._waiting.append(waiter)
        self._assign_free_lanes()
        try:
            async with asyncio.timeout(self._timeout_s):
                return await waiter.lane
        except BaseException as error:
            if waiter in self._waiting:
                self._waiting.remove(waiter)
            elif not waiter.lane.cancelled():
                # The lane was assigned just as the wait was abandoned.
                self._free.add(waiter.lane.result())
                self._assign_free_lanes()
            if isinstance(error, TimeoutError):
                raise Unavailable(
                    f"the manifest parser is busy: timed out after {self._timeout_s:g} "
                    "s in its queue",
                    hint="try again in a minute",
                ) from None
            raise

    def _assign_free_lanes(self) -> None:
        for lane in sorted(self._free, reverse=True):
            fitting = [
                waiter
                for waiter in self._waiting  # skip those just cancelled
                if waiter.size <= lane and not waiter.lane.cancelled()
            ]
            if fitting:
                # A caller that was never served goes first. On a tie, `min` picks the earliest
                # request.
                order = {caller: number for number, caller in enumerate(self._served, 1)}
                chosen = min(fitting, key=lambda waiter: order.get(waiter.caller, 0))
                self._waiting.remove(chosen)
                self._free.remove(lane)
                self._mark_served(chosen.caller)
                chosen.lane.set_result(lane)

    def _mark_served(self, caller: str) -> None:
        self._served[caller] = None
        self._served.move_to_end(caller)
        if len(self._served) > _MAX_TRACKED_CALLERS:
            self._served.popitem(last=False)


# The parser process: one manifest at a time, under CPU and memory limits.
#
# Parent and child exchange length-prefixed msgpack frames. Each request carries its CPU limit.


RESPONSE_TIMEOUT_S = 60.0  # wall time: gives up on a stopped or starved child
START_TIMEOUT_S = 60.0  # takes seconds on a busy machine without the grammar cache
STOP_TIMEOUT_S = 1.0
_MAX_FRAME_BYTES = 128 * 1024**2
_LENGTH_PREFIX = struct.Struct(">I")


class _ParseRequest(msgspec.Struct, frozen=True):
    files: dict[str, bytes]
    variables: dict[str, str]
    cpu_s: float
    is_cluster_file: bool = False


class ParserCpuLimitError(Exception):
    """Parsing the manifest exceeded the CPU time limit."""


class ParserMemoryLimitError(Exception):
    """Parsing the manifest exceeded the memory limit."""


class ParserProcess:
    """A parser child process, started on demand. It handles only one request at a time."""

    def __init__(self, memory_bytes: int) -> None:
        self._memory_bytes = memory_bytes
        self._child: Process | None = None
        self._start_lock = asyncio.Lock()

    @property
    def pid(self) -> int | None:
        """The child's PID, or None if it is not running."""
        child = self._child
        return child.pid if child is not None and child.returncode is None else None

    async def parse(
        self, files: Mapping[str, bytes], variables: Mapping[str, str], cpu_s: float
    ) -> ManifestReadResult:
        """Run `read_manifest` in the child. Raises like `send`."""
        return await self.send(
            _ParseRequest(dict(files), dict(variables), cpu_s), ManifestReadResult
        )

    async def send[Result](self, request: _ParseRequest, result_type: type[Result]) -> Result:
        """Let the child answer a request. Cancelling the call kills the child.

        Raises ParserCpuLimitError, ParserMemoryLimitError, or Unavailable if the child does not
        start or respond.
        """
        frame = msgspec.msgpack.encode(request)
        # Try twice: the child may have been killed since the last request, for an unrelated reason.
        # If this manifest is the cause, the child dies both times.
        for _ in range(2):
            child = await self._ensure_running()
            try:
                async with asyncio.timeout(RESPONSE_TIMEOUT_S):
                    response = await _exchange(child, frame)
            except TimeoutError:
                await self.stop()
                raise Unavailable(
                    f"the manifest parser did not respond within {RESPONSE_TIMEOUT_S:g} s",
                    hint="try again",
                ) from None
            except asyncio.IncompleteReadError, OSError:
                code = await self.stop()
                if code == -signal.SIGPROF:
                    raise ParserCpuLimitError from None
                continue
            except BaseException:
                self._kill()  # a partial response would be mistaken for the next one
                raise
            return msgspec.msgpack.decode(response, type=result_type)
        if code == -signal.SIGKILL:  # not its own limit, so this says nothing about the manifest
            raise Unavailable(
                "the manifest parser was killed, probably because the node is out of memory",
                hint="check the nodes' memory with: mill nodes; then try again",
            )
        raise ParserMemoryLimitError

    async def start(self) -> None:
        """Start the child and load its grammar now, instead of on the first request."""
        await self._ensure_running()

    async def stop(self) -> int | None:
        """Stop the child and return its exit code, or None if there is no child."""
        child = self._child
        self._child = None
        if child is None:
            return None
        if child.stdin is not None:
            child.stdin.close()
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(STOP_TIMEOUT_S):
                return await child.wait()  # it exits when its stdin closes
        with contextlib.suppress(ProcessLookupError):
            child.kill()
        return await child.wait()

    def close_stdin_to_exit(self) -> None:
        """Close the child's stdin so that it exits. The next request starts a new child."""
        child = self._child
        self._child = None
        if child is not None and child.stdin is not None:
            child.stdin.close()

    def _kill(self) -> None:
        child = self._child
        self._child = None
        if child is not None:
            with contextlib.suppress(ProcessLookupError):
                child.kill()  # asyncio's child watcher reaps it

    async def _ensure_running(self) -> Process:
        async with self._start_lock:
            if self._child is not None and self._child.returncode is None:
                return self._child
            return await self._start_child()

    async def _start_child(self) -> Process:
        await self.stop()
        child = self._child = await start_disposable_process(
            sys.executable,
            "-Xlazy_imports=all",  # it needs neither asyncio nor most of python-hcl2
            "-m",
            "reconciler.executor.leader.admission.manifest_parser_pool",
            str(self._memory_bytes),
            stdin=PIPE,
            stdout=PIPE,
            env=build_python_environment(),
        )
        try:
            async with asyncio.timeout(START_TIMEOUT_S):
                await _receive(child)
        except (TimeoutError, asyncio.IncompleteReadError, OSError) as error:
            code = await self.stop()
            cause = f"it exited with {code}"
            hint = "check the leader's log and its free memory"
            if isinstance(error, TimeoutError):
                cause = f"it was not ready within {START_TIMEOUT_S:g} s"
                hint = "check the load on the leader, then try again"
            raise Unavailable(f"cannot start the manifest parser: {cause}", hint=hint) from error
        except BaseException:
            self._kill()
            raise
        return child


async def _exchange(child: Process, frame: bytes) -> bytes:
    assert child.stdin is not None
    child.stdin.write(_LENGTH_PREFIX.pack(len(frame)) + frame)
    await child.stdin.drain()
    return await _receive(child)


async def _receive(child: Process) -> bytes:
    assert child.stdout is not None
    (length,) = _LENGTH_PREFIX.unpack(await child.stdout.readexactly(_LENGTH_PREFIX.size))
    if length > _MAX_FRAME_BYTES:
        raise OSError(
            f"cannot read a message from the manifest parser: frame of {length} bytes exceeds the "
            "size limit"
        )
    return await child.stdout.readexactly(length)


def run_parser_child_loop(requests: BinaryIO, responses: BinaryIO) -> None:
    """Run the child's main loop: signal readiness, then respond to each request until EOF."""
    warm_parser_cache()
    gc.freeze()  # the grammar tables are permanent, so collections can skip them
    _send(responses, b"")
    documents = SyntaxTreeCache()
    while head := requests.read(_LENGTH_PREFIX.size):
        frame = requests.read(_LENGTH_PREFIX.unpack(head)[0])
        request = msgspec.msgpack.decode(frame, type=_ParseRequest)
        signal.setitimer(signal.ITIMER_PROF, request.cpu_s)  # SIGPROF terminates the process
        gc.disable()  # saves a third of a large parse; the memory limit still applies
        reading = (
            read_cluster_file(*request.files.popitem())
            if request.is_cluster_file
            else read_manifest(request.files, request.variables, documents)
        )
        gc.enable()
        signal.setitimer(signal.ITIMER_PROF, 0)
        _send(responses, msgspec.msgpack.encode(reading))


def _send(responses: BinaryIO, frame: bytes) -> None:
    responses.write(_LENGTH_PREFIX.pack(len(frame)) + frame)
    responses.flush()


def _main() -> None:
    memory_bytes = int(sys.argv[1])
    resource.setrlimit(resource.RLIMIT_AS, (memory_bytes, memory_bytes))
    resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # the parent handles Ctrl-C
    try:
        run_parser_child_loop(sys.stdin.buffer, sys.stdout.buffer)
    except MemoryError, BrokenPipeError:
        os._exit(1)  # skip flushing and exit handlers: memory is exhausted or the parent is gone


if __name__ == "__main__":
    _main()

"""Control the DNS process from the agent: start it, send it zones and await
its acknowledgements.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import os
import time
from collections import deque
from collections.abc import AsyncIterator
from contextlib import suppress
from pathlib import Path

import msgspec
import structlog

from reconciler.companion import process_launcher
from reconciler.edge.dns.control_messages import (
    BindFailure,
    DnsControlHandshake,
    DnsListenAddress,
    DnsServerConfig,
    DnsZone,
    PublishZone,
    StopDnsServer,
    ZonePublishedAck,
    convert_zone_for_older_process,
    dns_process_directory,
    encode_frame,
    read_frame,
)
from reconciler.errors import MillError, Unavailable
from reconciler.versioned_structs import DECODE_ERRORS

__all__ = [
    "DnsAckTimeoutError",
    "DnsBindError",
    "DnsListenAddress",
    "DnsProcess",
    "DnsProcessError",
]

RESPONSE_TIMEOUT_S = 5.0
RETRY_DELAY_S = 0.05
MAX_RETRY_DELAY_S = 2.0

log = structlog.get_logger()
_CONNECTION_ERRORS = (OSError, ValueError, asyncio.IncompleteReadError, msgspec.MsgspecError)
_Connection = tuple[asyncio.StreamReader, asyncio.StreamWriter]


class DnsProcessError(MillError):
    """The DNS process failed to start or is not responding. `at` is its directory."""

    problem_type = "dns-failed"


class DnsBindError(DnsProcessError):
    """A listener's address cannot be bound; `at` is the address."""

    problem_type = "dns-not-bound"


class DnsAckTimeoutError(Unavailable):
    """The DNS process did not acknowledge the newest zone before the timeout. The zone is still
    delivered once the process responds again.
    """

    problem_type = "dns-silent"


class DnsProcess:
    """The agent's handle on its DNS process, whose socket and lock are in `directory`.

    After `ensure_running`, a background task restarts the process if it dies and sends it the
    newest zone. `close` cancels that task and leaves the process running. A process from another
    mill version is replaced as soon as there is a zone to start with.

    An older process may lack `added_listeners`. They are not part of the fingerprint, so that such
    a process is still replaced without a gap, and they may be used only while `is_current`.
    """

    def __init__(
        self,
        directory: Path,
        listeners: tuple[DnsListenAddress, ...],
        upstreams: tuple[str, ...] = (),
        added_listeners: tuple[DnsListenAddress, ...] = (),
    ) -> None:
        self._directory = directory.absolute()
        self._companion = dns_process_directory(self._directory)
        self._listeners = listeners
        self._added_listeners = added_listeners
        self._upstreams = upstreams
        self._connecting = asyncio.Lock()
        self._starting = asyncio.Lock()
        self._tasks: tuple[asyncio.Task[None], ...] = ()
        self._active_fingerprint = ""  # of the process that the tasks supervise
        self._changed = asyncio.Condition()
        self._newest: PublishZone | None = None
        self._published = 0  # sequence number of the newest zone
        self._acked = 0  # sequence number of the newest acknowledged zone
        self._replacing = False  # the current process is expected to exit
        self._has_replaced = False
        self.is_current = True
        """False while the process was started by another version of mill."""
        self.outdated_reason = ""
        """The reason why an outdated process has not been replaced, or "" if it is current."""

    async def ensure_running(self) -> None:
        """Start the DNS process if it is not running.

        A running process is replaced if its listen addresses differ or its network namespace was
        recreated. Raises DnsBindError if an address cannot be bound, and DnsProcessError for other
        failures.
        """
        async with self._connecting:
            fingerprint = self._fingerprint()
            if self._tasks and fingerprint == self._active_fingerprint:
                return
            await self._cancel_tasks()
            connection = await self._connect_or_start()
            self._active_fingerprint = fingerprint
            self._tasks = (
                asyncio.create_task(self._supervise(connection), name="dns-feed"),
                asyncio.create_task(self._replace_if_outdated(fingerprint), name="dns-renew"),
            )

    async def publish(
        self, index: int, zone: DnsZone, *, timeout_s: float = RESPONSE_TIMEOUT_S
    ) -> None:
        """Send `zone` and wait until the process serves it or a newer one.

        Raises DnsAckTimeoutError after `timeout_s`; the newest zone is still delivered when
        possible.
        """
        async with self._changed:
            if self._newest is None or index >= self._newest.index:
                self._newest = PublishZone(index, zone)
                self._published += 1
                self._changed.notify_all()
            sequence = self._published
            try:
                async with asyncio.timeout(timeout_s):
                    await self._changed.wait_for(lambda: self._acked >= sequence)
            except TimeoutError as error:
                raise DnsAckTimeoutError(
                    f"the DNS server did not apply the records of log index {index} within "
                    f"{timeout_s} s",
                    at=str(self._directory),
                ) from error

    async def check_response(self) -> None:
        """Send the newest zone again. Raises DnsAckTimeoutError unless the process responds."""
        if self._newest is not None:
            await self.publish(self._newest.index, self._newest.zone)

    async def close(self) -> None:
        """Disconnect from the DNS process without stopping it. It keeps serving the last zone that
        it received.
        """
        async with self._connecting:
            await self._cancel_tasks()

    async def stop(self) -> None:
        """Stop the process, if it is running, and wait until it has exited."""
        await self.close()
        with suppress(OSError, asyncio.IncompleteReadError):
            _, writer = await self._connect()
            await self._stop_process(writer)

    async def _cancel_tasks(self) -> None:
        tasks = self._tasks
        self._tasks = ()
        for task in tasks:
            task.cancel()
            await asyncio.wait([task])

    async def _replace_if_outdated(self, fingerprint: str) -> None:
        """Replace a process that another mill version started, without dropping a query."""
        async with self._changed:
            await self._changed.wait_for(lambda: self._acked > 0)
        if not await process_launcher.is_companion_process_outdated(self._companion):
            return
        try:
            # Holding `_changed` delays newer zones until the successor can receive them.
            async with self._launch() as process, self._changed:
                self._replacing = True
                await process.start(self._encode_config(fingerprint, self._newest))
                self._has_replaced = self.is_current = True
        except (DnsProcessError, OSError) as error:
            self._replacing = False
            self.outdated_reason = str(error)
            log.warning("dns_process_not_renewed", reason=str(error))
        else:
            self.outdated_reason = ""
            log.info("dns_process_renewed")

    async def _supervise(self, connection: _Connection) -> None:
        wait_s = RETRY_DELAY_S
        while True:
            try:
                await self._stream_zones(*connection)
            except* _CONNECTION_ERRORS as group:
                if not self._replacing:
                    log.warning("dns_process_gone", reason=str(group.exceptions[0]))
                self._replacing = False
            finally:
                connection[1].close()
            while True:
                await asyncio.sleep(wait_s)
                try:
                    connection = await self._connect_or_start()
                except (DnsProcessError, OSError) as error:
                    wait_s = min(wait_s * 2, MAX_RETRY_DELAY_S)
                    log.warning("dns_process_not_started", reason=str(error))
                else:
                    wait_s = RETRY_DELAY_S
                    break

    async def _stream_zones(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        sent: deque[int] = deque()
        async with asyncio.TaskGroup() as group:
            group.create_task(self._send_zones(writer, sent))
            group.create_task(self._read_acks(reader, sent))

    async def _send_zones(self, writer: asyncio.StreamWriter, sent: deque[int]) -> None:
        last = 0
        while True:
            async with self._changed:
                while self._published == last:
                    await self._changed.wait()
                last, newest = self._published, self._newest
            assert newest is not None
            if not self.is_current:
                newest = PublishZone(newest.index, convert_zone_for_older_process(newest.zone))
            sent.append(last)
            writer.write(encode_frame(newest))
            await writer.drain()

    async def _read_acks(self, reader: asyncio.StreamReader, sent: deque[int]) -> None:
        while True:
            msgspec.msgpack.decode(await read_frame(reader), type=ZonePublishedAck)
            async with self._changed:
                self._acked = sent.popleft()
                self._changed.notify_all()

    async def _connect_or_start(self) -> _Connection:
        """Connect to the DNS process, first starting or replacing it if none runs with the current
        configuration.
        """
        fingerprint = await asyncio.to_thread(self._fingerprint)
        deadline = time.monotonic() + process_launcher.START_TIMEOUT_S
        while time.monotonic() < deadline:
            try:
                reader, writer = await self._connect()
                async with asyncio.timeout(RESPONSE_TIMEOUT_S):
                    hello = msgspec.msgpack.decode(
                        await read_frame(reader), type=DnsControlHandshake
                    )
            except OSError, TimeoutError, asyncio.IncompleteReadError:
                if self._starting.locked():  # a process is already starting
                    await asyncio.sleep(RETRY_DELAY_S)
                else:
                    await self._start(fingerprint)
                continue
            if hello.fingerprint == fingerprint:
                is_outdated = await process_launcher.is_companion_process_outdated(self._companion)
                # A replaced process is still found while it answers its last queries.
                self.is_current = self._has_replaced or not is_outdated
                return reader, writer
            await self._stop_process(writer)
        raise DnsProcessError(
            "the DNS server is not responding",
            at=str(self._directory),
            hint="check this node's log with: journalctl -u mill",
        )

    def _fingerprint(self) -> str:
        """Return a digest of the DNS process's configuration and network namespaces, used to decide
        whether it must be replaced.

        The namespaces are included because a recreated one has no sockets.
        """
        digest = hashlib.blake2b(digest_size=8)
        digest.update(msgspec.json.encode((self._listeners, self._upstreams)))
        for listener in self._listeners:
            with suppress(OSError):
                digest.update(str(os.stat(listener.netns or "/proc/self/ns/net").st_ino).encode())
        return digest.hexdigest()

    async def _connect(self) -> _Connection:
        control = await asyncio.to_thread(self._companion.connect, RESPONSE_TIMEOUT_S)
        return await asyncio.open_unix_connection(sock=control)

    async def _stop_process(self, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError):
            writer.write(encode_frame(StopDnsServer()))
            await writer.drain()
        try:
            await asyncio.to_thread(self._companion.wait_for_exit)
        except TimeoutError as error:
            raise DnsProcessError(
                "timed out waiting for the DNS server to stop",
                at=str(self._directory),
                hint="check this node's log with: journalctl -u mill",
            ) from error
        writer.close()

    async def _start(self, fingerprint: str) -> None:
        async with self._launch() as process:
            await process.start(self._encode_config(fingerprint))

    @contextlib.asynccontextmanager
    async def _launch(self) -> AsyncIterator[process_launcher.SpawnedCompanionProcess]:
        """Launch one process at a time. Raises DnsProcessError if it fails to start."""
        try:
            async with (
                self._starting,
                process_launcher.spawn_companion_process(
                    self._companion, self._process_label()
                ) as process,
            ):
                yield process
        except TimeoutError as error:
            raise DnsProcessError(
                "timed out waiting for the DNS server to start",
                at=str(self._directory),
                hint="check this node's log with: journalctl -u mill",
            ) from error
        except process_launcher.CompanionProcessStartError as error:
            raise self._parse_start_error(str(error)) from error

    def _encode_config(self, fingerprint: str, initial_zone: PublishZone | None = None) -> bytes:
        listeners = (*self._listeners, *self._added_listeners)
        return msgspec.json.encode(
            DnsServerConfig(
                str(self._directory), fingerprint, listeners, self._upstreams, initial_zone
            )
        )

    def _process_label(self) -> str:
        """Return the name of the node's network namespace, which identifies the process in `ps`."""
        return next(
            (Path(listener.netns).name for listener in self._listeners if listener.netns), ""
        )

    def _parse_start_error(self, stderr: str) -> DnsProcessError:
        try:
            failure = msgspec.json.decode(stderr, type=BindFailure)
        except DECODE_ERRORS:
            reason = stderr.splitlines()[-1]
            return DnsProcessError(
                f"cannot start the DNS server: {reason}", at=str(self._directory)
            )
        listener = failure.listener
        netns_suffix = f" in {listener.netns}" if listener.netns else ""
        return DnsBindError(
            f"the DNS server cannot bind its address: {failure.reason}",
            at=f"{listener.address}:{listener.port}{netns_suffix}",
            hint="find the process that uses the port with `ss -lunpt`, or choose another port",
        )

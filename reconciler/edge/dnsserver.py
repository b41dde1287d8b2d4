"""The DNS process: one per node, so that responses never wait for the agent's other work.

It outlives the agent and keeps the last zone in memory while no agent is connected. Its sockets are
created in their network namespaces, but the process stays in the host's. It reads a
`DnsServerConfig` as JSON from standard input. Zones arrive on the Unix socket `DIRECTORY/.dns` as
frames of a 4-byte length and msgpack (see `dns/process_control.py`). A newer version starts with
the newest zone and its predecessor's sockets, so that no query is lost.
"""

from __future__ import annotations

import asyncio
import os
import socket
import sys
from contextlib import suppress
from pathlib import Path
from typing import assert_never, cast

import msgspec

from reconciler.companion.process_directory import (
    EXIT_TIMEOUT_S,
    CompanionProcessDirectory,
    limit_file_size,
    notify_parent_ready_and_read_config,
)
from reconciler.edge.agent_absence import watch_agent
from reconciler.edge.dns.control_messages import (
    MAX_FRAME_BYTES,
    BindFailure,
    DnsControlHandshake,
    DnsListenAddress,
    DnsServerConfig,
    DrainDnsServer,
    PublishZone,
    StopDnsServer,
    ZonePublishedAck,
    dns_process_directory,
    encode_frame,
    read_frame,
)
from reconciler.edge.dns.forwarder import FORWARD_TIMEOUT_S, DnsForwarder
from reconciler.edge.dns.zone_resolver import NO_RESPONSE, ZoneResolver
from reconciler.net.socket_handover import (
    create_ipv4_socket_in_netns,
    duplicate_bound_sockets,
    is_in_netns,
    is_listening,
)

MAX_TCP_CONNECTIONS = 256
TCP_IDLE_TIMEOUT_S = 10.0
MAX_STDERR_BYTES = 1024 * 1024  # the only file that it writes
DRAIN_TIMEOUT_S = FORWARD_TIMEOUT_S + 1.0  # for queries received before a successor took over
FIRST_ZONE_TIMEOUT_S = 1.0
"""How long a new process leaves queries in its sockets. Without a zone, it can only fail them."""
_ClientAddress = tuple[str, int]
_SocketPair = tuple[socket.socket, socket.socket]


class DnsServer:
    """Answers queries on all listeners from the newest zone that the agent has sent."""

    def __init__(self, config: DnsServerConfig, lock: int) -> None:
        own_addresses = frozenset(
            (listener.address, listener.port) for listener in config.listeners
        )
        self._fingerprint = config.fingerprint
        self._forwarder = DnsForwarder(config.upstreams, own_addresses)
        initial = config.instead
        self._resolver = (
            ZoneResolver(initial.zone, initial.index) if initial else ZoneResolver(None, 0)
        )
        self._has_zone = asyncio.Event()
        if initial:
            self._has_zone.set()
        self._lock = lock
        self._directory = Path(config.folder).absolute()
        self._control_writers: set[asyncio.StreamWriter] = set()
        self._draining_sockets: dict[asyncio.DatagramTransport, socket.socket] = {}
        self._forwarding: set[asyncio.Task[None]] = set()
        self._connections = 0
        self._stopped = asyncio.Event()
        self._draining = False

    async def serve(
        self, control: socket.socket | None, udp: list[socket.socket], tcp: list[socket.socket]
    ) -> None:
        """Serve until the agent sends a stop request or another process takes over."""
        loop = asyncio.get_running_loop()
        # Not start_unix_server: since Python 3.13 it checks the socket's path, which is no longer
        # valid in this process.
        servers = []
        if control is not None:
            servers.append(
                await asyncio.start_server(self._handle_control_connection, sock=control)
            )
        with suppress(TimeoutError):
            await asyncio.wait_for(self._has_zone.wait(), FIRST_ZONE_TIMEOUT_S)
        transports: list[asyncio.DatagramTransport] = []
        for udp_socket in udp:
            transports.append(
                (
                    await loop.create_datagram_endpoint(
                        lambda: _UdpQueryProtocol(self), sock=udp_socket
                    )
                )[0]
            )
        for tcp_socket in tcp:
            servers.append(await asyncio.start_server(self._handle_tcp_connection, sock=tcp_socket))
        agent_watch = asyncio.create_task(watch_agent(self._directory))
        await self._stopped.wait()
        agent_watch.cancel()
        for server in servers:
            server.close()
        if self._draining:
            await self._drain(transports)

    async def _drain(self, transports: list[asyncio.DatagramTransport]) -> None:
        """Shut down gracefully for a replacement DNS process: stop receiving, release the directory
        lock, and answer the pending queries.
        """
        for transport in transports:
            self._draining_sockets[transport] = transport.get_extra_info("socket").dup()
            transport.close()
        os.close(self._lock)
        for writer in self._control_writers:
            writer.close()
        with suppress(TimeoutError):
            async with asyncio.timeout(DRAIN_TIMEOUT_S):
                # only while shutting down
                while self._forwarding or self._connections:  # noqa: ASYNC110
                    await asyncio.sleep(0.01)

    def handle_datagram(
        self, query: bytes, client: _ClientAddress, transport: asyncio.DatagramTransport
    ) -> None:
        """Answer one UDP query from the zone, or forward it in the background."""
        wire = self._resolver.resolve(query, False, client[0])
        if wire is None:
            task = asyncio.ensure_future(self._forward_datagram(query, client, transport))
            self._forwarding.add(task)
            task.add_done_callback(self._forwarding.discard)
        elif wire != NO_RESPONSE:
            transport.sendto(wire, client)

    async def _forward(self, query: bytes, client: _ClientAddress, *, tcp: bool) -> bytes:
        response = await self._forwarder.forward(query, tcp=tcp)
        return self._resolver.complete_forwarded_response(query, response, tcp, client[0])

    async def _forward_datagram(
        self, query: bytes, client: _ClientAddress, transport: asyncio.DatagramTransport
    ) -> None:
        wire = await self._forward(query, client, tcp=False)
        if transport in self._draining_sockets:
            self._draining_sockets[transport].sendto(wire, client)
        else:
            transport.sendto(wire, client)

    async def _handle_tcp_connection(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        """Answer the queries of one TCP connection in order (RFC 7766)."""
        self._connections += 1
        try:
            while self._connections <= MAX_TCP_CONNECTIONS:
                async with asyncio.timeout(TCP_IDLE_TIMEOUT_S):
                    query = await reader.readexactly(int.from_bytes(await reader.readexactly(2)))
                    client = writer.get_extra_info("peername")
                    wire = self._resolver.resolve(query, True, client[0])
                    if wire is None:
                        wire = await self._forward(query, client, tcp=True)
                    if wire == NO_RESPONSE:
                        return
                    writer.write(len(wire).to_bytes(2) + wire)
                    await writer.drain()
        except OSError, TimeoutError, asyncio.IncompleteReadError:
            pass  # the client disconnected or was idle
        finally:
            self._connections -= 1
            writer.close()

    async def _handle_control_connection(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        self._control_writers.add(writer)
        try:
            writer.write(encode_frame(DnsControlHandshake(self._fingerprint)))
            while not self._stopped.is_set():
                self._handle_control_message(await read_frame(reader), writer)
                await writer.drain()
        except OSError, asyncio.IncompleteReadError:
            pass  # the agent disconnected; keep the zone
        except (ValueError, msgspec.MsgspecError) as error:
            sys.stderr.write(f"invalid message from the agent: {error}\n")
        finally:
            self._control_writers.discard(writer)
            writer.close()

    def _handle_control_message(self, frame: bytes, writer: asyncio.StreamWriter) -> None:
        message: PublishZone | StopDnsServer | DrainDnsServer = msgspec.msgpack.decode(
            frame, type=PublishZone | StopDnsServer | DrainDnsServer
        )
        match message:
            case PublishZone(index, zone):
                self._resolver = ZoneResolver(zone, index)
                self._has_zone.set()
                writer.write(encode_frame(ZonePublishedAck(index)))
            case StopDnsServer():
                self._stopped.set()
            case DrainDnsServer():
                self._draining = True
                self._stopped.set()
            case _:
                assert_never(message)


class _UdpQueryProtocol(asyncio.DatagramProtocol):
    def __init__(self, server: DnsServer) -> None:
        self._server = server

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast("asyncio.DatagramTransport", transport)  # duck-typed, not a subclass

    def datagram_received(self, data: bytes, addr: _ClientAddress) -> None:
        self._server.handle_datagram(data, addr, self._transport)


def main() -> int:
    """Bind the sockets and daemonize; the parent process then exits with 0.

    Also return 0 if a server already runs in this directory. Return 1, with a BindFailure on
    standard error, if binding fails.
    """
    config = msgspec.json.decode(notify_parent_ready_and_read_config(), type=DnsServerConfig)
    directory = Path(config.folder)
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    companion = dns_process_directory(directory)
    try:
        lock = companion.acquire_lock()
    except TimeoutError:
        if config.instead is None:
            return 0
        bound = _take_over_sockets(companion, config)
        lock = companion.acquire_lock(EXIT_TIMEOUT_S)
    else:
        bound = []
        for listener in config.listeners:
            try:
                bound.append(_bind_listener(listener))
            except OSError as error:
                sys.stderr.buffer.write(
                    msgspec.json.encode(BindFailure(listener, _format_os_error(error)))
                )
                return 1
    control = companion.listen(16)
    companion.daemonize()
    limit_file_size(MAX_STDERR_BYTES)
    udp = [pair[0] for pair in bound]
    tcp = [pair[1] for pair in bound]
    asyncio.run(DnsServer(config, lock).serve(control, udp, tcp))
    return 0


def _bind_listener(listener: DnsListenAddress) -> _SocketPair:
    udp_socket = create_ipv4_socket_in_netns(listener.netns, socket.SOCK_DGRAM)
    tcp_socket = create_ipv4_socket_in_netns(listener.netns, socket.SOCK_STREAM)
    tcp_socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    for bound in (udp_socket, tcp_socket):
        bound.bind((listener.address, listener.port))
        bound.setblocking(False)
    tcp_socket.listen(128)
    return udp_socket, tcp_socket


def _take_over_sockets(
    companion: CompanionProcessDirectory, config: DnsServerConfig
) -> list[_SocketPair]:
    """Take over the running server's sockets and ask it to exit.

    New queries queue in the sockets. A listener that the running server lacks is bound anew.
    """
    previous = companion.find_running_process()
    if previous is None:
        raise ProcessLookupError(
            f"cannot take over the DNS sockets: no running DNS server found for {companion.path}"
        )
    sockets = list(duplicate_bound_sockets(previous.pid))
    bound = []
    for listener in config.listeners:
        udp = _find_listener_socket(sockets, listener, socket.SOCK_DGRAM)
        tcp = _find_listener_socket(sockets, listener, socket.SOCK_STREAM)
        bound.append((udp, tcp) if udp and tcp else _bind_listener(listener))
    # A server that predates version tracking supports only an immediate stop. That drops the
    # queries it has forwarded, and their clients retry.
    exit_request = DrainDnsServer() if previous.version else StopDnsServer()
    with companion.connect(EXIT_TIMEOUT_S) as control:
        control.sendall(encode_frame(exit_request))
        while control.recv(MAX_FRAME_BYTES):
            pass  # its greeting, then EOF
    return bound


def _find_listener_socket(
    sockets: list[socket.socket], listener: DnsListenAddress, kind: int
) -> socket.socket | None:
    """Return the socket in `sockets` that has type `kind` and is bound to the listener's address
    and network namespace.

    The unused ones are closed when the list is freed.
    """
    for sock in sockets:
        if (
            sock.type == kind
            and sock.getsockname() == (listener.address, listener.port)
            and (kind == socket.SOCK_DGRAM or is_listening(sock))
            and is_in_netns(sock, listener.netns)
        ):
            return sock
    return None


def _format_os_error(error: OSError) -> str:
    suffix = f": {error.filename}" if error.filename else ""
    return (error.strerror or str(error)) + suffix


if __name__ == "__main__":  # an older agent starts it this way while its package is being replaced
    sys.exit(main())

"""Terminate mutual TLS in front of the gRPC server, and limit unauthenticated connections.

gRPC accepts every connection and holds it until the handshake times out; with its own limit,
unauthenticated peers can crowd out members. So connections are accepted and authenticated here,
then relayed to the gRPC server over a private socket whose peer address identifies the node.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import secrets
import socket
import ssl
from collections.abc import Callable, Collection, Coroutine, Mapping
from pathlib import Path
from typing import cast

import structlog

from reconciler.executor.rpc.messages import DEAD_PEER_TIMEOUT_MS
from reconciler.net.connection_acceptor import ConnectionAcceptor
from reconciler.util.aligned_timers import time_to_next_tick_s
from reconciler.util.linux_syscalls import memfd_create

log = structlog.get_logger()

LINGER_TIMEOUT_S = 1.0
"""How long to try to send the last bytes to a peer that does not read."""
MAX_UNAUTHENTICATED_CONNECTIONS = 256
"""Lower than the API's limit, because there are fewer nodes than API clients."""
MAX_CONNECTIONS_PER_NODE = 256
"""A node needs one connection for its session and one for each `mill logs -f` that it serves."""
SWEEP_INTERVAL_S, RESWEEP_INTERVAL_S = 2.0, 1.0
"""How soon the connections of a removed node are noticed, and then closed."""


class MutualTlsListener:
    """Accepts mutual TLS connections and relays them to a backend server.

    `is_member` checks whether a name belongs to a node, and `node_ips` returns the nodes'
    addresses.
    """

    def __init__(
        self, is_member: Callable[[str], bool], node_ips: Callable[[], Collection[str]]
    ) -> None:
        self._is_member = is_member
        self._node_ips = node_ips
        self._tls: ssl.SSLContext | None = None
        self._backend_path = ""
        self._acceptor: ConnectionAcceptor | None = None
        self._peers: dict[str, TlsPeerRelayProtocol] = {}
        self._tasks: set[asyncio.Task[None]] = set()
        self._rejected_count = 0
        self._last_rejection = ""

    def peer_name(self, peer: str) -> str:
        """Return the node behind the connection that gRPC calls `peer`, or "" if it is unknown."""
        connection = self._peers.get(peer.rpartition(":")[2])
        return connection.name if connection is not None else ""

    def set_certificate(self, ca: bytes, certificate: bytes, key: bytes) -> None:
        """Use this PEM certificate for new handshakes. Established connections stay open."""
        self._tls = create_server_context(ca, certificate, key)
        if self._acceptor is not None:
            self._acceptor.tls = self._tls

    def open(self, address: str, backend_path: Path) -> None:
        """Listen on host:port or `unix:PATH`. Call `set_certificate` first.

        Raises OSError if the address is in use.
        """
        assert self._tls is not None, "a door shows its certificate"
        self._backend_path = str(backend_path)
        self._acceptor = ConnectionAcceptor(
            _bind_socket(address),
            self._tls,
            lambda: TlsPeerRelayProtocol(self),
            self._node_ips,
            self._record_rejection,
            MAX_UNAUTHENTICATED_CONNECTIONS,
        )
        self._spawn(self._close_removed_peers())

    async def close(self) -> None:
        """Close the listening socket and every connection."""
        if self._acceptor is not None:
            self._acceptor.close()
            await self._acceptor.wait_closed()
        for connection in tuple(self._peers.values()):
            connection.abort()
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    def accept_peer(self, connection: TlsPeerRelayProtocol) -> None:
        """Register a peer that has completed its handshake, unless its node has too many
        connections.
        """
        if (
            sum(other.name == connection.name for other in self._peers.values())
            >= MAX_CONNECTIONS_PER_NODE
        ):
            log.warning("door_full", node=connection.name, connections=MAX_CONNECTIONS_PER_NODE)
            connection.abort()
            return
        token = f"mill-door-{secrets.token_hex(16)}"
        self._peers[token] = connection
        self._spawn(self._connect_backend(connection, token))

    def _record_rejection(self, source: str, reason: str) -> None:
        self._rejected_count += 1
        self._last_rejection = f"{source or 'a local process'}: {reason}"

    def _spawn(self, work: Coroutine[None, None, None]) -> None:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _connect_backend(self, connection: TlsPeerRelayProtocol, token: str) -> None:
        """Connect a peer to the backend, from a socket address that identifies the peer."""
        loop = asyncio.get_running_loop()
        backend_socket = socket.socket(socket.AF_UNIX)
        backend_socket.setblocking(False)
        try:
            backend_socket.bind(f"\0{token}")  # gRPC reports this as the peer's address
            await loop.sock_connect(backend_socket, self._backend_path)
            await loop.create_unix_connection(
                lambda: GrpcServerSideRelayProtocol(
                    connection, lambda: self._peers.pop(token, None)
                ),
                sock=backend_socket,
            )
        except OSError as error:
            log.warning("door_blocked", node=connection.name, reason=str(error))
            backend_socket.close()
            self._peers.pop(token, None)
            connection.abort()

    async def _close_removed_peers(self) -> None:
        """Periodically close the connections of removed nodes, whose certificates remain valid.

        A new connection survives one pass, so that it can be told why it is rejected.
        """
        seen: set[str] = set()
        while True:
            await asyncio.sleep(
                RESWEEP_INTERVAL_S if seen else time_to_next_tick_s(SWEEP_INTERVAL_S)
            )
            if self._rejected_count:  # one summary line, so that a flood cannot fill the disk
                log.info(
                    "door_refused", connections=self._rejected_count, last=self._last_rejection
                )
                self._rejected_count = 0
            unknown = {t: g for t, g in self._peers.items() if not self._is_member(g.name)}
            for token, connection in unknown.items():
                if token in seen:
                    log.warning(
                        "door_closed", node=connection.name, why="not a member of this cluster"
                    )
                    connection.abort()
            seen = set(unknown)


class _RelayProtocol(asyncio.Protocol):
    """One side of a relay, which forwards received data to `destination` with backpressure."""

    destination: asyncio.Transport

    def data_received(self, data: bytes) -> None:
        self.destination.write(data)

    def pause_writing(self) -> None:
        self.destination.pause_reading()

    def resume_writing(self) -> None:
        self.destination.resume_reading()


class TlsPeerRelayProtocol(_RelayProtocol):
    """The client side of a relay, after the handshake. `name` is its certificate's common name."""

    def __init__(self, listener: MutualTlsListener) -> None:
        self._listener = listener
        self._on_disconnect: Callable[[], object] = lambda: None
        self._is_closed = False
        self.name = ""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Identify the peer, and pause reading until the backend is connected."""
        self.transport = cast("asyncio.Transport", transport)
        self.transport.pause_reading()
        self.name = get_common_name(transport.get_extra_info("peercert"))
        if self.name:
            self._listener.accept_peer(self)
        else:
            self.abort()

    def connection_lost(self, _error: Exception | None) -> None:
        """Abort the backend connection immediately."""
        self._is_closed = True
        self._on_disconnect()

    def start_relay(self, server: asyncio.Transport) -> None:
        """Start forwarding to the backend, which is now connected."""
        self.destination, self._on_disconnect = server, server.abort
        if self._is_closed:
            server.abort()
        else:
            self.transport.resume_reading()

    def abort(self) -> None:
        """Close the connection immediately."""
        if not self._is_closed:
            self.transport.abort()


class GrpcServerSideRelayProtocol(_RelayProtocol):
    """The backend side of one peer's relay. `on_close` is called once."""

    def __init__(self, connection: TlsPeerRelayProtocol, on_close: Callable[[], object]) -> None:
        self._peer = connection
        self.destination = connection.transport
        self._on_close = on_close

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Start relaying the peer's data."""
        self._peer.start_relay(cast("asyncio.Transport", transport))

    def connection_lost(self, _error: Exception | None) -> None:
        """Close the peer's connection after sending it the remaining bytes."""
        self._on_close()
        if not self.destination.is_closing():
            # A second close would detach the transport from its connection.
            self.destination.close()
        asyncio.get_running_loop().call_later(LINGER_TIMEOUT_S, self._peer.abort)


def get_common_name(certificate: Mapping[str, object] | None) -> str:
    """Return the common name of a verified certificate in `ssl` format, or "" if it has none."""
    subject = cast(
        "tuple[tuple[tuple[str, str], ...], ...]", (certificate or {}).get("subject", ())
    )
    for part in subject:
        for key, value in part:
            if key == "commonName":
                return value
    return ""


def create_server_context(ca: bytes, certificate: bytes, key: bytes) -> ssl.SSLContext:
    """Create a TLS 1.3 context for gRPC (ALPN h2) that requires a client certificate, from PEM."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.minimum_version = ssl.TLSVersion.TLSv1_3
    context.verify_mode = ssl.CERT_REQUIRED
    context.num_tickets = 0  # no resumption: each connection must present its certificate
    context.load_verify_locations(cadata=ca.decode())
    context.set_alpn_protocols(["h2"])
    # Use an in-memory file, because the ssl module reads certificates only from files.
    descriptor = memfd_create("identity")
    try:
        with os.fdopen(os.dup(descriptor), "wb") as file:
            file.write(certificate + key)
        context.load_cert_chain(f"/proc/self/fd/{descriptor}")
    finally:
        os.close(descriptor)
    return context


def _bind_socket(address: str) -> socket.socket:
    if address.startswith("unix:"):
        path = address.removeprefix("unix:")
        with contextlib.suppress(FileNotFoundError):
            os.unlink(path)
        listener = socket.socket(socket.AF_UNIX)
        listener.bind(path)
        return listener
    host, _, port = address.rpartition(":")
    host = host.strip("[]")
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    listener = socket.create_server((host, int(port)), family=family)
    # Accepted sockets inherit this. The kernel would otherwise retransmit for 15 minutes.
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, DEAD_PEER_TIMEOUT_MS)
    return listener

"""Mutual TLS credentials for gRPC between nodes, and a cache of open channels."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator
from dataclasses import dataclass, field
from typing import TYPE_CHECKING

import grpc
import msgspec

from reconciler.executor.rpc.messages import DEAD_PEER_TIMEOUT_MS, MAX_MESSAGE_BYTES

if TYPE_CHECKING:
    from reconciler.executor.rpc.peer_client import LocalRpcDispatcher


CHANNEL_IDLE_TIMEOUT_S = 10.0
"""How long an unused channel stays open. A push or a deploy calls a node several times within
seconds, and a new handshake would take longer than each call.
"""
_LOW_VOLUME_OPTIONS = (("grpc.http2.bdp_probe", 0), ("grpc.http2.lookahead_bytes", 1 << 20))


class _CachedChannel(msgspec.Struct):
    channel: grpc.aio.Channel
    users: int = 0
    close_timer: asyncio.TimerHandle | None = None


@dataclass
class PeerCredentials:
    """The PEM credentials with which this node connects to agents, and its cached channels.

    A channel keeps the credentials that it was created with. `serial` counts renewals, so the
    holder of a channel can detect them. `local` dispatches calls to this node itself, once its
    agent server is running.
    """

    ca: bytes
    certificate: bytes
    key: bytes = field(repr=False)
    serial: int = 0
    local: LocalRpcDispatcher | None = None
    _channels: dict[tuple[str, str, int], _CachedChannel] = field(default_factory=dict, repr=False)

    def renew(self, ca: bytes, certificate: bytes, key: bytes) -> None:
        """Replace the credentials for channels created from now on."""
        self.ca = ca
        self.certificate = certificate
        self.key = key
        self.serial += 1

    def create_channel(
        self, address: str, node: str, *, low_volume: bool = False
    ) -> grpc.aio.Channel:
        """Create a channel to the agent of `node`, whose certificate must name that node.

        A `low_volume` channel has a fixed flow-control window. Otherwise gRPC estimates the
        bandwidth with a ping after each message, which doubles the cost of a heartbeat.
        """
        return grpc.aio.secure_channel(
            address,
            grpc.ssl_channel_credentials(self.ca, self.key, self.certificate),
            options=[
                ("grpc.ssl_target_name_override", node),
                ("grpc.max_receive_message_length", MAX_MESSAGE_BYTES),
                ("grpc.max_send_message_length", MAX_MESSAGE_BYTES),
                ("grpc.initial_reconnect_backoff_ms", 100),
                # The limit for one attempt, including the handshake. A lost SYN is resent after 1
                # s.
                ("grpc.min_reconnect_backoff_ms", 3_000),
                ("grpc.max_reconnect_backoff_ms", 500),
                # The machine's proxy is only for traffic that leaves the cluster.
                (
                    "grpc.enable_http_proxy",
                    0,
                ),
                ("grpc.keepalive_time_ms", 5_000),
                ("grpc.keepalive_timeout_ms", 5_000),
                # Otherwise the pings stop during a call that only waits for its response, and a
                # ping to a frozen agent, whose kernel still acknowledges it, times out only after a
                # minute.
                ("grpc.http2.max_pings_without_data", 0),
                ("grpc.http2.ping_timeout_ms", DEAD_PEER_TIMEOUT_MS),
                *(_LOW_VOLUME_OPTIONS if low_volume else ()),
            ],
        )

    @contextlib.asynccontextmanager
    async def borrow_channel(self, address: str, node: str) -> AsyncGenerator[grpc.aio.Channel]:
        """Yield a cached channel for a short call, and keep it open for calls that follow soon.

        A channel that fails is not reused.
        """
        key = (address, node, self.serial)
        entry = self._channels.get(key)
        if entry is None:
            entry = self._channels[key] = _CachedChannel(self.create_channel(address, node))
        if entry.close_timer is not None:
            entry.close_timer.cancel()
        entry.users += 1
        try:
            yield entry.channel
        except grpc.aio.AioRpcError:
            if self._channels.get(key) is entry:
                del self._channels[key]
            raise
        finally:
            entry.users -= 1
            if not entry.users:
                is_cached = self._channels.get(key) is entry
                entry.close_timer = asyncio.get_running_loop().call_later(
                    CHANNEL_IDLE_TIMEOUT_S if is_cached else 0, self._close, key, entry
                )

    def _close(self, key: tuple[str, str, int], entry: _CachedChannel) -> None:
        if self._channels.get(key) is entry:
            del self._channels[key]
        close_task = asyncio.ensure_future(entry.channel.close())
        _close_tasks.add(close_task)
        close_task.add_done_callback(_close_tasks.discard)


_close_tasks: set[asyncio.Future[None]] = set()

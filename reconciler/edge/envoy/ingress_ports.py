"""Keep Envoy away from an ingress port that another program has.

After a failed bind, Envoy's main thread stays in the host's network namespace. It then cannot open
the listeners of services, and must be restarted.
"""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable, Iterable
from pathlib import Path

import structlog
from envoy.config.listener.v3 import listener_pb2

from reconciler.edge.envoy.listeners import HTTP3_LISTENER, IngressConfig
from reconciler.edge.envoy.tcp_udp_ports import PORT_POLL_INTERVAL_S
from reconciler.edge.envoy.xds import LDS, SerializedXdsResource, XdsResources
from reconciler.edge.envoy.xds_resources import serialize_xds_resource
from reconciler.edge.listening_sockets import PortKey, is_port_free, port_inodes, socket_inodes
from reconciler.net.netns import run_in_namespace

log = structlog.get_logger()

_UNBOUND_ADDRESS = "192.0.2.1"
"""An address that no other listener has (RFC 5737). Envoy rejects duplicates, even if unbound."""


class IngressPortTracker:
    """Withholds the IPv4 listeners whose ports are occupied, and polls those ports.

    `pids` returns the node's Envoy processes. `on_change` is called if the occupied ports change.
    """

    def __init__(
        self,
        ingress: IngressConfig,
        pids: Callable[[], Iterable[int]],
        on_change: Callable[[], None],
    ) -> None:
        self._ingress = ingress
        self._pids = pids
        self._on_change = on_change
        self._open: set[str] = set()
        self._has_occupied_ports = asyncio.Event()
        self.occupied: dict[str, PortKey] = {}
        """The ports that other programs have, by listener name."""

    def withhold_occupied(self, resources: XdsResources) -> XdsResources:
        """Return the resources without a listener that would bind an occupied port."""
        ports = self._ingress.ports_by_listener
        names = ports.keys() & resources[LDS].keys()
        occupied = {
            name: ports[name] for name in names - self._open if self._is_occupied(ports[name])
        }
        self._open = names - occupied.keys()
        if occupied != self.occupied:
            for protocol, port in occupied.values():
                log.warning("port_taken", protocol=protocol, port=port, at=self._ingress.address)
            self.occupied = occupied
            self._on_change()
        if not occupied:
            self._has_occupied_ports.clear()
            return resources
        self._has_occupied_ports.set()
        listeners = dict(resources[LDS])
        for name in occupied:
            original = listeners.pop(name)
            if name != HTTP3_LISTENER:
                listeners[f"{name}/unbound"] = _copy_unbound(original, f"{name}/unbound")
        return {**resources, LDS: listeners}

    def clear_open_ports_cache(self) -> None:
        self._open = set()

    async def poll_occupied_ports(self) -> None:
        while True:
            await self._has_occupied_ports.wait()
            await asyncio.sleep(PORT_POLL_INTERVAL_S)
            if not all(map(self._is_occupied, self.occupied.values())):
                self._on_change()

    def _is_occupied(self, key: PortKey) -> bool:
        def probe() -> bool:
            try:
                if is_port_free(self._ingress.address, *key):
                    return False
                holders = port_inodes(key, socket.AF_INET)
            except OSError:
                return False  # It may be Envoy's own. If not, Envoy rejects the listener.
            return not any(holders & socket_inodes(pid) for pid in self._pids())

        path = self._ingress.netns_path
        return run_in_namespace(Path(path), probe) if path else probe()


def _copy_unbound(original: SerializedXdsResource, name: str) -> SerializedXdsResource:
    """Copy a listener without its socket, so that Envoy still confirms routes and certificates."""
    listener = listener_pb2.Listener.FromString(original.body.value)
    listener.name = name
    listener.bind_to_port.value = False
    listener.address.socket_address.address = _UNBOUND_ADDRESS
    listener.address.socket_address.ClearField("network_namespace_filepath")
    return serialize_xds_resource(LDS, listener)

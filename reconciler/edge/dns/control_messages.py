"""Messages between the agent and its DNS process: zones, listeners and control commands.

This is separate from `zone_resolver.py` so that the agent does not need to import dnspython.
"""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Literal

import msgspec

from reconciler.companion.process_directory import CompanionProcessDirectory

MAX_FRAME_BYTES = 64 * 1024 * 1024  # ten times the size of a zone with 100,000 names

Address = tuple[str, int]

RESOLV_CONF = Path("/etc/resolv.conf")
_MAX_NAMESERVERS = 3  # resolv.conf(5) MAXNS


def parse_resolv_conf(resolv_conf: str) -> tuple[Address, ...]:
    """Return the name servers listed in a resolv.conf(5), or localhost if there are none."""
    rows = (line.split() for line in resolv_conf.splitlines())
    servers = [row[1] for row in rows if len(row) > 1 and row[0] == "nameserver"]
    return tuple((server, 53) for server in servers[:_MAX_NAMESERVERS] or ["127.0.0.1"])


class DnsServiceRecord(msgspec.Struct, frozen=True, gc=False, forbid_unknown_fields=True):
    """The DNS data of one service: its virtual IP address and port.

    A worker has no port.
    """

    vip: str
    port: int | None = None


class DnsAllocationRecord(msgspec.Struct, frozen=True, gc=False, forbid_unknown_fields=True):
    """The DNS data of one allocation (container): its IP address and its service. `service` is None
    for a task run.
    """

    address: str
    service: str | None = None


ContainerRole = Literal["starting", "serving", "standby", "stopping"]
"""Only a "serving" container gets traffic. "starting" includes one that is no longer healthy."""


class DnsContainerRecord(msgspec.Struct, frozen=True, gc=False, array_like=True):
    """A container, as the sender of queries and as the owner of a host name.

    `namespace`: its project, environment or preview. `hostname`: "" if it is the container's ID.
    `service`: "" for a task run. `own_names`: the names of its service, while they lead to the
    container itself. `vip`: the service's address, if the host name is one of the service's names.
    """

    address: str
    namespace: str = ""
    network: str = ""
    hostname: str = ""
    service: str = ""
    role: ContainerRole = "starting"
    own_names: tuple[str, ...] = ()
    vip: str = ""

    @property
    def kept_names(self) -> tuple[str, ...]:
        """The names of a service that was removed or scaled to zero. For any stopping container,
        they resolve to this container.
        """
        return self.own_names if self.role == "stopping" else ()


class DnsZone(msgspec.Struct, frozen=True, forbid_unknown_fields=True, omit_defaults=True):
    """All names in `.mill`: services by name, and allocations and containers by ID.

    `worlds`: for each namespace, the real service name behind each alias. `isolated`: other names
    fail instead of being forwarded. `inside`: the namespace of each client address, which replaces
    `containers` if the agent or the DNS process is older than 0.11.0.
    """

    services: dict[str, DnsServiceRecord] = {}
    allocations: dict[str, DnsAllocationRecord] = {}
    worlds: dict[str, dict[str, str]] = {}
    inside: dict[str, str] = {}
    isolated: bool = False
    containers: dict[str, DnsContainerRecord] = {}


def convert_zone_for_older_process(zone: DnsZone) -> DnsZone:
    """Return the zone without `containers`, a field that an older DNS process would reject."""
    inside = {item.address: item.namespace for item in zone.containers.values() if item.namespace}
    return msgspec.structs.replace(zone, inside=zone.inside | inside, containers={})


def dns_process_directory(directory: Path) -> CompanionProcessDirectory:
    """Return a handle on the DNS process's runtime directory, which locates its control socket,
    lock and stderr file.
    """
    return CompanionProcessDirectory(
        directory, "reconciler.edge.dnsserver", ".dns", ".dns.lock", ".dns.trouble"
    )


class DnsListenAddress(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """An IP address and port on which the DNS server listens over UDP and TCP.

    `netns` is a network namespace's path, or None for the host's.
    """

    address: str
    port: int
    netns: str | None = None


class BindFailure(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The listener that the DNS process could not bind, written as JSON to standard error."""

    listener: DnsListenAddress
    reason: str


class DnsControlHandshake(msgspec.Struct, frozen=True, tag="Hello", forbid_unknown_fields=True):
    """The first message that the DNS process sends on a control connection."""

    fingerprint: str


class ZonePublishedAck(msgspec.Struct, frozen=True, tag="Ack", forbid_unknown_fields=True):
    """The DNS process's confirmation that it now serves the zone built at Raft log
    index `index`.
    """

    index: int


class PublishZone(msgspec.Struct, frozen=True, tag="Publish", forbid_unknown_fields=True):
    """The agent's request that the DNS process replace its zone with the complete zone built at
    Raft log index `index`.
    """

    index: int
    zone: DnsZone


class StopDnsServer(msgspec.Struct, frozen=True, tag="Stop", forbid_unknown_fields=True):
    """A request that the DNS process exit immediately."""


class DrainDnsServer(msgspec.Struct, frozen=True, tag="Leave", forbid_unknown_fields=True):
    """A request that the DNS process answer its pending queries and exit, because a newer process
    has taken over its sockets.
    """


class DnsServerConfig(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The start-up configuration of a DNS process: its runtime directory, listen addresses and
    upstream servers.

    `fingerprint`: the digest by which the agent recognizes this configuration. `folder`: its
    runtime directory. `upstreams`: `IP` or `IP:PORT`; if empty, those of the host's resolv.conf.
    `instead`: the initial zone, set when replacing an older version with the same listeners.
    """

    folder: str
    fingerprint: str
    listeners: tuple[DnsListenAddress, ...]
    upstreams: tuple[str, ...] = ()
    instead: PublishZone | None = None


def encode_frame(
    message: DnsControlHandshake | ZonePublishedAck | PublishZone | StopDnsServer | DrainDnsServer,
) -> bytes:
    """Encode a message for the control socket: a 4-byte length, then msgpack."""
    body = msgspec.msgpack.encode(message)
    return len(body).to_bytes(4) + body


async def read_frame(reader: asyncio.StreamReader) -> bytes:
    """Read the next message's bytes. Raises IncompleteReadError at EOF, ValueError if too long."""
    length = int.from_bytes(await reader.readexactly(4))
    if length > MAX_FRAME_BYTES:
        raise ValueError(
            f"cannot read a message between the agent and its DNS server: frame of {length} bytes "
            "exceeds the size limit"
        )
    return await reader.readexactly(length)

"""Keep a node's Envoy running and up to date, and drain its predecessor after an upgrade.

Updates are published to both, so that callers need not know how many processes there are.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import socket
from collections.abc import Callable, Iterable, Iterator, Mapping
from pathlib import Path
from time import monotonic, time
from typing import get_args

import msgspec
import structlog
from envoy.config.listener.v3 import listener_pb2

from reconciler.edge.envoy.listeners import HTTP3_LISTENER, IPV6_SUFFIX
from reconciler.edge.envoy.path_matching import HEALTH_POLL_FILE
from reconciler.edge.envoy.process import (
    DRAINING_STATUS,
    PREDECESSOR_SUFFIX,
    SUCCESSOR_SUFFIX,
    EnvoyError,
    EnvoyProcess,
)
from reconciler.edge.envoy.upstreams import http_cluster_name
from reconciler.edge.envoy.xds import (
    ECDS,
    LDS,
    RDS,
    SDS,
    SHARED_LISTENER_SUFFIX,
    AdsServer,
    SerializedXdsResource,
    XdsPublishResult,
    XdsResources,
)
from reconciler.edge.envoy.xds_resources import serialize_xds_resource
from reconciler.edge.routing_table import UpstreamProtocol
from reconciler.errors import MillError
from reconciler.net.socket_handover import (
    duplicate_bound_sockets,
    is_listening,
    set_reuse_port,
    steer_new_connections_to_socket,
)
from reconciler.util.asyncio_helpers import wait_for_first_completed

log = structlog.get_logger()

RESTART_DELAY_S = 0.1
MAX_RESTART_DELAY_S = 5.0
UPGRADE_RETRY_DELAY_S = 600.0
"""The delay before retrying a failed replacement of an outdated Envoy."""
HTTP3_DEBOUNCE_S, MAX_HTTP3_DELAY_S = 1.0, 30.0
"""The HTTP/3 listener is updated after this quiet period, or at the latest after the maximum. With
1,000 certificates the update blocks Envoy's other updates for 0.1 s.
"""
HTTP3_REPLACEMENT_DEBOUNCE_FACTOR = 4
"""A running listener waits longer, to outlast the pauses in a series of certificate orders. Envoy
keeps each replaced listener for a minute, with the whole configuration of every filter chain.
"""
CHECK_INTERVAL_S = 60.0
"""How often a running Envoy's log size and network namespace are checked."""


class EnvoySupervisor:
    """Runs a node's Envoy, restarts it if it exits, and replaces it if it is outdated.

    `error` says why Envoy is down and `outdated_reason` why it was not replaced; both are normally
    "". `on_change` is called if either changes.
    """

    def __init__(
        self,
        envoy: EnvoyProcess,
        ads: AdsServer,
        on_change: Callable[[], None],
        before_restart: Callable[[], None] = lambda: None,
    ) -> None:
        self._before_restart = before_restart
        self._envoy = envoy
        self._ads = ads
        self._on_change = on_change
        self._draining: DrainingEnvoy | None = None
        self._http3 = Http3ListenerState()
        self._http3_pending = asyncio.Event()
        self._newest: tuple[int, XdsResources] = (0, {})
        self._publishing = asyncio.Lock()
        self._published_at = 0.0
        self._serving = asyncio.Event()
        self._replaced = asyncio.Event()
        self.error = self.outdated_reason = ""
        self.is_departing = False
        """If set, Envoy ends each connection after its next response. A TCP balancer would
        otherwise leave its clients on this node until the end.
        """

    async def adopt_running_envoy_processes(self) -> int:
        """Find the Envoy processes that survived an agent restart, and return the last Raft log
        index published to them, or 0.
        """
        self._draining = await recover_interrupted_envoy_upgrade(self._envoy)
        return self._load_index() if self._envoy.pid is not None else 0

    async def start(self, index: int, resources: XdsResources) -> None:
        """Start serving Envoy its configuration on the xDS socket. Raises Conflict if another
        process is serving that socket.
        """
        self._save_index(index)
        self._newest = index, resources
        self._envoy.link_access_log_pipe()
        if self._envoy.pid is not None and self._draining is None:
            # Envoy already has it; keep its connections.
            self._http3.record_envoy_response(resources, ())
        await self._ads.start(
            self._envoy.xds_socket, index, self._http3.keep_existing_listener_in_update(resources)
        )
        self._published_at = monotonic()
        self._http3_pending.set()
        if self._draining is not None:
            await self._draining.start(index, resources)

    async def run(self) -> None:
        """Keep Envoy running, and replace it if another mill version started it differently."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._keep_running())
            group.create_task(self._upgrade_if_outdated())
            group.create_task(self._sync_http3_listener())

    async def stop(self) -> None:
        """Close the xDS sockets. Envoy keeps running."""
        if self._draining is not None:
            await self._draining.ads.stop()
        await self._ads.stop()

    async def publish_xds_resources(self, index: int, resources: XdsResources) -> XdsPublishResult:
        """Publish resources to Envoy and wait for its response."""
        async with self._publishing:
            self._save_index(index)
            self._newest = index, resources
            if self._http3.needs_update(resources):
                self._http3_pending.set()
            immediate = self._http3.keep_existing_listener_in_update(resources)
            try:
                if self._draining is None:
                    return await self._ads.publish_xds_resources(index, immediate)
                publication, _ = await asyncio.gather(
                    self._ads.publish_xds_resources(index, immediate),
                    self._draining.publish_xds_resources(index, resources),
                )
                return publication
            finally:
                self._published_at = monotonic()

    async def endpoint_ips_with_active_requests(
        self, endpoints: Iterable[tuple[str, int]], services: set[str]
    ) -> set[str]:
        """Return the IPs of the endpoints with active requests or connections.

        Raises EnvoyError.
        """
        counts = [
            await item.count_active_requests_by_endpoint(endpoints, services)
            for item in self._processes()
        ]
        return {ip for item in counts for ip, _ in item}

    async def endpoint_ips_with_ordinary_requests(
        self, services: Mapping[tuple[str, int], str]
    ) -> set[str]:
        """Return the IPs of the endpoints with a request from the ingress that is not a WebSocket.

        `services` names the service of each endpoint. Raises EnvoyError.
        """
        clusters = {
            http_cluster_name(name, protocol)
            for name in services.values()
            for protocol in get_args(UpstreamProtocol)
        }
        ips: set[str] = set()
        for envoy in self._processes():
            # In this order, a WebSocket that closes meanwhile hides no request.
            if counts := await envoy.count_active_requests_by_endpoint(services, clusters):
                upgrades = await envoy.count_open_upgrades_by_endpoint()
                ips.update(key[0] for key, count in counts.items() if count > upgrades[key])
        return ips

    async def check_response(self) -> None:
        """Raise EnvoyError if an Envoy that has finished starting does not respond. Also apply
        `is_departing`, which an earlier agent may have left set.
        """
        if self._serving.is_set() and not self.error:
            status = await self._envoy.admin_request("/ready")
            if status.startswith(DRAINING_STATUS) != self.is_departing:
                path = "/healthcheck/fail" if self.is_departing else "/healthcheck/ok"
                await self._envoy.admin_request(path, "POST")

    def was_polled_within(self, seconds: float) -> bool:
        """Return True if another machine has requested the health path within the given period."""
        for envoy in self._processes():
            with contextlib.suppress(OSError):
                if abs(time() - (envoy.directory / HEALTH_POLL_FILE).stat().st_mtime) <= seconds:
                    return True
        return False

    def pids(self) -> list[int]:
        """Return the PIDs of the current and the draining Envoy."""
        return [pid for envoy in self._processes() if (pid := envoy.pid) is not None]

    async def upstreams_with_open_connections(self, prefix: str) -> set[str]:
        """Return the clusters with this name prefix that have open connections.

        Raises EnvoyError.
        """
        clusters = [
            await envoy.upstreams_with_open_connections(prefix) for envoy in self._processes()
        ]
        return set().union(*clusters)

    def _processes(self) -> list[EnvoyProcess]:
        return [self._envoy, *([self._draining.envoy] if self._draining else [])]

    async def _keep_running(self) -> None:
        """Start Envoy, and restart it whenever it exits."""
        wait_s = RESTART_DELAY_S
        while True:
            try:
                await self._envoy.ensure_running()
                await self._envoy.wait_until_ready()
                self._set_status(error="")
                self._serving.set()
                wait_s = RESTART_DELAY_S
                while not await self._wait_for_exit():
                    await self._envoy.ensure_running()
                reason = self._envoy.describe_last_output()
                self._set_status(error=f"Envoy exited and is being restarted; {reason}")
            except EnvoyError as error:
                self._set_status(error=f"{error}; {error.hint}" if error.hint else str(error))
            except OSError as error:
                self._set_status(error=str(error))
            log.warning("envoy_down", reason=self.error)
            await asyncio.sleep(wait_s)
            wait_s = min(wait_s * 2, MAX_RESTART_DELAY_S)
            self._before_restart()

    async def _wait_for_exit(self) -> bool:
        """Wait up to CHECK_INTERVAL_S for Envoy to exit. Return True if it did."""
        await wait_for_first_completed(
            self._envoy.wait_for_exit(), self._replaced.wait(), timeout_s=CHECK_INTERVAL_S
        )
        self._replaced.clear()
        return self._envoy.pid is None

    async def _upgrade_if_outdated(self) -> None:
        while True:
            if self._draining is not None:
                await self._draining.drain_and_stop()
                self._draining = None
                self._http3_pending.set()
            try:
                await self._serving.wait()
                if not await asyncio.to_thread(self._envoy.is_outdated):
                    self._set_status(outdated="")
                    return
                await self._hand_over()
            except (MillError, OSError) as error:
                log.warning("envoy_not_renewed", reason=str(error))
                self._set_status(outdated=str(error))
                await asyncio.sleep(UPGRADE_RETRY_DELAY_S)

    async def _sync_http3_listener(self) -> None:
        """Publish changes to the HTTP/3 listener after all other updates."""
        while True:
            await self._http3_pending.wait()
            await self._wait_for_quiet_period()
            self._http3_pending.clear()
            async with self._publishing:
                index, resources = self._newest
                if self._draining is not None or not self._http3.needs_update(resources):
                    continue  # woken again when the draining Envoy exits
                publication = await self._ads.publish_xds_resources(index, resources)
                self._http3.record_envoy_response(resources, publication.nacks)
                if self._http3.rejections:
                    log.warning("no_http3", reason="; ".join(self._http3.rejections.values()))
                    await self._ads.publish_xds_resources(
                        index, self._http3.keep_existing_listener_in_update(resources)
                    )
            self._on_change()

    async def _wait_for_quiet_period(self) -> None:
        """Wait for a pause between publications, but at most MAX_HTTP3_DELAY_S."""
        deadline = monotonic() + MAX_HTTP3_DELAY_S
        quiet_s = HTTP3_DEBOUNCE_S
        if self.is_http3_listener_outdated:
            quiet_s *= HTTP3_REPLACEMENT_DEBOUNCE_FACTOR
        while True:
            async with self._publishing:  # measure from the end of a running publication
                remaining_s = min(self._published_at + quiet_s, deadline) - monotonic()
            if remaining_s <= 0:
                return
            await asyncio.sleep(remaining_s)

    @property
    def is_http3_listener_outdated(self) -> bool:
        """True if HTTP/3 is being served with an outdated listener."""
        return any(self._http3.is_stale(self._newest[1], name) for name in self._http3.current)

    @property
    def warnings(self) -> tuple[str, ...]:
        """A message for each feature that Envoy is running without."""
        warnings = []
        if rejection := min(self._http3.rejections.items(), default=None):
            scope = "" if rejection[0] == HTTP3_LISTENER else " on IPv6"
            warnings.append(f"HTTP/3 is unavailable{scope}, so clients use HTTP/2: {rejection[1]}")
        if reason := self._ads.envoy_module_load_error:
            warnings.append(
                "Envoy cannot load mill's modules, so malformed HTTP responses get 502, and some "
                f"connections close late; reinstall mill on this node and restart it: {reason}"
            )
        return tuple(warnings)

    async def _hand_over(self) -> None:
        handover = EnvoyHandover(self._envoy)
        try:
            await handover.start(*self._newest)
            async with self._publishing:
                index, resources = self._newest
                # The old Envoy must not bind a port after its sockets have been listed.
                await self._ads.publish_xds_resources(
                    index, self._http3.keep_existing_listener_in_update(resources)
                )
                successor_http3 = Http3ListenerState()
                await handover.take_over_ports(
                    index, successor_http3.keep_existing_listener_in_update(resources)
                )
                self._draining = DrainingEnvoy(self._envoy, self._ads)
                self._envoy, self._ads = handover.envoy, handover.ads
                self._http3 = successor_http3
                self._save_index(self._newest[0])
                self._replaced.set()
        except BaseException:
            await handover.abort()
            raise

    def _set_status(self, error: str | None = None, outdated: str | None = None) -> None:
        before = self.error, self.outdated_reason
        self.error = self.error if error is None else error
        self.outdated_reason = self.outdated_reason if outdated is None else outdated
        if (self.error, self.outdated_reason) != before:
            self._on_change()

    @property
    def _index_path(self) -> Path:
        return self._envoy.directory / "edge.index"

    def _save_index(self, index: int) -> None:
        """Write the Raft log index of the configuration about to be published to a file, so that a
        restarted agent knows what Envoy may already have.

        The file is written first, so it is never behind Envoy. There is no fsync, because a power
        failure also stops Envoy. It is overwritten with one write of a fixed size, because ext4
        flushes a file that replaces another.
        """
        try:
            self._index_path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            with open(os.open(self._index_path, os.O_WRONLY | os.O_CREAT, 0o600), "w") as file:
                file.write(f"{index:020}")
        except OSError as error:
            # A full disk must not stop traffic. At worst, a restarted agent publishes too early.
            log.warning("edge_index_not_kept", reason=str(error), at=str(self._index_path))

    def _load_index(self) -> int:
        try:
            return int(self._index_path.read_text())
        except FileNotFoundError, ValueError:
            return 0


# handover Replace an Envoy that another mill version started, without failing a request.
#
# 1. The successor starts in its own directory, with everything except listeners.
# 2. It binds the same ports, which the old Envoy now shares.
# 3. The kernel steers all new connections to it.
# 4. It takes over the directory. The old Envoy exits when it is drained, or after a timeout.
#
# Envoy's hot restart is not used: it does not work across all versions, or with a process started
# without it. Aborting before step 3 loses nothing.

SUCCESSOR_START_TIMEOUT_S = 30.0
PORT_TAKEOVER_TIMEOUT_S = 10.0
"""The timeout for binding the ports, during which the edge applies no route updates."""
DRAIN_TIMEOUT_S = 600.0
"""How long the previous Envoy may keep serving its open connections."""
DRAINING_ACK_TIMEOUT_S = 1.0
DRAIN_POLL_INTERVAL_S = 1.0
ACCEPT_GRACE_S = 0.1
"""Time for the successor to accept pending connections before its listeners are renamed."""


class DrainingEnvoy(msgspec.Struct):
    """A replaced Envoy that only serves its open connections.

    It still gets all updates except listeners, since its successor has the ports.
    """

    envoy: EnvoyProcess
    ads: AdsServer

    async def start(self, index: int, resources: XdsResources) -> None:
        """Resume serving xDS to this Envoy after an agent restart."""
        await self.ads.start(self.envoy.xds_socket, index, _without_listeners(resources))

    async def publish_xds_resources(self, index: int, resources: XdsResources) -> None:
        """Send the draining Envoy all xDS resources except listeners, so that its open connections
        use current routes.
        """
        await self.ads.publish_xds_resources(
            index, _without_listeners(resources), DRAINING_ACK_TIMEOUT_S
        )

    async def drain_and_stop(self) -> None:
        """Wait for the connections to close, up to DRAIN_TIMEOUT_S, then stop this Envoy."""
        started_at = monotonic()
        with contextlib.suppress(EnvoyError):  # it may already have exited
            # Ask clients to reconnect after their next request.
            await self.envoy.admin_request("/drain_listeners?graceful&skip_exit", "POST")
            while monotonic() < started_at + DRAIN_TIMEOUT_S:
                await asyncio.sleep(DRAIN_POLL_INTERVAL_S)
                if not await self.envoy.has_client_connections():
                    break
        await self.envoy.stop()
        await self.ads.stop()
        shutil.rmtree(self.envoy.directory, ignore_errors=True)


class EnvoyHandover:
    """One attempt to replace a running Envoy. Call `start`, then `take_over_ports` or `abort`."""

    def __init__(self, previous: EnvoyProcess) -> None:
        self.previous = previous
        self.envoy = previous.create_replacement_in_sibling_directory(SUCCESSOR_SUFFIX)
        self.ads = AdsServer()

    async def start(self, index: int, resources: XdsResources) -> None:
        """Start the replacement Envoy process without listeners, so that it binds no ports yet.
        Raises EnvoyError or OSError on failure.
        """
        await self.envoy.stop()
        shutil.rmtree(self.envoy.directory, ignore_errors=True)
        await self.ads.start(
            self.envoy.xds_socket, index, {**resources, LDS: {}, RDS: {}, SDS: {}, ECDS: {}}
        )
        await self.envoy.ensure_running()
        await self.envoy.wait_until_ready(SUCCESSOR_START_TIMEOUT_S)

    async def take_over_ports(self, index: int, resources: XdsResources) -> None:
        """Move the previous Envoy's ports and directory to the successor.

        `resources` must be the newest. Raises EnvoyError or OSError on failure, and then nothing
        has changed.
        """
        pid = self.previous.pid
        if pid is None:
            raise EnvoyError(
                "cannot take over the ingress ports: the previous Envoy process has exited",
                at=str(self.previous.directory),
            )
        with _borrow_listening_sockets(pid) as sockets:
            try:
                for sock in sockets:
                    set_reuse_port(sock)
                # Bind as shared ports first, then restore the usual names: an exclusive listener
                # inherits the socket of one with the same address.
                await self._publish_or_raise(index, _with_shared_ports(resources))
                for sock in sockets:
                    steer_new_connections_to_socket(sock, 0)
                await asyncio.sleep(ACCEPT_GRACE_S)
                await self._publish_or_raise(index, resources)
            except BaseException:
                for sock in sockets:
                    set_reuse_port(sock, shared=False)
                raise
            for sock in sockets:
                steer_new_connections_to_socket(sock, len(_inodes_at_same_address(sock, sockets)))
        self._swap_directories()
        log.info("envoy_succeeded", pid=self.envoy.pid, former=pid)

    async def abort(self) -> None:
        """Cancel the upgrade: stop the replacement Envoy, and leave the previous one untouched."""
        await self.envoy.stop()
        await self.ads.stop()
        shutil.rmtree(self.envoy.directory, ignore_errors=True)

    async def _publish_or_raise(self, index: int, resources: XdsResources) -> None:
        error = (
            await self.ads.publish_xds_resources(index, resources, PORT_TAKEOVER_TIMEOUT_S)
        ).error
        if error:
            raise EnvoyError(f"the new Envoy process did not accept the routes: {error}")

    def _swap_directories(self) -> None:
        """Rename the directories of both running Envoys, which is safe as they use
        relative paths.
        """
        directory = self.previous.directory
        self.previous.move_directory_to(
            self.previous.create_replacement_in_sibling_directory(PREDECESSOR_SUFFIX).directory
        )
        self.envoy.move_directory_to(directory)


async def recover_interrupted_envoy_upgrade(envoy: EnvoyProcess) -> DrainingEnvoy | None:
    """Clean up after an interrupted replacement of the Envoy process, and return the old Envoy if
    it is still draining connections.
    """
    successor = envoy.create_replacement_in_sibling_directory(SUCCESSOR_SUFFIX)
    predecessor = envoy.create_replacement_in_sibling_directory(PREDECESSOR_SUFFIX)
    if successor.directory.exists() and not envoy.directory.exists():
        successor.move_directory_to(envoy.directory)  # it already has the ports
    await successor.stop()
    shutil.rmtree(successor.directory, ignore_errors=True)
    return DrainingEnvoy(predecessor, AdsServer()) if predecessor.pid is not None else None


@contextlib.contextmanager
def _borrow_listening_sockets(pid: int) -> Iterator[list[socket.socket]]:
    """Yield duplicates of a process's listening TCP sockets, and close them afterwards."""
    sockets = list(duplicate_bound_sockets(pid))
    try:
        yield [s for s in sockets if s.type == socket.SOCK_STREAM and is_listening(s)]
    finally:
        for sock in sockets:
            sock.close()


def _without_listeners(resources: XdsResources) -> XdsResources:
    return {kind: by_name for kind, by_name in resources.items() if kind not in (LDS, ECDS)}


def _inodes_at_same_address(sock: socket.socket, sockets: list[socket.socket]) -> set[int]:
    """Return the inodes of the sockets with the address of `sock`: one per worker, or one shared.

    The kernel numbers a port's sockets in the order in which they were bound.
    """
    return {
        os.fstat(other.fileno()).st_ino
        for other in sockets
        if other.getsockname() == sock.getsockname()
    }


def _with_shared_ports(resources: XdsResources) -> XdsResources:
    """Return the resources with each exclusive listener renamed and set to share its port."""
    listeners = {}
    for name, packed in resources[LDS].items():
        listener = listener_pb2.Listener.FromString(packed.body.value)
        if listener.enable_reuse_port.value:
            listeners[name] = packed
        else:
            listener.name = name + SHARED_LISTENER_SUFFIX
            listener.enable_reuse_port.value = True
            listeners[listener.name] = serialize_xds_resource(LDS, listener)
    return {**resources, LDS: listeners}


# The HTTP/3 listener is published last, so that it delays no other update.
#
# Envoy replaces it completely, with all certificates, whereas it updates the HTTPS listener in
# part. A draining Envoy also keeps the UDP port, because with two sockets the kernel would choose
# by sender instead of by connection. Browsers that cannot connect fall back to HTTP/2.


_HTTP3_LISTENERS = (HTTP3_LISTENER, HTTP3_LISTENER + IPV6_SUFFIX)


class Http3ListenerState:
    """Tracks which versions of the HTTP/3 listeners one Envoy process is running.

    `rejections` has Envoy's error message for each listener that it rejected, by name.
    """

    def __init__(self) -> None:
        self.current: dict[str, SerializedXdsResource] = {}
        self.rejections: dict[str, str] = {}

    def keep_existing_listener_in_update(self, resources: XdsResources) -> XdsResources:
        """Return a copy of the xDS resources in which each HTTP/3 listener is replaced by the
        version that Envoy already runs, or omitted if it runs none.
        """
        others = {
            name: listener
            for name, listener in resources.get(LDS, {}).items()
            if name not in _HTTP3_LISTENERS
        }
        return {**resources, LDS: others | self.current}

    def is_stale(self, resources: XdsResources, name: str) -> bool:
        """Return True if a listener in `resources` differs from the one that Envoy has."""
        desired = resources.get(LDS, {}).get(name)
        current = self.current.get(name)
        return (desired and desired.version) != (current and current.version)

    def needs_update(self, resources: XdsResources) -> bool:
        """Return True if any HTTP/3 listener is stale."""
        return any(self.is_stale(resources, name) for name in _HTTP3_LISTENERS)

    def record_envoy_response(self, resources: XdsResources, nacks: tuple[str, ...]) -> None:
        """Record whether Envoy accepted the HTTP/3 listeners in `resources`."""
        desired = resources.get(LDS, {})
        self.rejections = {
            name: nack for name in _HTTP3_LISTENERS for nack in nacks if f"{name}:" in nack
        }
        self.current = {
            name: desired[name]
            for name in _HTTP3_LISTENERS
            if name in desired and name not in self.rejections
        }

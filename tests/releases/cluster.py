"""Real nodes in one process, on virtual time.

`NodeServer` assembles each node's admission, leader loops, API and web UI as it does on a server.
Only what lies outside that process is replaced: the Raft peers, sockets, child processes,
containerd, Envoy, BuildKit, the registry, the clock and the sources of randomness.
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import random
import shutil
from collections.abc import AsyncIterator, Iterator, Mapping
from functools import cache, partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NamedTuple

import hcl2
import httpx
import msgspec
import pytest
import structlog
from pyrage import x25519

from reconciler.api.server.app import ApiApp
from reconciler.api.server.views.alarms import compute_active_alarms
from reconciler.edge.routing_table import build_edge_routing_table
from reconciler.errors import Unavailable
from reconciler.executor.agent.alloc_supervisor import AllocSupervisor
from reconciler.executor.agent.http_error_counts import COUNT_RESPONSES
from reconciler.executor.agent.metrics import METRICS_RPC
from reconciler.executor.agent.request_outcomes import AccessLogEntry
from reconciler.executor.agent.server import UNLEASED_HEARTBEAT_INTERVAL_S
from reconciler.executor.agent.volumes import (
    CHECK_VOLUME_SOURCE_RPC,
    FETCH_VOLUME_RPC,
    FetchVolumeProgress,
    FetchVolumeRequest,
    VolumeChunk,
)
from reconciler.executor.builds.builder import (
    BUILD_IMAGE_RPC,
    KEPT_FILES_RPC,
    WATCH_BUILD_RPC,
    BuildImageRequest,
    BuildProgress,
)
from reconciler.executor.leader.admission.deploy_operations import WATCH_PULLS_RPC
from reconciler.executor.leader.builds import BuildCoordinator
from reconciler.executor.leader.deploy_warm_up import START_BUILDKIT_RPC
from reconciler.executor.leader.rehearsal.simulation_fakes import (
    SimulatedAgentServer,
    SimulatedGrpcCall,
    SimulatedPeerCredentials,
    serve_simulated_agent_session,
)
from reconciler.executor.rpc.messages import AgentRequest, Heartbeat, VolumeSpaceReport
from reconciler.executor.rpc.peer_client import BACKUP_JOB_RPC, LOGS_RPC, LocalRpcDispatcher
from reconciler.executor.rpc.rescue_messages import FIND_DATABASES_RPC, FindDatabasesResponse
from reconciler.executor.storage.image_push import ClusterImageRegistry
from reconciler.executor.storage.image_rpc_messages import REPLICATE_IMAGE_RPC, ReplicationProgress
from reconciler.fsm.commands import PushImage
from reconciler.fsm.images import strip_cluster_registry_prefix
from reconciler.fsm.state_records import DeployTrigger
from reconciler.language.read import ManifestReadResult, read_manifest
from reconciler.node.config import NodeConfig, PeerConfig
from reconciler.node.host_warnings import find_missing_optional_features
from reconciler.node.node_server import NodeServer
from reconciler.node.outside_probe import PROBE_OUTSIDE_RPC
from reconciler.pki.certificates import TlsIdentity, create_ca, issue_tls_identity, write_identity
from reconciler.plan.cluster_file.read import ClusterFileReadResult, read_cluster_file
from reconciler.ui.app import WebUiApp
from tests.releases.event_loop import StoryEventLoop
from tests.releases.forge import FORGE_PORT, SOPS_FIXTURE_DIR, Forge
from tests.releases.network import MemoryNetwork, call_asgi_app
from tests.releases.runtime import (
    CLUSTER_KEY,
    OracleRuntime,
    Version,
    make_built_digest,
    resolve_image_digest,
)
from tests.releases.shared_log import SharedLog

ADMIN_TOKEN = "mill-admin-token"
ELECTION_S = 1.0
BUILD_S = 0.4
REQUESTS_PER_SECOND = 12
PEERS = tuple(
    PeerConfig(
        name=f"node-{number}",
        number=number,
        host="127.0.0.1",
        api_port=4400 + 100 * number,
        log_port=4401 + 100 * number,
        agent_port=4402 + 100 * number,
        cpu_milli=8_000,
        memory_bytes=16_000_000_000,
    )
    for number in (1, 2, 3)
)


@cache
def _create_identity() -> TlsIdentity:
    return issue_tls_identity(create_ca(), "node", ("127.0.0.1",))


_parse_hcl_once = cache(hcl2.parses_to_tree)
"""Most stories have the same files, and parsing them would take a tenth of the time."""
_find_missing_features_once = cache(find_missing_optional_features)


@cache
def _read_manifest(inputs: bytes) -> ManifestReadResult:
    return read_manifest(*msgspec.msgpack.decode(inputs))


async def _parse_in_process(
    _parser: object, files: Mapping[str, bytes], variables: Mapping[str, str], _cpu_s: float
) -> ManifestReadResult:
    return _read_manifest(msgspec.msgpack.encode((files, variables)))


async def _parse_cluster_file_in_process(
    _pool: object, name: str, data: bytes, _caller: str
) -> ClusterFileReadResult:
    return read_cluster_file(name, data)


async def _return_nothing(*_: object) -> tuple[()]:
    return ()


async def _find_no_databases(_request: object) -> FindDatabasesResponse:
    return FindDatabasesResponse()


async def _skip_start(_pool: object) -> None:
    """Start no process, because manifests are parsed in this one."""


async def _start_buildkit(_request: bool) -> bool:
    return True


async def _watch_build(_request: object) -> AsyncIterator[BuildProgress]:
    yield BuildProgress()


async def _copy_image(_request: object) -> AsyncIterator[ReplicationProgress]:
    yield ReplicationProgress(done=True)


async def _check_volume_source(_request: object) -> VolumeChunk:
    return VolumeChunk()


class ContainerStart(NamedTuple):
    """A new container. `replaces` has the versions that its service ran at that time."""

    service: str
    version: Version
    replaces: frozenset[Version]
    at_s: float


class NodeProcess:
    """One run of a node's process."""

    def __init__(self, cluster: StoryCluster, peer: PeerConfig) -> None:
        self.reached: tuple[str, ...] = ()
        self.hung_edge_index = 0
        """If set, the node's Envoy confirms no later routes."""
        self.cluster, self.peer = cluster, peer
        self.runtime = cluster.runtimes[peer.name]
        self.node: Any = NodeServer(cluster.create_config(peer))
        self.node.poller._run_head_query = cluster.forge.read_head
        self.node.poller._run_commit_query = cluster.forge.read_commit
        self.node.credentials = SimulatedPeerCredentials(self._open_session)
        self.node.metrics = self.node._create_metrics()
        self.node.metrics._read_container_usage = self._read_no_usage
        self.node.metrics._read_machine_usage = lambda: None
        self.handlers = {
            LOGS_RPC: self.runtime.read_logs,
            KEPT_FILES_RPC: self._list_kept_files,
            BUILD_IMAGE_RPC: self._build_image,
            WATCH_BUILD_RPC: _watch_build,
            WATCH_PULLS_RPC: self.node.deploys.stream_image_pull_progress,
            REPLICATE_IMAGE_RPC: _copy_image,
            CHECK_VOLUME_SOURCE_RPC: _check_volume_source,
            FETCH_VOLUME_RPC: self._fetch_volume,
            START_BUILDKIT_RPC: _start_buildkit,
            FIND_DATABASES_RPC: _find_no_databases,
            PROBE_OUTSIDE_RPC: lambda targets: cluster.loop.start_in(
                self, self.node.outside.probe(targets)
            ),
            METRICS_RPC: self.node.metrics.collect,
            COUNT_RESPONSES: self.node.metrics.count_responses,
            BACKUP_JOB_RPC: partial(self.runtime.run_backup_job, self.node.clock.wall_ms),
        }
        self.agent: SimulatedAgentServer | None = None
        images = ClusterImageRegistry(peer.name, None, self.node.ledger, self.node.credentials)
        self.node.leadership._run_builds = BuildCoordinator(images, self._read_build_context).run

    async def _read_build_context(self, origin: DeployTrigger, *_: object) -> AsyncIterator[bytes]:
        yield self.cluster.forge.find(origin.commit).files.web.encode()

    async def _fetch_volume(
        self, request: FetchVolumeRequest
    ) -> AsyncIterator[FetchVolumeProgress]:
        await asyncio.sleep(1)
        self.cluster.find_dispatcher(request.node, FETCH_VOLUME_RPC)  # raises if it is off
        self.runtime.volumes.add(request.into)
        yield FetchVolumeProgress(done=True)

    async def _list_kept_files(self, _request: object) -> bytes:
        return b""

    async def _build_image(self, request: BuildImageRequest) -> AsyncIterator[BuildProgress]:
        """Stand in for BuildKit: the image depends only on the file `app`."""
        await asyncio.sleep(BUILD_S)
        digest = make_built_digest(request.folder.decode())
        repository, _, tag = strip_cluster_registry_prefix(request.image).partition(":")
        nodes = tuple(peer.name for peer in PEERS)
        await self.cluster.processes[self.cluster.log.leader].node.ledger.propose_command(
            PushImage(repository=repository, tag=tag, digest=digest, size_bytes=1, nodes=nodes)
        )
        yield BuildProgress(digest=digest)

    async def run(self) -> None:
        node, cluster = self.node, self.cluster
        node.replica.on_applied = node.ledger.notify_state_changed
        node.replica.on_leadership_changed = node.leadership.on_leadership_changed
        node.ledger.notify_state_changed(len(cluster.log.entries))
        backend = node._create_api_backend(_create_identity().ca_pem)
        node.leadership.list_alarms = lambda state: compute_active_alarms(state, backend)
        app = ApiApp(backend, ui=WebUiApp).handle_asgi_connection
        supervisor = AllocSupervisor(
            self.runtime,
            node.data / "allocs",
            lambda report: agent.send_report(report),  # noqa: PLW0108  # assigned below
            node.clock.monotonic,
        )
        agent = SimulatedAgentServer(
            self.peer.name,
            supervisor,
            self.runtime,
            self._build_heartbeat,
            lambda: cluster.log.term,
            unleased_interval_s=UNLEASED_HEARTBEAT_INTERVAL_S,
        )
        async with asyncio.TaskGroup() as group:
            await supervisor.adopt_existing_containers(group)
            self.agent = agent
            self.supervisor = supervisor
            cluster.network.servers[self.peer.api_port] = partial(
                call_asgi_app, app, cluster.loop, self
            )
            group.create_task(node.leadership.run())
            async for _ in node.ledger.watch_state():
                await asyncio.sleep(0.05)  # the edge batches its updates
                agent.send_heartbeat()

    def record_request(self, entry: AccessLogEntry) -> None:
        """Count a request as the metrics collector does for a line of the access log."""
        self.node.metrics._responses.record(self.node.clock.wall_ms() // 1000, entry)
        self.node.metrics.record_request(entry)

    async def _read_no_usage(self) -> dict[str, tuple[int, int]]:
        return {}

    def _build_heartbeat(self) -> Heartbeat:
        used = tuple((name, 1) for name in sorted(self.runtime.volumes))
        return Heartbeat(
            rescues=self.runtime.rescues,
            reached=self.reached,
            at_ms=self.node.clock.wall_ms(),
            edge_index=self.hung_edge_index or self.node.ledger.state.index,
            space=VolumeSpaceReport(folder="volumes", free_bytes=10**12, used=used),
        )

    def _open_session(self, name: str) -> SimulatedGrpcCall:
        requests: asyncio.Queue[AgentRequest] = asyncio.Queue()
        other = self.cluster.processes.get(name)

        async def iter_requests() -> AsyncIterator[AgentRequest]:
            while True:
                yield await requests.get()

        async def serve() -> None:
            if other is not None and other.agent is not None:
                await serve_simulated_agent_session(
                    other.agent, self.peer.name, iter_requests(), call.deliver_report_to_leader
                )

        session = self.cluster.loop.start_in(other, serve())
        call = SimulatedGrpcCall(requests.put_nowait, session.cancel)
        session.add_done_callback(lambda _: call.close_with_status("UNAVAILABLE"))
        return call


class StoryCluster:
    """The nodes, their containers and the traffic to them.

    `starts` lists every container start. `failing_for_s` says for how long each service has been
    failing its requests.
    """

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.loop = StoryEventLoop()
        self.log = SharedLog()
        self.network = MemoryNetwork()
        self.forge = Forge(directory / "app.git")
        self.network.servers[FORGE_PORT] = self.forge.handle_request
        self.starts: list[ContainerStart] = []
        self.runtimes = {
            peer.name: OracleRuntime(self.loop.time, self._record_start) for peer in PEERS
        }
        self.processes: dict[str, NodeProcess] = {}
        self.has_traffic = True
        self.failing_for_s: dict[str, int] = {}
        self._routed: tuple[int, dict[str, list[str]]] = (0, {})

    @property
    def follower_url(self) -> str:
        followers = self.processes.keys() - {self.log.leader}
        peer = next(peer for peer in PEERS if peer.name in followers)
        return f"http://{peer.api_address}"

    @property
    def leader_url(self) -> str:
        peer = next((peer for peer in PEERS if peer.name == self.log.leader), PEERS[0])
        return f"http://{peer.api_address}"

    @property
    def has_standby(self) -> bool:
        """True if a container of a routed service runs without traffic, as during a watch."""
        routed = self._list_routed_allocs()
        return any(
            request.alloc not in routed.get(request.service, (request.alloc,))
            for runtime in self.runtimes.values()
            for request in runtime.list_running()
        )

    @property
    def has_watch(self) -> bool:
        """True if any watch runs, or may still reopen."""
        deploys = next(iter(self.processes.values())).node.ledger.state.deploys
        return any(deploy.watch_until_ms or deploy.awaits_heir for deploy in deploys.values())

    @property
    def is_idle(self) -> bool:
        """True if there is a leader, and no deploy runs."""
        leader = self.processes.get(self.log.leader or "")
        return leader is not None and not leader.node.ledger.state.running_deploys()

    def create_config(self, peer: PeerConfig) -> NodeConfig:
        data = self.directory / peer.name
        if not data.exists():
            (data / "identity").mkdir(parents=True)
            write_identity(data / "identity", _create_identity())
            (data / "cluster.key").write_bytes(CLUSTER_KEY)
        return NodeConfig(
            name=peer.name,
            tag="story",
            data=str(data),
            run=str(data / "run"),
            peers=PEERS,
            cluster="stories",
            containerd=str(data / "containerd.sock"),
            runc_root=str(data / "containerd" / "runc"),
            namespace="story",
            host_netns="",
            http_port=peer.api_port + 4,
            https_port=peer.api_port + 5,
            ingress_host=peer.host,
            token_id="root",
            token_sha256=hashlib.sha256(ADMIN_TOKEN.encode()).hexdigest(),
        )

    async def start(self) -> None:
        for peer in PEERS:
            self._start_process(peer)
        await asyncio.sleep(0.01)
        self.log.elect(PEERS[0].name)
        self.loop.start_in(None, self._send_traffic())
        await asyncio.sleep(0.5)

    def wait(self, duration_s: float) -> None:
        self.loop.run(asyncio.sleep(duration_s))

    async def kill_leader(self, delay_s: float) -> None:
        """Kill the leader's process, elect a follower, and start the process again."""
        await asyncio.sleep(delay_s)
        if self.log.leader is None:
            return
        process = self.processes.pop(self.log.leader)
        del self.log.replicas[process.peer.name], self.network.servers[process.peer.api_port]
        self.log.leader = None
        self.loop.cancel_tasks_of(process)
        await asyncio.sleep(ELECTION_S)
        follower = min(self.processes)
        self._start_process(process.peer)
        self.log.elect(follower)

    def power_off(self, name: str) -> None:
        """End a machine's process and containers. A leader hands over at once."""
        process = self.processes.pop(name)
        del self.log.replicas[name], self.network.servers[process.peer.api_port]
        self.loop.cancel_tasks_of(process)
        self.runtimes[name].by_alloc.clear()
        if self.log.leader == name:
            self.log.elect(min(self.processes))

    async def reboot(self, *, loses_disks: bool = False) -> None:
        """Cut the power of all machines, and start them again, or new ones with empty disks."""
        for process in self.processes.values():
            self.loop.cancel_tasks_of(process)
            del self.network.servers[process.peer.api_port]
        self.log.replicas.clear()
        self.log.leader = None
        await asyncio.sleep(0.01)
        for runtime in self.runtimes.values():
            runtime.by_alloc.clear()
        if loses_disks:
            self.log.entries.clear()
            for peer in PEERS:
                shutil.rmtree(self.directory / peer.name)
        for peer in PEERS:
            self._start_process(peer)
        await asyncio.sleep(ELECTION_S)
        self.log.elect(PEERS[0].name)
        await asyncio.sleep(0.5)

    def list_versions(self, service: str) -> list[Version]:
        """Return the version of each running container of a service, without those on standby."""
        routed = self._list_routed_allocs().get(service)
        return [
            runtime.versions[request.alloc]
            for runtime in self.runtimes.values()
            for request in runtime.list_running()
            if request.service == service and (routed is None or request.alloc in routed)
        ]

    def find_dispatcher(self, node: str, _method: object) -> LocalRpcDispatcher:
        if node not in self.processes:
            raise Unavailable(f"{node} is not responding")
        return LocalRpcDispatcher(node, self.processes[node].handlers, lambda _: "")

    def _record_start(self, service: str, version: Version) -> None:
        replaces = frozenset(self.list_versions(service))
        self.starts.append(ContainerStart(service, version, replaces, self.loop.wall_s()))

    def _start_process(self, peer: PeerConfig) -> None:
        process = self.processes[peer.name] = NodeProcess(self, peer)
        self.loop.start_in(process, process.run()).add_done_callback(
            lambda task: task.cancelled() or task.result()
        )

    def _list_routed_allocs(self) -> dict[str, list[str]]:
        """Return the allocations to which Envoy would send each service's requests."""
        state = next(iter(self.processes.values())).node.ledger.state
        if self._routed[0] != state.index:
            routed = {
                cluster.service: [item.alloc for item in cluster.endpoints if not item.draining]
                for cluster in build_edge_routing_table(state).clusters
            }
            self._routed = state.index, routed
        return self._routed[1]

    async def _send_traffic(self) -> None:
        while True:
            await asyncio.sleep(1.0)
            if not self.has_traffic:
                self.failing_for_s.clear()
                continue
            edge = self.processes[min(self.processes)]
            versions = {a: v for item in self.runtimes.values() for a, v in item.versions.items()}
            for service, routed in self._list_routed_allocs().items():
                allocs = [alloc for alloc in routed if alloc in versions]
                fails = any(versions[alloc].fails_requests for alloc in allocs)
                self.failing_for_s[service] = self.failing_for_s.get(service, 0) + 1 if fails else 0
                for number in range(REQUESTS_PER_SECOND if allocs else 0):
                    alloc = allocs[number % len(allocs)]
                    entry = AccessLogEntry(
                        host=f"{'staging' if 'staging' in service else 'shop'}.example.com",
                        status=500 if versions[alloc].fails_requests else 200,
                        service=service,
                        alloc=alloc,
                        visitor=f"192.0.2.{number}",
                        path="/pay",
                        why="via_upstream",
                    )
                    edge.record_request(entry)


def _replace_outside_world(cluster: StoryCluster, patch: pytest.MonkeyPatch) -> None:
    loop, rng = cluster.loop, random.Random(0)
    age_key = (SOPS_FIXTURE_DIR / "test-only-age-key.txt").read_text().strip()
    replacements = {
        "time.time": loop.wall_s,
        "time.time_ns": lambda: round(loop.wall_s() * 1000) * 1_000_000,
        "time.monotonic": loop.time,
        "asyncio.run": loop.run,
        "asyncio.open_connection": cluster.network.open_connection,
        "os.urandom": rng.randbytes,
        "random._urandom": rng.randbytes,
        "os.fsync": lambda _: None,
        "httpx.AsyncHTTPTransport": cluster.network.create_transport,
        "httpx._client.AsyncHTTPTransport": cluster.network.create_transport,
        # Without a response from the fast path, the CLI uses httpx.
        "reconciler.api.lightweight_http_get.try_get_without_http_library": lambda *_: None,
        "reconciler.api.server.leader_forwarding.create_client_tls_context": lambda _: None,
        "reconciler.executor.leader.admission.manifest_parser_pool.ParserProcess.parse": (
            _parse_in_process
        ),
        "reconciler.executor.leader.admission.manifest_parser_pool.ParserPool.start": _skip_start,
        "reconciler.executor.leader.admission.manifest_parser_pool.ParserPool.parse_cluster_file": (
            _parse_cluster_file_in_process
        ),
        "reconciler.executor.leader.cluster_backup.SCRYPT_N": 16,
        "reconciler.executor.rpc.peer_client.PeerClient._local_dispatcher": cluster.find_dispatcher,
        "reconciler.executor.storage.image_push.ImageCatalog.declared_volumes": _return_nothing,
        "hcl2.parses_to_tree": _parse_hcl_once,
        "reconciler.node.host_warnings.find_missing_optional_features": _find_missing_features_once,
        "reconciler.node.node_server.RaftReplica": cluster.log.open_replica,
        "reconciler.node.node_server.resolve_image_digest": resolve_image_digest,
        # The wait writes nothing to the log, so a longer one would look like a settled cluster.
        "reconciler.git.forges.check_poller.RUN_CREATION_S": 0.1,
    }
    for target, replacement in replacements.items():
        patch.setattr(target, replacement)
    # Each source gets the key that the SOPS fixtures are encrypted for.
    parse_key = x25519.Identity.from_str
    patch.setattr(x25519, "Identity", SimpleNamespace(generate=lambda: age_key, from_str=parse_key))
    for name in ("MILL_ADDRESS", "MILL_TOKEN", "MILL_CA", "XDG_CONFIG_HOME"):
        patch.delenv(name, raising=False)
    patch.setenv("HOME", str(cluster.directory))
    patch.setenv("COLUMNS", "400")
    patch.chdir(cluster.directory)


@contextlib.contextmanager
def running_cluster(directory: Path) -> Iterator[StoryCluster]:
    """Yield a cluster with a leader. An error that a node logs is added to `loop.errors`."""
    _create_identity()
    cluster = StoryCluster(directory)
    logging, random_state = structlog.get_config(), random.getstate()

    def record_error(_logger: object, level: str, event: Any) -> Any:
        if level in ("error", "exception", "critical"):
            formatted = structlog.processors.format_exc_info(None, level, event)
            cluster.loop.errors.append(" ".join(map(str, formatted.values())))
        raise structlog.DropEvent

    with pytest.MonkeyPatch.context() as patch:
        _replace_outside_world(cluster, patch)
        structlog.configure(processors=[record_error], cache_logger_on_first_use=False)
        random.seed(0)
        try:
            cluster.loop.run(cluster.start())
            yield cluster
        finally:
            cluster.loop.cancel_tasks_and_close()
            cluster.forge.close()
            structlog.configure(**logging)
            random.setstate(random_state)


def send_request(cluster: StoryCluster, request: httpx.Request) -> httpx.Response:
    """Send a request and return its whole response."""

    async def exchange() -> httpx.Response:
        response = await cluster.network.send(request)
        await response.aread()
        return response

    return cluster.loop.run(exchange())

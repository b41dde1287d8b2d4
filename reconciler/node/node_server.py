"""Assemble one node: Raft, agent, edge, API and, while it leads, the leader's loops.

Its containers, Envoy, DNS and log process outlive it, and the next node process adopts them.
"""

from __future__ import annotations

import asyncio
import math
import os
import socket
import time
from collections.abc import AsyncGenerator, Iterable
from contextlib import AbstractAsyncContextManager, nullcontext
from functools import partial
from pathlib import Path
from typing import Protocol

import structlog

from reconciler.api.address import is_loopback
from reconciler.api.server.app import ApiServer, listen_on_unix_socket
from reconciler.api.server.audit_log import AUDIT_QUERY_RPC, AuditLog
from reconciler.api.server.cluster_log_reader import ClusterLogReader
from reconciler.api.server.git_source_operations import GitSourceOperations
from reconciler.api.server.node_health_view import NodeHealthView
from reconciler.api.server.server_dependencies import ApiServerDependencies
from reconciler.api.server.views.alarms import compute_active_alarms
from reconciler.api.tls import create_server_tls_context
from reconciler.edge.controller import EdgeController
from reconciler.edge.dns.process_control import DnsListenAddress, DnsProcess
from reconciler.edge.envoy.listeners import IngressConfig
from reconciler.edge.envoy.process import EnvoyProcess
from reconciler.edge.envoy.xds import AdsServer
from reconciler.edge.envoy.xds_resources import XdsResourceBuilder
from reconciler.edge.service_nat_controller import ServiceNatController
from reconciler.errors import MillError
from reconciler.executor.agent.alloc_supervisor import AllocSupervisor, lease_path_for
from reconciler.executor.agent.backups.commands import BackupCommandRunner
from reconciler.executor.agent.backups.containers import BackupContainerController
from reconciler.executor.agent.backups.image_backups import ImageBackups
from reconciler.executor.agent.backups.jobs import BackupJobRunner, VolumeRestorer
from reconciler.executor.agent.container_runtime import NodeContainerRuntime, find_tmpfs_directory
from reconciler.executor.agent.container_secrets import ContainerSecrets
from reconciler.executor.agent.dependency_gate import (
    HEALTHY_ALLOCS_RPC,
    DependencyGate,
    query_healthy_allocs,
)
from reconciler.executor.agent.drift_correction import DriftCorrector
from reconciler.executor.agent.exec import ExecSessionManager
from reconciler.executor.agent.folder_mounts import LearnedFolderMounts
from reconciler.executor.agent.host_directory_mounts import HostDirectoryChecker
from reconciler.executor.agent.http_error_counts import COUNT_RESPONSES
from reconciler.executor.agent.logs import LogStore
from reconciler.executor.agent.metrics import METRICS_RPC, MetricsCollector, read_machine_usage
from reconciler.executor.agent.rescue_rpcs import DatabaseSearchServer, RescueRpcServer
from reconciler.executor.agent.server import (
    UNLEASED_HEARTBEAT_INTERVAL_S,
    AgentServer,
    LeaderTermStore,
)
from reconciler.executor.agent.singleton_lease import link_lease_to
from reconciler.executor.agent.start_request_store import load_start_requests
from reconciler.executor.agent.volumes import NodeVolumeManager, VolumeMounts
from reconciler.executor.agent.yielding_replicas import restore_oom_scores_after_switches
from reconciler.executor.builds.builder import ImageBuilder
from reconciler.executor.containerd.anonymous_volumes import orphaned_volumes_dir
from reconciler.executor.containerd.cgroups import ContainerUsage, read_container_usage
from reconciler.executor.containerd.client import ContainerdClient
from reconciler.executor.containerd.daemon import (
    ContainerdSupervisor,
    daemon_paths,
    start_daemon,
    stop_daemon_if_outdated,
)
from reconciler.executor.containerd.exec import kill_orphaned_execs
from reconciler.executor.containerd.file_rescue import rescues_dir
from reconciler.executor.containerd.rescue_record import Rescue
from reconciler.executor.leader.admission.deploy_admission import DeployAdmission
from reconciler.executor.leader.admission.deploy_operations import WATCH_PULLS_RPC, DeployOperations
from reconciler.executor.leader.admission.image_resolver import ImageVolumeCache
from reconciler.executor.leader.admission.manifest_checks import HostPortChecker
from reconciler.executor.leader.admission.manifest_parser_pool import ParserPool
from reconciler.executor.leader.builds import BuildOutputReader
from reconciler.executor.leader.clock_correction import MajorityClock
from reconciler.executor.leader.cluster_backup import export_backup
from reconciler.executor.leader.deploy_warm_up import (
    START_BUILDKIT_RPC,
    DeployWarmUp,
    start_buildkit,
)
from reconciler.executor.leader.lifecycle.drain import step_down_before_shutdown
from reconciler.executor.leader.memory_warnings import collect_memory_usage
from reconciler.executor.leader.nodes.address_change import CHANGE_ADDRESS_RPC, change_node_address
from reconciler.executor.leader.nodes.admin_operations import NodeOperations
from reconciler.executor.leader.nodes.ca import NodeCertificateIssuer
from reconciler.executor.leader.nodes.join import NodeJoinOperations
from reconciler.executor.leader.nodes.sole_copies import list_sole_copies
from reconciler.executor.leader.volumes.move_and_delete import VolumeOperations
from reconciler.executor.leader.volumes.rescue_advice import is_disposable, is_orphan_disposable
from reconciler.executor.leader.volumes.unsaved_databases import UnsavedDatabaseFinder
from reconciler.executor.rpc.grpc_channels import PeerCredentials
from reconciler.executor.rpc.messages import INGRESS_LOG, AgentReport
from reconciler.executor.rpc.peer_client import (
    BACKUP_JOB_RPC,
    LocalRpcDispatcher,
    PeerClient,
    RpcHandlers,
)
from reconciler.executor.rpc.rescue_messages import FIND_DATABASES_RPC
from reconciler.executor.storage.disk_space_guard import DiskSpaceGuard
from reconciler.executor.storage.git_repository_store import RepositoryStore
from reconciler.executor.storage.hosted_git_repositories import (
    HostedRepositories,
    RepositoryRpcClient,
    RepositoryRpcHandlers,
)
from reconciler.executor.storage.image_push import (
    ClusterImageRegistry,
    ImageCatalog,
    ImageRpcHandlers,
)
from reconciler.executor.storage.image_store import PushedImageStore
from reconciler.fsm.secret_encryption import SecretEncryptor, decrypt_latest_secret_version
from reconciler.fsm.state_records import HostFolder, Secret
from reconciler.git.reader.repository_poller import RepositoryPoller
from reconciler.git.sources.cache_retention import retain_git_caches
from reconciler.git.sources.hotfix_repositories import HotfixRepositories
from reconciler.ledger.basic_auth_cache import BasicAuthCredentialsCache
from reconciler.ledger.certificate_cache import HostCertificateCache
from reconciler.ledger.drill_gate import supervise_as_drill_allows
from reconciler.ledger.last_known_state import AppliedPosition, read_log_file
from reconciler.ledger.replicated_state import Ledger, StateHistory, StateMachine
from reconciler.net.addresses import NAME_SERVER_ADDRESS
from reconciler.net.drill_isolation import isolate_for_drill
from reconciler.net.host_uplink_and_routes import SlirpUplink
from reconciler.node import failed_start_tracking
from reconciler.node.access_log_pipes import open_access_log_pipes
from reconciler.node.agent_presence import renew_presence
from reconciler.node.certificate_renewal import NodeCertificateRenewer, ReloadCertificate
from reconciler.node.config import NodeConfig
from reconciler.node.departure import (
    INGRESS_READINESS_RPC,
    DepartureAnnouncer,
    is_peer_ingress_ready,
)
from reconciler.node.dev_stop_order import save_stop_order
from reconciler.node.diagnostics import (
    HostMonitor,
    NetworkOverlapMonitor,
    PortUsageMonitor,
    list_name_servers,
)
from reconciler.node.disk_cleanup import DiskCleanup
from reconciler.node.firewall_monitor import FirewallMonitor
from reconciler.node.heartbeat import HeartbeatBuilder, list_failure_reports
from reconciler.node.host_warnings import OptionalFeatureCache
from reconciler.node.hosted_git_access import GitPushManifestValidator, HostedRepositoryAccess
from reconciler.node.leadership import LeaderLoopSupervisor
from reconciler.node.link_monitor import LinkMonitor
from reconciler.node.local_restarts import LocalRestartController, LocalStateView
from reconciler.node.log_clock_correction import correct_log_timestamps
from reconciler.node.log_export_launcher import LogExportLauncher
from reconciler.node.membership_tracking import (
    RaftMembershipView,
    persist_node_addresses,
    wait_until_out_of_cluster,
)
from reconciler.node.name_server_check import NameServerMonitor
from reconciler.node.network_repair import NetworkRepairer
from reconciler.node.network_sync import (
    NetworkPolicyController,
    TunnelController,
    sync_peer_routes,
    watch_peer_reachability,
)
from reconciler.node.outside_handover import OutsideHandover
from reconciler.node.outside_probe import OutsideProbe
from reconciler.node.pruning import UnusedDataPruner
from reconciler.node.resources.disk_reserve import NodeDiskReserves
from reconciler.node.resources.monitor import ResourceMonitor
from reconciler.node.restart_records import RestartRecordSyncer
from reconciler.node.restored_disk import OlderDiskDetector
from reconciler.oci.registry import list_tags, resolve_image_digest
from reconciler.pki.certificates import CsrSigner, NodeIdentity, TlsIdentity
from reconciler.raft.async_replica import RaftReplica
from reconciler.raft.settings_and_members import RaftMember, RaftSettings
from reconciler.ui.app import WebUiApp
from reconciler.util.clock import RealClock
from reconciler.util.containment import FailureTracker, SupervisedLoop, contain, describe_error

log = structlog.get_logger()

API_SOCKET_NAME = "api.sock"
"""The API's Unix socket, for webhooks that arrive through the ingress."""

MAX_ENVOY_WORKERS = 16
LOOPBACK = "127.0.0.1"


class ShutdownHooks(Protocol):
    """Hooks that let a node react to the shutdown of its machine."""

    started: bool
    """True if `prepare_for_exit` has found the machine shutting down."""

    async def undo_shutdown_drain(self) -> None:
        """Return the node to service after a restart, by cancelling the drain that the machine's
        last shutdown requested.
        """
        ...

    async def prepare_for_exit(
        self, ledger: Ledger, agent: AllocSupervisor, departure: DepartureAnnouncer
    ) -> None:
        """Do the final work before the node process exits for any reason, while it still serves
        requests.
        """
        ...


class NodeServer:
    """The server that runs all components of one cluster node: Raft, the agent, the edge proxy and
    the API.

    `run` starts them in dependency order.
    """

    def __init__(self, config: NodeConfig, shutdown: ShutdownHooks | None = None) -> None:
        self.config = config
        self.shutdown = shutdown
        self.data = Path(config.data)
        self.clock = RealClock()
        self.cluster_clock = MajorityClock(lambda: self.leadership.agents)
        self.failures = FailureTracker(self.clock)
        self.identity_store = NodeIdentity(config.name, self.data / "identity")
        self.cluster_key = (self.data / "cluster.key").read_bytes()
        self.certificates = HostCertificateCache(self.cluster_key)
        self.logins = BasicAuthCredentialsCache(self.cluster_key)
        self._create_ledger()
        identity = self.identity_store.identity
        self.credentials = PeerCredentials(identity.ca_pem, identity.cert_pem, identity.key_pem)
        self.ca = NodeCertificateIssuer(self.ledger, CsrSigner(), self.cluster_key)
        self.members = RaftMembershipView(self.replica)
        self.parser = ParserPool()
        self.repositories = HostedRepositories(
            config.name,
            RepositoryStore(
                self.data / "git",
                DiskSpaceGuard(config.name, self.data, "this push", lambda: self.cleanup),
            ),
            self.ledger,
            RepositoryRpcClient(self.ledger, self.credentials),
        )
        self.warm_up = DeployWarmUp(
            self.ledger,
            self.parser,
            PeerClient(self.ledger, self.credentials),
            lambda: self.leadership.agents,
        )
        self.poller = RepositoryPoller(
            hosted=HostedRepositoryAccess(self.repositories),
            cache_root=self.data / "git-cache",
            on_new_commit=self.warm_up.start_for_commit,
        )
        self.outside = OutsideProbe(
            self.ledger,
            self.poller,
            self._read_secret,
            resolve_image_digest,
            PeerClient(self.ledger, self.credentials),
        )
        self.image_catalog = ImageCatalog(self.ledger, self.outside.resolve_tag, list_tags)
        self.deploys = DeployOperations(
            self.ledger,
            self._create_admission(),
            lambda: self.leadership.agents,
            # `self.leadership` is created below
            build=lambda *args: self.leadership.build_before_deploy(*args),  # noqa: PLW0108
        )
        self.leadership = LeaderLoopSupervisor(
            config,
            self.replica,
            self.ledger,
            self.clock,
            lambda: self.credentials,
            self.deploys,
            self.parser,
            self.poller,
            self._read_secret,
            self.cluster_key,
            self.image_catalog.list_tags,
            lambda: self.images,
            self.failures,
            handover=OutsideHandover(
                self.ledger,
                self.replica,
                PeerClient(self.ledger, self.credentials),
                self.outside,
                self.deploys.builds,
            ),
        )
        self.resources = ResourceMonitor(
            config,
            lambda: self.ledger.state,
            lambda: self.edge.envoy_pids() if self.edge else (),
            lambda: self.builder is not None and self.builder.is_building,
        )
        self.layout = config.network_layout
        self.logs = LogStore(self.data / "logs", self.layout.node_netns)
        self.log_exports = LogExportLauncher(
            config, self.ledger, self.logs, self._decrypt_secret, self.clock
        )
        self.containerd_supervisor = ContainerdSupervisor(
            config.containerd_dir,
            self._send_heartbeat_now,
            # The nodes of mill dev share their daemon, and cannot pause each other's starts.
            self._pause_container_starts if config.overlay != "hub" else None,
            namespace=config.namespace,
        )
        self._create_network_controllers(config)
        self.volumes = NodeVolumeManager(
            VolumeMounts(self.data / "volumes"),
            self.credentials,
            self._send_heartbeat_now,
            orphaned_volumes_dir(self.data),
            rescues_dir(self.data),
        )
        self.runtime: NodeContainerRuntime | None = None
        self.disk_reserves = NodeDiskReserves(
            (self.data, config.containerd_dir),
            config.name,
            self.ledger,
            lambda: bool(self.replica.disk_failure_reason),
            self.resources.list_largest_containers,
        )
        self.images: ClusterImageRegistry | None = None
        self.folders = HostDirectoryChecker(
            [self.data, Path(config.run), config.containerd_dir],
            LearnedFolderMounts(self.data / "folders" / "mounts.json", self._list_own_folders),
        )
        self.exec_sessions: ExecSessionManager | None = None
        self.piped_commands: BackupCommandRunner | None = None
        self.backup_jobs: BackupJobRunner | None = None
        self.builder: ImageBuilder | None = None
        self.cleanup: DiskCleanup | None = None
        self.dns = DnsProcess(
            Path(config.run) / "dns",
            self._dns_listeners(),
            config.dns_upstreams,
            (DnsListenAddress(NAME_SERVER_ADDRESS, 53, self.layout.node_netns_path),),
        )
        self.access_log_pipes: tuple[Path, ...] = ()
        self.edge: EdgeController | None = None
        self.agent: AgentServer | None = None
        self.supervisor: AllocSupervisor | None = None
        self.optional_features = OptionalFeatureCache(self.clock)
        self.drift: DriftCorrector | None = None
        self.metrics: MetricsCollector | None = None
        self.audit = AuditLog(self.data / "audit", self.clock)

    def _create_network_controllers(self, config: NodeConfig) -> None:
        self.overlap_monitor = NetworkOverlapMonitor(self.layout, self._send_heartbeat_now)
        self._missed_pings: dict[str, int] = {}
        self._pings = LinkMonitor(self.ledger, self.layout)
        self.links = self._pings if config.overlay == "vxlan" else None
        self.tunnels = TunnelController(
            self.ledger,
            self.layout,
            self.data / "tunnels",
            self._missed_pings,
            self._send_heartbeat_now,
        )
        self.port_monitor = PortUsageMonitor(
            config.ports_host or config.ingress_host,
            lambda: self.edge.envoy_pids() if self.edge else (),
            self._send_heartbeat_now,
        )
        self.firewall_monitor = FirewallMonitor(
            self.layout, self.data, self._send_heartbeat_now, self.tunnels.request_resync
        )
        self.host_monitor = HostMonitor(
            lambda: self.port_monitor.ports_in_use,
            self.clock,
            self._send_heartbeat_now,
        )
        self.name_servers = NameServerMonitor(list_name_servers, self.data / "dns-worked")
        self.network_policy = NetworkPolicyController(self.layout, self._send_heartbeat_now)
        self.network = NetworkRepairer(
            self.layout,
            self._reload_network_rules,
            lambda: self.supervisor.list_running_requests() if self.supervisor else [],
        )
        self.uplink = SlirpUplink(self.layout, Path(config.run) / "outside.log")
        self._loopback_api_listeners: list[socket.socket] = []

    async def run(self, stop: asyncio.Event) -> None:
        """Start all of the node's components, and serve until `stop` is set."""
        local = self.config.local_peer
        if not is_loopback(local.host):
            # Commands on this machine then wait for the start, instead of being refused.
            listener = socket.create_server((LOOPBACK, local.api_port), backlog=1024)
            self._loopback_api_listeners.append(listener)
        self.applied_position.recover_state(partial(read_log_file, self.data / "log"))
        self.replica.add_log_closed_callback(self._on_log_closed)
        older_disk = OlderDiskDetector(
            self.config.name, self.ledger, self.replica, self.data / "allocs"
        )
        await self.replica.start()
        self.replica.add_applied_callback(older_disk.check)
        self.replica.add_applied_callback(self.applied_position.save)
        self.replica.add_applied_callback(self.ledger.notify_state_changed)
        self.replica.add_leadership_callback(self.leadership.on_leadership_changed)
        await self.network.set_up()
        adopted = load_start_requests(self.data / "allocs").values()
        secrets = ContainerSecrets(self.cluster_key, adopted)
        self.logs.masked_texts = secrets.texts_masked_in_logs
        await self.logs.ensure_log_writer_running()
        await self.logs.upgrade_log_process()
        self.access_log_pipes = await open_access_log_pipes(self.logs)
        config = self.config
        if config.overlay != "hub":  # mill dev's may be starting another node's containers
            self.containerd_supervisor.outdated_reason = await asyncio.to_thread(
                stop_daemon_if_outdated, config.containerd_dir
            )
        await asyncio.to_thread(start_daemon, config.containerd_dir)
        client = ContainerdClient(
            Path(config.containerd),
            config.namespace,
            runc_root=Path(config.runc_root),
            orphaned_volumes_dir=orphaned_volumes_dir(config.data),
            rescues_dir=rescues_dir(config.data),
        )
        client.on_files_rescued = self.volumes.rescues.add
        self.volumes.rescues.is_disposable = self._is_rescue_disposable
        self.volumes.orphans.is_disposable = self._is_orphan_disposable
        client.on_volumes_orphaned = self.volumes.orphans.rescan
        async with client, self.poller:
            await client.ensure_namespace()
            tmpfs_dir = find_tmpfs_directory(config.tag)
            # Commands must start on a full disk too, so their pipes are in memory if possible.
            pipes_dir = tmpfs_dir / "pipes" / config.name if tmpfs_dir else self.data
            for name in ("exec", "piped"):  # Earlier versions kept them on disk.
                await kill_orphaned_execs(client, self.data / name)
            self.exec_sessions = ExecSessionManager(client, pipes_dir / "exec")
            await self.exec_sessions.kill_leftover_commands()
            self.piped_commands = BackupCommandRunner(client, pipes_dir / "piped", secrets.get_mask)
            await self.piped_commands.kill_leftover_commands()
            store = PushedImageStore(
                client,
                DiskSpaceGuard(
                    config.name, config.containerd_dir, get_cleanup=lambda: self.cleanup
                ),
            )
            self.images = ClusterImageRegistry(config.name, store, self.ledger, self.credentials)
            self.metrics = self._create_metrics()
            self.runtime = NodeContainerRuntime(
                client,
                self.layout,
                self.logs,
                self.data / "mounts",
                self.volumes.mounts,
                f"/mill-{config.tag}",
                self.cluster_key,
                self.exec_sessions,
                self.images,
                tmpfs_dir and tmpfs_dir / "files" / config.name,
                lease_path_for(self.data / "allocs"),
                self.network_policy.wait_for_container_firewall_rules,
                self.folders,
                partial(isolate_for_drill, self.layout, self._is_dns_isolated),
                lambda: NAME_SERVER_ADDRESS if self.dns.is_current else self.layout.gateway,
                secrets,
            )
            await self._serve(self.runtime, stop)

    async def _serve(self, runtime: NodeContainerRuntime, stop: asyncio.Event) -> None:
        identity = self.identity_store.identity
        self.edge = self._create_edge(identity)
        self.departure = DepartureAnnouncer(
            self.config.name,
            self.edge,
            lambda: self.ledger.state,
            partial(is_peer_ingress_ready, PeerClient(self.ledger, self.credentials)),
        )
        backend = self._create_api_backend(identity.ca_pem)
        self.leadership.list_alarms = lambda state: compute_active_alarms(state, backend)
        api = ApiServer(backend, ui=WebUiApp)
        renewal = NodeCertificateRenewer(
            self.ledger,
            self.identity_store,
            self.credentials,
            self._certificate_reloaders(api),
            self.config.local_peer if self.config.overlay == "vxlan" else None,
        )
        try:
            async with asyncio.TaskGroup() as group:
                tasks = self._start_loops(group, self._list_runtime_loops(runtime))
                with self.failures.track("the agent"):
                    supervisor = await self._start_agent(runtime, group)
                tasks += self._start_loops(
                    group, self._list_agent_loops(runtime, supervisor, renewal)
                )
                await self._start_api(api)
                if self.shutdown is not None:
                    undo = self.shutdown.undo_shutdown_drain
                    tasks += self._start_loops(
                        group, [SupervisedLoop("undrain", undo, in_drill=True)]
                    )
                failed_start_tracking.clear_start_attempts(Path(self.config.run))
                log.info("serving", node=self.config.name, api=self.config.local_peer.api_port)
                try:
                    await self._wait_until_stopped(stop)
                    if self.shutdown is not None:
                        await self.shutdown.prepare_for_exit(
                            self.ledger, supervisor, self.departure
                        )
                        if self.shutdown.started:
                            await self.edge.disable_keep_alive()
                    else:  # a node of `mill dev`
                        save_stop_order(self.config, self.ledger.state)
                    # Hand over while the API still serves: requests meanwhile wait for the next
                    # leader.
                    await step_down_before_shutdown(
                        self.ledger, self.replica.transfer_leadership, self.config.name
                    )
                finally:
                    await api.stop()
                await self.replica.stop()
                await self._stop_agent()
                for task in (*tasks, *supervisor.asyncio_tasks()):
                    task.cancel()
        finally:
            await self.warm_up.close()
            await self.parser.close()

    def _start_loops(
        self, group: asyncio.TaskGroup, loops: Iterable[SupervisedLoop]
    ) -> list[asyncio.Task[None]]:
        return [
            group.create_task(supervise_as_drill_allows(self.ledger, loop, self.failures))
            for loop in loops
        ]

    def _list_runtime_loops(self, runtime: NodeContainerRuntime) -> list[SupervisedLoop]:
        """Return the loops that must run before the agent adopts its containers."""
        return [
            SupervisedLoop("oom events", runtime.watch_oom_events, in_drill=True),
            SupervisedLoop("metrics", self._collect_metrics, in_drill=True),
            SupervisedLoop(
                "network policy", partial(self.network_policy.run, self.ledger), in_drill=True
            ),
            SupervisedLoop("containerd", self.containerd_supervisor.run, in_drill=True),
        ]

    def _list_agent_loops(
        self,
        runtime: NodeContainerRuntime,
        supervisor: AllocSupervisor,
        renewal: NodeCertificateRenewer,
    ) -> list[SupervisedLoop]:
        """Return the loops that start once the agent has adopted its containers."""
        assert self.cleanup is not None, "created with the agent"
        assert self.edge is not None, "created first"
        ledger = self.ledger
        edge = self.edge
        self.drift = DriftCorrector(supervisor, runtime, self.clock, self._send_heartbeat_now)
        assert self.images is not None, "created with the runtime"
        client = self.images.store.client
        pruner = UnusedDataPruner(
            ledger,
            self.replica,
            runtime,
            self.images,
            self.repositories,
            self.log_exports,
            self.cleanup.replaced_logs,
        )
        watch_peers = partial(
            watch_peer_reachability,
            ledger,
            self.layout,
            edge,
            self._missed_pings,
            self._pings,
            "uplink" if self.links else "",
        )
        return [
            SupervisedLoop("disk cleanup", self.cleanup.run, in_drill=True),
            SupervisedLoop("resources", partial(self.resources.run, client), in_drill=True),
            SupervisedLoop(
                "disk reserve",
                partial(
                    self.disk_reserves.run, supervisor, self._control_containers(supervisor).pause
                ),
                in_drill=True,
            ),
            SupervisedLoop(
                "log timestamps",
                partial(correct_log_timestamps, ledger, self.logs, self.clock),
                in_drill=True,
            ),
            SupervisedLoop(
                "oom scores",
                partial(restore_oom_scores_after_switches, ledger, supervisor, client),
                in_drill=True,
            ),
            SupervisedLoop("drift correction", self.drift.run, in_drill=True),
            SupervisedLoop(
                "local restarts", partial(self._run_local_restarts, supervisor), in_drill=True
            ),
            SupervisedLoop("restart records", self.restart_records.run, in_drill=True),
            SupervisedLoop("edge", partial(self._run_edge, edge), in_drill=True),
            SupervisedLoop(
                "git caches",
                partial(retain_git_caches, ledger, self.poller.caches, self._read_secret),
                in_drill=True,
            ),
            SupervisedLoop("leadership", self.leadership.run, in_drill=True),
            SupervisedLoop("pruning", pruner.run, in_drill=True),
            SupervisedLoop(
                "volume sizes", self.volumes.measure_and_clean_up_periodically, in_drill=True
            ),
            SupervisedLoop("node certificate", renewal.run, in_drill=True),
            SupervisedLoop(
                "presence",
                partial(
                    renew_presence,
                    self.config.name,
                    Path(self.config.run).absolute(),
                    (self.data / "identity" / "ca.pem").absolute(),
                    lambda: edge.served_state,
                ),
                in_drill=True,
            ),
            SupervisedLoop("peer pings", watch_peers, in_drill=True),
            SupervisedLoop(
                "node addresses",
                partial(persist_node_addresses, ledger, self.config),
                in_drill=True,
            ),
            SupervisedLoop("folders", partial(self.folders.learn_mounts, ledger), in_drill=True),
            SupervisedLoop("ports", self.port_monitor.run, in_drill=True),
            SupervisedLoop("log process", self.logs.keep_log_writer_running, in_drill=True),
            SupervisedLoop("log exports", self.log_exports.run, in_drill=False),
            *self._list_network_loops(),
        ]

    def _reload_network_rules(self) -> None:
        self.tunnels.request_resync()
        self.network_policy.request_reload()
        if self.edge:
            self.edge.reload_nat_rules()

    def _list_network_loops(self) -> list[SupervisedLoop]:
        if self.links is not None:  # on a real machine
            return [
                SupervisedLoop(
                    "departure", partial(self.departure.run, Path(self.config.run)), in_drill=True
                ),
                SupervisedLoop("port probes", self.links.run, in_drill=True),
                SupervisedLoop("network overlaps", self.overlap_monitor.run, in_drill=True),
                SupervisedLoop("network repair", self.network.run, in_drill=True),
                SupervisedLoop("tunnels", self.tunnels.run, in_drill=True),
                SupervisedLoop("host checks", self.host_monitor.run, in_drill=True),
                SupervisedLoop("name servers", self.name_servers.run, in_drill=True),
                SupervisedLoop("firewall", self.firewall_monitor.run, in_drill=True),
            ]
        return [
            SupervisedLoop(
                "peer routes", partial(sync_peer_routes, self.ledger, self.layout), in_drill=True
            ),
            SupervisedLoop("uplink", self.uplink.supervise, in_drill=True),
        ]

    async def _stop_agent(self) -> None:
        if self.backup_jobs is not None:
            await self.backup_jobs.close()
        if self.agent is not None:
            await self.agent.stop()
        if self.builder is not None:  # after the agent, whose requests may wait for a build
            await self.builder.close()
        if self.exec_sessions is not None:
            await self.exec_sessions.close()

    async def _wait_until_stopped(self, stop: asyncio.Event) -> None:
        stopped = asyncio.ensure_future(stop.wait())
        removed = asyncio.ensure_future(
            wait_until_out_of_cluster(
                self.ledger, self.config, lambda: self.replica.leader, self.members
            )
        )
        # futures are invariant
        stop_conditions: list[asyncio.Future[object]] = [stopped, removed, self.replica.fatal]  # type: ignore[list-item]
        await asyncio.wait(stop_conditions, return_when=asyncio.FIRST_COMPLETED)
        stopped.cancel()
        if removed.done():
            log.warning(
                "removed",
                node=self.config.name,
                cluster=self.config.cluster,
                hint="clean up this machine with: mill leave",
            )
        removed.cancel()
        if self.replica.fatal.done() and not self.replica.fatal.cancelled():
            error = self.replica.fatal.exception()
            log.error("log_failed", reason=str(error))
            raise MillError(
                f"the Raft log of {self.config.name} has failed: {error}",
                hint=error.hint if isinstance(error, MillError) else "",
            )

    # -- components --------------------------------------------------------------------------------

    def _raft_settings(self) -> RaftSettings:
        initial_members = tuple(RaftMember(p.name, p.host, p.log_port) for p in self.config.peers)
        identity = self.data / "identity"
        local = next(member for member in initial_members if member.name == self.config.name)
        members = (
            tuple(RaftMember(m.name, m.host, m.port) for m in self.config.members)
            or initial_members
        )
        return RaftSettings(
            directory=self.data / "log",
            me=local,
            members=members,
            ca_file=identity / "ca.pem",
            cert_file=identity / "cert.pem",
            key_file=identity / "key.pem",
        )

    def _create_ledger(self) -> None:
        """Create the ledger, and the parts that stand in for a leader while there is none."""
        self.state_machine = StateMachine()
        self.replica = RaftReplica(self._raft_settings(), self.state_machine)
        self.ledger = Ledger(self.replica, self.state_machine, self.cluster_clock, self.failures)
        self.applied_position = AppliedPosition(self.data / "applied", self.ledger)
        self.restart_records = RestartRecordSyncer(self.applied_position, self.data / "allocs")
        self.local_view = LocalStateView(self.ledger, self.applied_position, self.config.name)
        self.local_restarts: LocalRestartController | None = None

    def _create_admission(self) -> DeployAdmission:
        return DeployAdmission(
            self.ledger.read_linearizable,
            self.parser,
            self.image_catalog.resolve_tag_to_digest,
            self._decrypt_secret,
            HostPortChecker(
                lambda: self.leadership.agents.all_connections() if self.leadership.agents else (),
                is_dev_cluster=self.config.overlay == "hub",
            ),
            find_suspects=lambda: self.leadership.find_suspects(),  # noqa: PLW0108  # set later
            get_memory_usage=lambda: collect_memory_usage(self.leadership.agents),
            sealer=SecretEncryptor(self.cluster_key, os.urandom),
            repositories=HotfixRepositories(self.ledger, self.poller, self._read_secret),
            find_unsaved_databases=UnsavedDatabaseFinder(
                PeerClient(self.ledger, self.credentials), lambda: self.leadership.agents
            ).find,
            image_volumes=ImageVolumeCache(
                self.image_catalog.declared_volumes,
                lambda: self.leadership.agents.all_connections() if self.leadership.agents else (),
            ),
        )

    def _list_own_folders(self) -> list[HostFolder]:
        folders = self.ledger.state.folders.values()
        return [folder for folder in folders if self.config.name in folder.nodes]

    def _is_dns_isolated(self) -> bool:
        return self.edge is not None and self.edge.is_dns_isolated

    def _decrypt_secret(self, secret: Secret) -> str:
        return decrypt_latest_secret_version(self.cluster_key, secret)

    def _read_secret(self, name: str) -> str | None:
        secret = self.ledger.state.secrets.get(name)
        return self._decrypt_secret(secret) if secret else None

    def _dns_listeners(self) -> tuple[DnsListenAddress, ...]:
        internal_listener = DnsListenAddress(self.layout.gateway, 53, self.layout.node_netns_path)
        if not self.config.dns_port:
            return (internal_listener,)
        return (
            internal_listener,
            DnsListenAddress(self.config.local_peer.host, self.config.dns_port),
        )

    async def _start_api(self, api: ApiServer) -> None:
        """Start the API with TLS on an external address, and with plain HTTP on loopback."""
        local = self.config.local_peer
        webhook_socket = listen_on_unix_socket(Path(self.config.run) / API_SOCKET_NAME)
        if is_loopback(local.host):
            await api.start(host=local.host, port=local.api_port, plain=[webhook_socket])
            return
        identity_dir = self.data / "identity"
        await api.start(
            host=local.host,
            port=local.api_port,
            plain=[*self._loopback_api_listeners, webhook_socket],
            tls=create_server_tls_context(identity_dir / "cert.pem", identity_dir / "key.pem"),
        )

    def _certificate_reloaders(self, api: ApiServer) -> tuple[ReloadCertificate, ...]:
        """Return a reload callback for each component that presents this node's certificate."""
        identity_dir = self.data / "identity"

        def edge(_ca: bytes, _certificate: bytes, _key: bytes) -> None:
            if self.edge is not None:
                self.edge.rotate_certificate(self.identity_store.identity)

        def agent(ca: bytes, certificate: bytes, key: bytes) -> None:
            if self.agent is not None:
                self.agent.reload_certificate(ca, certificate, key)

        return (
            self.credentials.renew,
            agent,
            edge,
            lambda *_: self.replica.reload_tls_certificate(),
            lambda *_: api.reload_certificate(identity_dir / "cert.pem", identity_dir / "key.pem"),
        )

    def _create_edge(self, identity: TlsIdentity) -> EdgeController:
        config = self.config
        ingress = IngressConfig(
            config.ingress_host,
            config.http_port,
            config.https_port,
            netns_path=config.host_netns,
            trusted_proxies=config.trusted_proxies,
            proxy_protocol_from=config.proxy_protocol_from,
            raw_ports_address=config.ports_host,
            public_client_address=self.layout.public_client_address,
            access_log_enabled=bool(self.access_log_pipes),
        )
        envoy = EnvoyProcess(
            Path(config.run) / "envoy",
            self.layout.node_netns_path,
            node=str(config.local_peer.number),
            concurrency=_envoy_worker_count(config),
            pipes=self.access_log_pipes,
        )
        return EdgeController(
            envoy,
            AdsServer(),
            XdsResourceBuilder(ingress, identity, f"{config.run}/{API_SOCKET_NAME}"),
            self.dns,
            self._send_heartbeat_now,
            self.certificates,
            self.logins,
            ServiceNatController(self.layout, self._send_heartbeat_now),
        )

    def _create_metrics(self) -> MetricsCollector:
        return MetricsCollector(
            self.data / "curves",
            self.clock,
            lambda: self.ledger.state,
            self.data / "logs" / INGRESS_LOG,
            self._read_container_usage,
            lambda: read_machine_usage(self.data),
            lambda address: self.edge is not None and self.edge.was_recently_unreachable(address),
        )

    async def _read_container_usage(self) -> dict[str, ContainerUsage]:
        """Return the resource usage of this node's running containers, by allocation."""
        reports = self.supervisor.list_alloc_reports() if self.supervisor else ()
        running = [report.alloc for report in reports if report.phase == "running"]

        def read_all() -> dict[str, ContainerUsage]:
            return {
                alloc: usage
                for alloc in running
                if (usage := read_container_usage(f"/mill-{self.config.tag}/{alloc}"))
            }

        return await asyncio.to_thread(read_all) if running else {}

    async def _collect_metrics(self) -> None:
        assert self.metrics is not None, "made with the runtime"
        await self.metrics.run()

    def _pause_container_starts(self) -> AbstractAsyncContextManager[None]:
        return self.supervisor.pause_starts() if self.supervisor else nullcontext()

    def _send_heartbeat_now(self) -> None:
        """Send a heartbeat at once, because the node's reported status has changed."""
        if self.agent is not None:
            self.agent.send_heartbeat()

    def _create_heartbeat_builder(self) -> HeartbeatBuilder:
        assert self.edge is not None, "created first"
        return HeartbeatBuilder(
            config=self.config,
            clock=self.clock,
            failures=self.failures,
            ledger=self.ledger,
            replica=self.replica,
            identity_store=self.identity_store,
            edge=self.edge,
            dns=self.dns,
            logs=self.logs,
            log_exports=self.log_exports,
            audit=self.audit,
            containerd_supervisor=self.containerd_supervisor,
            volumes=self.volumes,
            resources=self.resources,
            optional_features=self.optional_features,
            overlap_monitor=self.overlap_monitor,
            tunnels=self.tunnels,
            links=self.links,
            pings=self._pings,
            uplink=self.uplink,
            network_policy=self.network_policy,
            name_servers=self.name_servers,
            list_served_ports=lambda: self.metrics.list_served_ports() if self.metrics else [],
            port_monitor=self.port_monitor,
            firewall_monitor=self.firewall_monitor,
            host_monitor=self.host_monitor,
            get_drift=lambda: self.drift,
        )

    def _on_log_closed(self, reason: str) -> None:
        """Report that the Raft log closed or reopened. The agent, the edge and stale reads keep
        working, and the heartbeat tells the leader which disk failed.
        """
        if reason:
            log.error("log_closed", node=self.config.name, reason=reason)
        else:
            log.info("log_open_again", node=self.config.name)
        self._send_heartbeat_now()

    async def _start_agent(
        self, runtime: NodeContainerRuntime, group: asyncio.TaskGroup
    ) -> AllocSupervisor:
        def send_report(report: AgentReport) -> None:
            agent.send_report(report)
            if self.local_restarts is not None:
                self.local_restarts.on_alloc_report()

        supervisor = AllocSupervisor(
            runtime,
            self.data / "allocs",
            send_report,
            time.monotonic,
            sync_stop_mark=self.restart_records.sync_stop_mark,
            make_room=self.disk_reserves.make_room,
            dependencies=self._create_dependency_gate(),
            lease_path=link_lease_to(
                lease_path_for(self.data / "allocs"), Path(self.config.run) / "lease"
            ),
        )
        builder = await self._create_builder()
        assert self.images is not None, "created with the runtime"
        handlers: RpcHandlers = {
            HEALTHY_ALLOCS_RPC: supervisor.list_healthy_allocs,
            INGRESS_READINESS_RPC: self.departure.report_readiness,
            **self.ca.rpc_handlers,
            CHANGE_ADDRESS_RPC: partial(change_node_address, self.ledger),
            BACKUP_JOB_RPC: self._create_backup_jobs(runtime, supervisor).stream_reports,
            **(
                {METRICS_RPC: self.metrics.collect, COUNT_RESPONSES: self.metrics.count_responses}
                if self.metrics
                else {}
            ),
            AUDIT_QUERY_RPC: self.audit.query,
            WATCH_PULLS_RPC: self.deploys.stream_image_pull_progress,
            **self.outside.rpc_handlers,
            **self.volumes.rpc_handlers,
            **RescueRpcServer(self.config.name, self.volumes).rpc_handlers,
            FIND_DATABASES_RPC: DatabaseSearchServer(self.images.store.client).find_databases,
            **self._create_image_endpoint().handlers,
            **builder.rpc_handlers,
            START_BUILDKIT_RPC: partial(start_buildkit, builder.sandbox),
            **self._create_disk_cleanup().rpc_handlers,
            **RepositoryRpcHandlers(
                self.repositories, GitPushManifestValidator(self.deploys)
            ).handlers,
        }
        assert self.edge is not None, "created first"
        agent = AgentServer(
            self.config.name,
            supervisor,
            runtime,
            self._create_heartbeat_builder().build,
            lambda: self.replica.term,
            nodes=lambda: self.ledger.state.nodes,
            term_store=LeaderTermStore(self.data / "agent.term"),
            confirm_leadership=self.replica.confirm_leader,
            exec_sessions=self.exec_sessions,
            handlers=handlers,
            unleased_interval_s=UNLEASED_HEARTBEAT_INTERVAL_S,
            on_ingress_lag=self.edge.fail_health_until,
        )
        assert self.images is not None, "created with the runtime"
        self.images.store.client.on_image_removed = agent.report_removed_image
        with contain("cleanup of", "incomplete-copies"):
            self.volumes.discard_incomplete_copies()
        await supervisor.adopt_existing_containers(group)
        local = self.config.local_peer
        identity = self.identity_store.identity
        await agent.start(
            f"{local.host}:{local.agent_port}",
            identity.ca_pem,
            identity.cert_pem,
            identity.key_pem,
            backend_path=Path(self.config.run) / "agent.sock",
        )
        self.agent = agent
        self.supervisor = supervisor
        supervisor.on_pause_change = agent.send_heartbeat
        self.credentials.local = LocalRpcDispatcher(
            self.config.name, handlers, agent.explain_stale_leader_rejection
        )
        return supervisor

    def _create_dependency_gate(self) -> DependencyGate:
        assert self.edge is not None, "created first"
        edge = self.edge
        peers = PeerClient(self.ledger, self.credentials)
        return DependencyGate(
            self.local_view,
            lambda: edge.served_state,
            partial(query_healthy_allocs, peers),
            time.monotonic,
        )

    async def _run_local_restarts(self, supervisor: AllocSupervisor) -> None:
        assert self.agent is not None, "started first"
        self.local_restarts = LocalRestartController(
            self.config.name,
            self.ledger,
            self.applied_position,
            self.local_view,
            supervisor,
            self.agent,
            lambda: self.replica.leader is not None and not self.replica.disk_failure_reason,
            lambda: not self.network_policy.error,
        )
        await self.local_restarts.run()

    def _create_image_endpoint(self) -> ImageRpcHandlers:
        assert self.images is not None, "made with the runtime"
        return ImageRpcHandlers(self.images.store, self.ledger, self.credentials)

    async def _create_builder(self) -> ImageBuilder:
        assert self.images is not None, "made with the runtime"
        self.builder = ImageBuilder(
            self.images,
            self.image_catalog,
            self.layout,
            self.data / "builds",
            f"/mill-{self.config.tag}",
            self.cluster_key,
        )
        # Builds do not survive the node's process.
        await asyncio.to_thread(self.builder.clean_up_previous_process_files)
        return self.builder

    def _create_disk_cleanup(self) -> DiskCleanup:
        assert self.images is not None, "created with the runtime"
        assert self.builder is not None, "created first"
        self.cleanup = DiskCleanup(
            self.images,
            self.logs,
            self.builder,
            lambda: bool(self.ledger.leader),
            self.volumes.rescues,
        )
        self.volumes.free_replaceable_space = self.cleanup.relieve_full_disk
        return self.cleanup

    def _is_orphan_disposable(self, service: str, path: str) -> bool:
        spec = self.ledger.state.live_spec(service)
        return self.applied_position.is_reached and is_orphan_disposable(path, spec)

    def _is_rescue_disposable(self, rescue: Rescue) -> bool:
        # After a start, the state may be a snapshot with a manifest that is weeks old.
        spec = self.ledger.state.live_spec(rescue.service)
        return self.applied_position.is_reached and is_disposable(rescue, spec)

    def _control_containers(self, supervisor: AllocSupervisor) -> BackupContainerController:
        assert self.piped_commands is not None, "made with the runtime"
        return BackupContainerController(
            supervisor, self.piped_commands, f"/mill-{self.config.tag}"
        )

    def _create_backup_jobs(
        self, runtime: NodeContainerRuntime, supervisor: AllocSupervisor
    ) -> BackupJobRunner:
        assert self.piped_commands is not None, "made with the runtime"
        volumes = runtime.volumes.directory
        restoring = VolumeRestorer(
            runtime, self.piped_commands, volumes, supervisor.protect_temporary_container
        )
        with contain("cleanup of", "unfinished-restores"):
            restoring.clear_staging()
        assert self.images is not None, "made with the runtime"
        images = ImageBackups(
            self.images.store,
            daemon_paths(self.config.containerd_dir).blobs_dir,
            self.data / "restic/images",
        )
        self.backup_jobs = BackupJobRunner(
            self._control_containers(supervisor),
            restoring,
            volumes,
            self.data / "restic",
            self.cluster_key,
            self._create_cluster_backup,
            images,
        )
        return self.backup_jobs

    async def _create_cluster_backup(self, password: str) -> tuple[bytes, AsyncGenerator[bytes]]:
        return await export_backup(
            self.ledger.state,
            self.repositories,
            self.cluster_key,
            password,
            os.urandom,
            is_for_store=True,
        )

    async def _run_edge(self, edge: EdgeController) -> None:
        try:
            await edge.run(self.local_view)
        except Exception as error:
            reason = describe_error(error)
            if reason not in edge.last_error:
                log.error("edge_failed", reason=reason)
            edge.record_crash(reason)
            raise

    def _is_ingress_ready(self) -> bool:
        return self.departure.is_ingress_ready()

    def _create_api_backend(self, ca_pem: bytes) -> ApiServerDependencies:
        peers = PeerClient(self.ledger, self.credentials)
        local = self.config.local_peer
        outside_host = local.public_host or local.host
        return ApiServerDependencies(
            node=self.config.name,
            public_api=local.public_host and f"{local.public_host}:{local.api_port}",
            is_ingress_ready=self._is_ingress_ready,
            ledger=self.ledger,
            history=StateHistory(self.replica),
            deploys=self.deploys,
            logs=ClusterLogReader(peers),
            sources=GitSourceOperations(
                self.ledger,
                self.deploys,
                lambda: self.leadership.sources,
                self.poller.read_commit,
                lambda: self.leadership.previews,
                self.poller.list_commits_between,
            ),
            health=NodeHealthView(
                lambda: self.leadership.agents,
                self.config.name,
                lambda: self.replica.disk_failure_reason,
                self.members.is_voter,
                partial(list_failure_reports, self.failures),
            ),
            get_service_traffic=lambda: (
                self.leadership.agents.service_traffic if self.leadership.agents else {}
            ),
            get_suspended_commits=lambda: (
                self.leadership.sources.get_suspended_commits() if self.leadership.sources else {}
            ),
            get_http_failed_ms=lambda: (
                self.leadership.agents.http_failed_ms if self.leadership.agents else None
            ),
            nodes=NodeOperations(
                self.ledger,
                self.members.wait_until_not_member,
                self.members.voter_names,
                lambda: self.leadership.volumes,
                lambda node: list_sole_copies(
                    self.ledger.state,
                    self.leadership.agents,
                    node,
                    shares_disk=self.config.overlay == "hub",
                ),
            ),
            volumes=lambda: (
                VolumeOperations(self.ledger, self.leadership.volumes)
                if self.leadership.volumes
                else None
            ),
            joining=NodeJoinOperations(
                self.ledger, self.ca, CsrSigner(), self.members.list_members, ca_pem
            ),
            ca=None if is_loopback(self.config.local_peer.host) else ca_pem,
            cluster_key=self.cluster_key,
            clock=self.cluster_clock,
            random_bytes=os.urandom,
            ingress=f"{outside_host}:{self.config.http_port}",
            https_port=self.config.https_port,
            certificates=self.certificates,
            logins=self.logins,
            # in mill dev, the first node's address on every node
            ports=outside_host,
            token_usage=self.leadership.token_uses,
            backups=lambda: self.leadership.backups,
            images=self.images,
            build_lines=BuildOutputReader(self.ledger, peers),
            repositories=self.repositories,
            read_commit=self.poller.read_commit,
            warm_up_deploy=self.warm_up.start,
            notifier=lambda: self.leadership.notifier,
            peers=peers,
            audit=self.audit,
            failures=self.failures,
        )


def _envoy_worker_count(config: NodeConfig) -> int:
    """Return one Envoy worker per core, divided among the nodes of `mill dev`.

    The count is capped because each worker costs 4 MB with 500 services, and has its own
    connections to each replica.
    """
    sharing = len(config.peers) if config.overlay == "hub" else 1
    return min(math.ceil(len(os.sched_getaffinity(0)) / sharing), MAX_ENVOY_WORKERS)

"""The node's components that the API server depends on.

Their methods that change state are called only on the leader; other nodes forward the request
first. They raise MillError subclasses, whose `status` becomes the response status.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

import msgspec

from reconciler.alarms.incident_memory import IncidentMemory
from reconciler.alarms.notifier import AlarmNotifier
from reconciler.api.server.audit_log import AuditLog
from reconciler.api.server.browser_session import LoginLinks
from reconciler.api.server.cluster_log_reader import ClusterLogReader
from reconciler.api.server.git_source_operations import GitSourceOperations
from reconciler.api.server.node_health_view import NodeHealthView
from reconciler.api.server.token_usage import TokenUsageTracker
from reconciler.executor.leader.admission.deploy_operations import DeployOperations
from reconciler.executor.leader.builds import BuildOutputReader
from reconciler.executor.leader.nodes.admin_operations import NodeOperations
from reconciler.executor.leader.nodes.join import NodeJoinOperations
from reconciler.executor.leader.volumes.backup_operations import BackupOperations
from reconciler.executor.leader.volumes.move_and_delete import VolumeOperations
from reconciler.executor.rpc.peer_client import PeerClient
from reconciler.executor.storage.hosted_git_repositories import HostedRepositories
from reconciler.executor.storage.image_push import ClusterImageRegistry
from reconciler.fsm.state_records import Source
from reconciler.git.sources.source_repositories import ReadCommitCallback
from reconciler.ledger.basic_auth_cache import BasicAuthCredentialsCache
from reconciler.ledger.certificate_cache import HostCertificateCache
from reconciler.ledger.replicated_state import Ledger, StateHistory
from reconciler.plan.service_traffic import ServiceTraffic
from reconciler.util.clock import Clock
from reconciler.util.containment import FailureTracker


class ApiServerDependencies(msgspec.Struct, frozen=True):
    """The dependencies of an API server.

    `node`: this node's name. `public_api`: host:port of its API in front of NAT, or "".
    `ca`: the PEM that verifies other nodes' APIs; None if all are on loopback.
    `ingress`: host:port of this node's HTTP ingress. `https_port`: its HTTPS port, for hosts that
    have `certificates`. `ports`: the host on which raw ports listen.
    `backups`, `notifier`: volume backups and alarm notifications, only while this node is the
    leader.
    `images`, `repositories`: the images and git repositories that the cluster stores; `read_commit`
    reads a commit from the latter. `warm_up_deploy` prepares for a source's next deploy.
    `peers`: RPC access to the nodes, for their metrics. `audit`: this node's audit log.
    `failures`: receives the failures of rows that a response has to leave out.
    """

    node: str
    ledger: Ledger
    history: StateHistory
    deploys: DeployOperations
    logs: ClusterLogReader
    sources: GitSourceOperations
    health: NodeHealthView
    cluster_key: bytes
    clock: Clock
    random_bytes: Callable[[int], bytes]
    nodes: NodeOperations | None = None
    joining: NodeJoinOperations | None = None
    ca: bytes | None = None
    ingress: str = "127.0.0.1:80"
    ports: str = "127.0.0.1"
    public_api: str = ""
    https_port: int = 443
    certificates: HostCertificateCache | None = None
    logins: BasicAuthCredentialsCache | None = None
    backups: Callable[[], BackupOperations | None] = lambda: None
    volumes: Callable[[], VolumeOperations | None] = lambda: None
    token_usage: TokenUsageTracker = msgspec.field(default_factory=TokenUsageTracker)
    login_links: LoginLinks = msgspec.field(default_factory=LoginLinks)
    images: ClusterImageRegistry | None = None
    build_lines: BuildOutputReader | None = None
    repositories: HostedRepositories | None = None
    read_commit: ReadCommitCallback | None = None
    warm_up_deploy: Callable[[Source], None] = lambda _: None
    notifier: Callable[[], AlarmNotifier | None] = lambda: None
    incidents: IncidentMemory = msgspec.field(default_factory=IncidentMemory)
    get_http_failed_ms: Callable[[], Mapping[str, int] | None] = lambda: None
    get_service_traffic: Callable[[], Mapping[str, ServiceTraffic]] = dict
    get_suspended_commits: Callable[[], Mapping[str, str]] = dict
    is_ingress_ready: Callable[[], bool] = lambda: False
    peers: PeerClient | None = None
    audit: AuditLog | None = None
    failures: FailureTracker | None = None

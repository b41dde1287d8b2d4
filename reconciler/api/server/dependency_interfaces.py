"""The narrow interfaces through which the API uses the rest of the node.

Methods that change state are called only on the leader; other nodes forward the request first. They
raise MillError subclasses, whose `status` becomes the response status.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Callable, Mapping, Sequence
from typing import TYPE_CHECKING

import msgspec
import structlog
from msgspec.structs import replace

from reconciler.alarms.notifier import AlarmNotifier
from reconciler.alarms.rules import ReportedNodeHealth
from reconciler.api.types.rows import LogRow
from reconciler.edge.envoy.access_log import access_log_filter_for_service
from reconciler.errors import Conflict, MillError, NotFound, Unavailable
from reconciler.executor.agent.logfile import LogLine, parse_log_lines, split_log_block_into_chunks
from reconciler.executor.leader.admission.deploy_operations import DeployOperations
from reconciler.executor.leader.agent_connections import AgentPool
from reconciler.executor.leader.builds import BuildOutputReader
from reconciler.executor.leader.nodes.admin_operations import NodeOperations
from reconciler.executor.leader.nodes.join import NodeJoinOperations
from reconciler.executor.leader.volumes.backup_operations import BackupOperations
from reconciler.executor.leader.volumes.move_and_delete import VolumeOperations
from reconciler.executor.requests import DeployRequest
from reconciler.executor.rpc.messages import INGRESS_LOG, LogRequest
from reconciler.executor.rpc.peer_client import LOGS_RPC, NODE_HINT, PeerClient, RpcRejectedError
from reconciler.executor.storage.hosted_git_repositories import HostedRepositories
from reconciler.executor.storage.image_push import ClusterImageRegistry
from reconciler.fsm import commands as c
from reconciler.fsm.apply_secrets import workloads_and_sources_using_secret
from reconciler.fsm.apply_sources import (
    RELEASE_ORPHANS_FORMAT,
    is_commit_ref,
    is_preview,
    secrets_generated_for_source,
)
from reconciler.fsm.commands import RecordTokenUse
from reconciler.fsm.state import AllocOrRun, State
from reconciler.fsm.state_records import Deploy, DeployTrigger, Source
from reconciler.git.preview_controller import PreviewController
from reconciler.git.reader_messages import CommitManifests
from reconciler.git.source_controller import ReadCommitCallback, SourceController
from reconciler.git.sync_decisions import SyncOptions
from reconciler.ledger.basic_auth_cache import BasicAuthCredentialsCache
from reconciler.ledger.certificate_cache import HostCertificateCache
from reconciler.ledger.replicated_state import Ledger, StateHistory
from reconciler.util.clock import Clock

if TYPE_CHECKING:
    from reconciler.api.server.audit import AuditLog


log = structlog.get_logger()
PREVIEWS_END_TIMEOUT_S = 20.0
TOKEN_USE_FLUSH_INTERVAL_S = 60.0
TOKEN_USE_RESOLUTION_MS = 3_600_000
"""A token in constant use adds only one small log entry per hour."""


class ClusterLogReader(msgspec.Struct, frozen=True):
    """Reads logs, in batches, from the agent of any node."""

    peers: PeerClient

    async def follow(
        self,
        alloc: AllocOrRun,
        tail: int,
        follow: bool,
        since: str = "",
        previous: str = "",
        until: str = "",
        grep: str = "",
    ) -> AsyncGenerator[list[LogRow], None]:
        """Yield an allocation's last `tail` log lines and, with `follow`, new lines as
        they arrive.
        """
        request = LogRequest(
            alloc=alloc.id,
            tail=tail,
            follow=follow,
            since=since,
            previous=previous,
            until=until,
            grep=grep,
        )
        async with contextlib.aclosing(self._read_lines(alloc.node, request)) as batches:
            async for lines in batches:
                yield [LogRow(line.ts, alloc.id, line.stream, line.line) for line in lines]

    async def follow_access_log(
        self, node: str, tail: int, follow: bool, since: str = "", service: str = ""
    ) -> AsyncGenerator[list[LogRow], None]:
        """Yield batches of lines from a node's ingress access log."""
        request = LogRequest(
            alloc=INGRESS_LOG,
            tail=tail,
            follow=follow,
            since=since,
            containing=access_log_filter_for_service(service) if service else "",
        )
        async with contextlib.aclosing(self._read_lines(node, request)) as batches:
            async for lines in batches:
                yield [LogRow(line.ts, node, line.stream, line.line) for line in lines]

    async def _read_lines(
        self, node: str, request: LogRequest
    ) -> AsyncGenerator[list[LogLine], None]:
        """Request a log from a node, and yield its lines in batches as they arrive."""
        try:
            async with contextlib.aclosing(
                self.peers.call_streaming(node, LOGS_RPC, replace(request, blocks=True))
            ) as responses:
                async for response in responses:
                    if isinstance(response, bytes):
                        for part in split_log_block_into_chunks(response):
                            yield parse_log_lines(part)
                    else:  # an older node sends one line at a time
                        yield [LogLine(response.ts, response.stream, response.line)]
        except (Unavailable, RpcRejectedError) as error:
            raise Unavailable(
                f"cannot get logs from {node}: {error.what}", hint=NODE_HINT
            ) from error


class GitSourceOperations(msgspec.Struct, frozen=True):
    """The API's operations on git sources, such as adding, syncing, suspending and removing them.

    They use the ledger (the replicated state) and the source and preview controllers.
    """

    ledger: Ledger
    deploys: DeployOperations
    get_controller: Callable[[], SourceController | None]
    reader: ReadCommitCallback
    get_preview_controller: Callable[[], PreviewController | None]

    async def add(self, source: Source) -> None:
        """Add a git source to the cluster, so that the leader starts polling and deploying it."""
        await self.ledger.propose_command(c.PutSource(source))

    async def sync(self, name: str, request: SyncOptions) -> None:
        """Check a git source for new commits now, without waiting for its next poll."""
        self._check_exists(name)
        controller = self.get_controller()
        if controller is not None:
            controller.sync_now(name, request)

    async def read_commit(self, name: str, branch: str, commit: str) -> CommitManifests:
        """Read the manifests at one commit of a git source, for example to plan its deploy."""
        return await self._require_controller().read_commit(name, branch, commit, self.reader)

    async def resolve_refs(self, name: str, refs: Sequence[str]) -> Mapping[str, str]:
        """Return the commit that each ref points to. Raises Unavailable if the repository does not
        respond.
        """
        self._check_exists(name)
        return await self._require_preview_controller().resolve_refs(
            self.ledger.state.sources[name], refs
        )

    async def start_commit_preview(
        self, source: Source, commit: CommitManifests
    ) -> tuple[str, str]:
        """Start a preview of a commit that lasts until `end_commit_preview`. Return its name and
        deploy ID.
        """
        return await self._require_preview_controller().create_commit_preview(source, commit)

    async def end_commit_preview(self, preview: str) -> None:
        """Remove the temporary preview of a commit.

        A preview that a previous leader started is already gone.
        """
        controller = self.get_preview_controller()
        if controller is not None:
            controller.mark_commit_preview_for_removal(preview)

    def branches_waiting_for_preview(self, name: str) -> tuple[tuple[str, ...], str]:
        """Return the branches that are waiting for a preview, and the error if branches cannot be
        listed.
        """
        controller = self.get_preview_controller()
        return controller.get_waiting_branches_and_error(name) if controller else ((), "")

    def schedule_poll(self, name: str) -> None:
        """Make the source and preview controllers poll a source soon."""
        controller, previews = self.get_controller(), self.get_preview_controller()
        if controller is not None:
            controller.request_poll(name)
        if previews is not None:
            previews.request_poll(name)

    async def suspend(self, name: str) -> None:
        """Stop polling a source."""
        await self._require_controller().suspend(name)

    async def resume(self, name: str) -> None:
        """Resume polling a suspended source."""
        await self._require_controller().resume(name)

    async def remove(self, name: str, prune: bool) -> None:
        """Remove a source. With `prune`, first remove its services in one deploy.

        A preview is removed completely, and is recreated by the next commit.
        """
        self._check_exists(name)
        state = self.ledger.state
        if is_preview(state, name):
            preview = state.previewed[name]
            if is_commit_ref(preview.ref):
                await self.end_commit_preview(name)
            elif preview.of in state.previews:  # otherwise it is being removed already
                await self.ledger.propose_command(
                    c.RecordPreviewDecision(
                        preview.of, preview.ref, state.sources[name].head, allows=False
                    )
                )
            return
        if prune:
            await self._prune(name)
        if self.ledger.state.all_nodes_support_format(RELEASE_ORPHANS_FORMAT):
            await self.ledger.propose_command(c.RemoveSource(name, release=True))
            return
        # An older node is in the cluster. `git/removed_source_cleanup.py` releases the rest after
        # its upgrade.
        generated = secrets_generated_for_source(self.ledger.state, name)
        await self.ledger.propose_command(c.RemoveSource(name))
        for secret in generated:
            await self._delete_once_unused(secret)

    async def _prune(self, name: str) -> None:
        """Remove everything that a source deployed. Raises Conflict if that fails; the source then
        stays as it was."""
        was_suspended = self.ledger.state.sources[name].status == "suspended"
        await self.suspend(name)  # or it could deploy again before it is removed
        try:
            for running in self.ledger.state.running_deploys():
                if running.origin.source == name:
                    with contextlib.suppress(Conflict):  # it is past its commit, or rolling back
                        await self.deploys.cancel(running.id)
                    await self._wait_for_deploy(running.id)
            deploy = await self._wait_for_deploy(
                await self.deploys.start(
                    DeployRequest(
                        files={},
                        prune=True,
                        discard_hotfix=True,
                        owner=name,
                        origin=DeployTrigger(kind="git", source=name),
                    )
                )
            )
            if deploy is not None and deploy.outcome != "deployed":
                reason = deploy.failure.reason if deploy.failure else deploy.outcome
                raise Conflict(
                    f"cannot remove the services of source {name}: {reason}",
                    hint=f"see mill deploy-show {deploy.id}, then try again",
                )
        except MillError:
            if not was_suspended:
                await self.resume(name)
            raise

    async def _wait_for_deploy(self, deploy_id: str) -> Deploy | None:
        state = await self.ledger.wait_until(
            lambda now: deploy_id not in now.deploys or now.deploys[deploy_id].is_finished
        )
        return state.deploys.get(deploy_id)

    async def _delete_once_unused(self, secret: str) -> None:
        """Delete a generated secret. Previews use their source's deploy key until they end."""
        if await self.ledger.wait_until_or_timeout(
            PREVIEWS_END_TIMEOUT_S,
            lambda state: not workloads_and_sources_using_secret(state, secret),
        ):
            await self.ledger.propose_command(c.DeleteSecret(secret))
        else:
            log.warning("secret_not_deleted", secret=secret)

    def next_poll_ms(self, name: str) -> int | None:
        """Return the time of the source's next poll, in ms since the epoch."""
        controller = self.get_controller()
        return controller.next_poll_time_ms(name) if controller else None

    def image_update_status(self, name: str) -> str:
        """Return the status of the source's automatic image updates."""
        controller = self.get_controller()
        return controller.image_update_status.get(name, "") if controller else ""

    def commit_status_error(self, name: str) -> str:
        """Return why the latest commit status could not be sent to the git host (such as GitHub),
        or "".
        """
        controller = self.get_controller()
        return controller.forge_problems.get(name, "") if controller else ""

    def _require_controller(self) -> SourceController:
        controller = self.get_controller()
        if controller is None:
            raise Unavailable(
                "cannot handle the git source request: this node has not started "
                "syncing sources yet",
                hint="try again",
            )
        return controller

    def _require_preview_controller(self) -> PreviewController:
        controller = self.get_preview_controller()
        if controller is None:
            raise Unavailable(
                "cannot handle the preview request: this node is no longer the leader",
                hint="try again",
            )
        return controller

    def _check_exists(self, name: str) -> None:
        if name not in self.ledger.state.sources:
            raise NotFound(f"source {name} not found", hint="list them with: mill git list")


class NodeHealthView(msgspec.Struct, frozen=True):
    """Node health as seen through the leader's agent connections, plus the local node's Raft log
    status.
    """

    get_agents: Callable[[], AgentPool | None]
    local_node: str
    local_log_error: Callable[[], str]
    has_vote: Callable[[str], bool]

    def last_seen(self, node: str) -> int | None:
        """Return the time of a node's last heartbeat, in ms since the epoch."""
        agents = self.get_agents()
        agent = agents.get(node) if agents else None
        return agent.last_seen_ms if agent and agent.has_reported else None

    def is_voter(self, node: str) -> bool:
        """Return True if the node is a Raft voter."""
        return self.has_vote(node)

    def raft_log_error(self, node: str) -> str:
        """Return why a node's Raft log is closed, or "". Only the leader knows this for other
        nodes.
        """
        if node == self.local_node:
            return self.local_log_error()
        agents = self.get_agents()
        agent = agents.get(node) if agents else None
        return agent.heartbeat.log_error if agent and agent.connected else ""

    def agent_reported_health(self, node: str) -> ReportedNodeHealth:
        """Return the problems and resource usage that a node's agent reports.

        A disconnected agent has no report; that it is down is reported elsewhere.
        """
        agents = self.get_agents()
        agent = agents.get(node) if agents else None
        if agent is None or not agent.connected:
            return ReportedNodeHealth(
                voter=self.has_vote(node),
                log_error=self.raft_log_error(node),
                connection_error=f"{agent.address}: {agent.connection_error}"
                if agent and agent.connection_error
                else "",
            )
        return ReportedNodeHealth(
            voter=self.has_vote(node),
            log_error=self.raft_log_error(node),
            runtime_error=agent.heartbeat.runtime_error,
            faults=agent.heartbeat.warnings,
            usage=agent.heartbeat.use,
            failed_checks=agent.heartbeat.faults,
            clock_skew_ms=agents.clock_skew_ms(agent) if agents else 0,
            advisories=agent.heartbeat.advisories,
            edge_error=agent.heartbeat.edge_error
            or ("" if agent.edge_index else "it has not loaded any configuration yet"),
            volume_sizes=dict(agent.heartbeat.space.used) if agent.heartbeat.space else {},
            image_volumes={
                report.alloc: report.volumes for report in agent.allocs.values() if report.volumes
            },
            probe_failures={
                report.alloc: report.detail
                for report in agent.allocs.values()
                if report.phase == "running" and not report.healthy and report.detail
            },
        )


class TokenUsageTracker:
    """Tracks which API tokens are in use, so that operators can see which to revoke.

    Uses are written to the Raft log hourly. The leader handles every relevant request, so tracking
    its own API is enough.
    """

    def __init__(self) -> None:
        self._seen: set[str] = set()

    def record_use(self, token_id: str) -> None:
        """Note that a valid token was used."""
        self._seen.add(token_id)

    def pop_recently_used_token_ids(self, state: State, now_ms: int) -> tuple[str, ...]:
        """Return the ids of the recently used tokens whose stored last-use time needs an update.

        These are the tokens used since the last call whose recorded use is older than
        TOKEN_USE_RESOLUTION_MS.
        """
        seen, self._seen = self._seen, set()
        return tuple(
            sorted(
                token_id
                for token_id in seen & state.tokens.keys()
                if now_ms - state.tokens[token_id].used_ms >= TOKEN_USE_RESOLUTION_MS
            )
        )

    async def flush_periodically(self, ledger: Ledger) -> None:
        """Write token usage to the Raft log periodically, until cancelled. Runs on the leader."""
        while True:
            await asyncio.sleep(TOKEN_USE_FLUSH_INTERVAL_S)
            due = self.pop_recently_used_token_ids(ledger.state, ledger.clock.wall_ms())
            if due:
                try:
                    await ledger.propose_command(RecordTokenUse(due))
                except MillError as error:  # e.g. an older node cannot read this command
                    log.info("token_uses_not_kept", reason=error.what)


class ApiServerDependencies(msgspec.Struct, frozen=True):
    """The dependencies of an API server.

    `node`: this node's name.
    `ca`: the PEM that verifies other nodes' APIs; None if all are on loopback.
    `ingress`: host:port of this node's HTTP ingress. `https_port`: its HTTPS port, for hosts that
    have `certificates`. `ports`: the host on which raw ports listen.
    `backups`, `notifier`: volume backups and alarm notifications, only while this node is the
    leader.
    `images`, `repositories`: the images and git repositories that the cluster stores; `read_commit`
    reads a commit from the latter.
    `peers`: RPC access to the nodes, for their metrics. `audit`: this node's audit log.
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
    https_port: int = 443
    certificates: HostCertificateCache | None = None
    logins: BasicAuthCredentialsCache | None = None
    backups: Callable[[], BackupOperations | None] = lambda: None
    volumes: Callable[[], VolumeOperations | None] = lambda: None
    token_usage: TokenUsageTracker = msgspec.field(default_factory=TokenUsageTracker)
    images: ClusterImageRegistry | None = None
    build_lines: BuildOutputReader | None = None
    repositories: HostedRepositories | None = None
    read_commit: ReadCommitCallback | None = None
    notifier: Callable[[], AlarmNotifier | None] = lambda: None
    peers: PeerClient | None = None
    audit: AuditLog | None = None

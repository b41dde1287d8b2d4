"""Pull the images of a volume's services on its next node, while they still run on the old one."""

from __future__ import annotations

import msgspec

from reconciler.errors import Unavailable
from reconciler.executor.leader.agent_connections import AgentPool, RequestedPull
from reconciler.executor.leader.container_start_request import encrypted_registry_credentials
from reconciler.executor.rpc.messages import PullRequest
from reconciler.fsm.apply_volumes import services_using_volumes
from reconciler.ledger.replicated_state import Ledger

CACHED_PULL_TIMEOUT_S = 0.5
"""Long enough for a node to confirm an image that it already has."""
PULL_STALL_TIMEOUT_S = 300.0
"""How long a pull may receive nothing. Unpacking a large image reports no progress."""
RESULT_LIFETIME_S = 30.0
"""Once no pull has run for this long, failed nodes are tried again."""


class _TrackedPull(msgspec.Struct):
    request: RequestedPull
    progress_at: float
    received_bytes: int = 0


class DestinationImagePuller(msgspec.Struct):
    """Tracks the pulls for one move. Callers poll it, so a slow pull delays no other volume."""

    ledger: Ledger
    agents: AgentPool
    _pulls: dict[tuple[str, str], _TrackedPull] = msgspec.field(default_factory=dict)
    """The pulls by node and digest."""
    _active_at: float = 0.0

    async def poll(self, volumes: tuple[str, ...], node: str) -> str:
        """Describe the pull that the move waits for, or return "" if `node` has all images.

        Raises Unavailable if a pull has failed.
        """
        state = self.ledger.state
        if self.ledger.clock.monotonic() - self._active_at > RESULT_LIFETIME_S:
            self._pulls.clear()
        for service in services_using_volumes(state, volumes):
            spec = state.live_spec(service)
            revision = state.live_revision(service)
            if spec is None or revision is None or not spec.replicas:
                continue
            request = PullRequest(
                term=self.ledger.raft_term,
                image=spec.image,
                digest=revision.digest,
                auth=encrypted_registry_credentials(state, spec.registry_auth),
            )
            if not await self._poll_image(node, service, request):
                self._active_at = self.ledger.clock.monotonic()
                return f"pulling the image of {service} on {node}"
        return ""

    async def _poll_image(self, node: str, service: str, request: PullRequest) -> bool:
        now = self.ledger.clock.monotonic()
        failure = f"cannot pull {request.image}"
        agent = self.agents.get_if_connected(node)
        if agent is None or self.agents.has_failed_runtime(node):
            raise Unavailable(f"{failure}: {agent.fault if agent else 'it is not responding'}")
        pull = self._pulls.setdefault(
            (node, request.digest), _TrackedPull(RequestedPull(is_lost=True), now)
        )
        if pull.request.is_lost:
            pull.request = agent.request_pull(request)
            self._active_at = now
            await self.agents.wait_until_or_timeout(
                CACHED_PULL_TIMEOUT_S, lambda: pull.request.result is not None
            )
        if result := pull.request.result:
            if result.state != "done":
                advice = f"to stop {service} and move only its data, run: mill scale {service}=0"
                raise Unavailable(f"{failure}: {result.error}; {advice}")
            return True
        report = agent.pulls.get((request.image, request.digest))
        if report is not None and report.received_bytes > pull.received_bytes:
            pull.received_bytes = report.received_bytes
            pull.progress_at = now
        if now - pull.progress_at > PULL_STALL_TIMEOUT_S:
            raise Unavailable(f"{failure}: no progress for {PULL_STALL_TIMEOUT_S:g} s")
        return False

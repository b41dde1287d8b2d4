"""Transfer leadership to a voter that can reach external servers which this leader cannot.

The voter must also reach every server that the leader reaches. So a server's own outage causes no
transfer, and leadership cannot cycle between nodes that each miss a different server.
"""

from __future__ import annotations

import asyncio

import msgspec
import structlog

from reconciler.alarms.notifier import AlarmNotifier, NotificationTarget
from reconciler.errors import MillError
from reconciler.executor.leader.admission.predeploy_builds import PreDeployBuildRegistry
from reconciler.executor.leader.agent_connections import AgentPool
from reconciler.executor.rpc.peer_client import PeerClient
from reconciler.git.sources.source_controller import SourceController
from reconciler.language.alarm_block import NOTIFICATION_CHANNELS
from reconciler.ledger.replicated_state import Ledger
from reconciler.node.outside_probe import (
    FETCH_TIMEOUT_S,
    PROBE_OUTSIDE_RPC,
    RESPONSE_TIMEOUT_S,
    OutsideProbe,
    OutsideTarget,
    OutsideTargets,
)
from reconciler.raft.async_replica import RaftReplica

log = structlog.get_logger()

CHECK_INTERVAL_S = 5.0
MAX_PROBE_INTERVAL_S = 300.0
"""While the same targets fail, the time between comparisons doubles up to this."""
PROBE_ORDER = ("voter", "leader", "voter", "voter", "leader", "leader", "voter")
"""All these probes must agree, so that an intermittent server failure rarely causes a handover."""
MIN_HANDOVER_INTERVAL_S = 600.0
"""Limits a node's handovers, in case an intermittent server failure misleads the probes."""
MAX_DEPLOY_WAIT_S = 900.0
"""The longest that a handover waits for running deploys. The next leader resumes them."""


class OutsideHandover(msgspec.Struct):
    """Transfers the leadership if a voter reaches an outside server that the leader cannot."""

    ledger: Ledger
    replica: RaftReplica
    peers: PeerClient
    probe: OutsideProbe
    builds: PreDeployBuildRegistry
    _next_handover_at: float = 0.0

    async def run(
        self, agents: AgentPool, sources: SourceController, notifier: AlarmNotifier
    ) -> None:
        """Look for a better voter whenever a target is failing, until cancelled."""
        now = self.ledger.clock.monotonic
        known: set[OutsideTarget] = set()
        since_s = due_s = now()
        while True:
            await asyncio.sleep(CHECK_INTERVAL_S)
            targets = self._find_targets(sources, notifier)
            failing = {target for target, is_failing in targets.items() if is_failing}
            if failing - known:
                since_s = now()
                due_s = since_s + CHECK_INTERVAL_S
            known = failing
            if not failing or now() < max(due_s, self._next_handover_at):
                continue
            if self._must_wait_for_deploy(since_s):
                continue
            voter = await self._find_better_voter(agents, OutsideTargets(tuple(targets)), failing)
            if voter and self._must_wait_for_deploy(since_s):
                continue
            due_s = now() + min(now() - since_s, MAX_PROBE_INTERVAL_S)
            if voter:
                await self._hand_over(voter, failing)

    def _find_targets(
        self, sources: SourceController, notifier: AlarmNotifier
    ) -> dict[OutsideTarget, bool]:
        """Return the targets that a leader needs, and whether the last use of each has failed."""
        targets = dict.fromkeys(self.probe.list_failing_registries(), True)
        for name, has_failed in sources.list_poll_failures().items():
            targets[OutsideTarget("source", name)] = has_failed
        for name, alarm in self.ledger.state.alarms.items():
            for channel, secret in alarm.spec.secret_names_by_attribute.items():
                if channel in (*NOTIFICATION_CHANNELS, "heartbeat"):
                    target = OutsideTarget("receiver", secret)
                    has_failed = str(NotificationTarget(name, channel)) in notifier.delivery_errors
                    targets[target] = targets.get(target, False) or has_failed
        return targets

    def _must_wait_for_deploy(self, since_s: float) -> bool:
        deploys = (*self.ledger.state.running_deploys(), *self.builds.list_as_deploy_records())
        is_overdue = self.ledger.clock.monotonic() - since_s > MAX_DEPLOY_WAIT_S
        return not is_overdue and any(not deploy.is_finished for deploy in deploys)

    async def _find_better_voter(
        self, agents: AgentPool, targets: OutsideTargets, failing: set[OutsideTarget]
    ) -> str:
        nodes = self.ledger.state.nodes
        suspects = agents.find_suspects()
        voters = [
            voter.name
            for voter in self.replica.membership.voters
            if voter.name != self.ledger.leader
            and agents.get_if_connected(voter.name)
            and voter.name in nodes
            and nodes[voter.name].is_schedulable
        ]
        for voter in sorted(voters, key=lambda name: (name in suspects, name)):
            if await self._is_better(voter, targets, failing):
                return voter
        return ""

    async def _is_better(
        self, voter: str, targets: OutsideTargets, failing: set[OutsideTarget]
    ) -> bool:
        """Return True if the voter reaches the leader's targets and also a failing target.

        The nodes probe in turn, so that an outage that starts or ends meanwhile favors neither.
        """
        reached = set(targets.targets)
        own: set[OutsideTarget] = set()
        for prober in PROBE_ORDER:
            if prober == "leader":
                own.update((await self.probe.probe(targets)).targets)
            else:
                try:
                    response = await self.peers.call(
                        voter, PROBE_OUTSIDE_RPC, targets, FETCH_TIMEOUT_S + RESPONSE_TIMEOUT_S
                    )
                except MillError:  # The voter has just failed.
                    return False
                reached.intersection_update(response.targets)
            if not own <= reached or not failing & (reached - own):
                return False
        return True

    async def _hand_over(self, voter: str, failing: set[OutsideTarget]) -> None:
        names = sorted(f"{target.kind} {target.name}" for target in failing)
        log.info("leader_without_outside_hands_over", to=voter, unreachable=names)
        # Set this first, because a successful transfer cancels this task.
        self._next_handover_at = self.ledger.clock.monotonic() + MIN_HANDOVER_INTERVAL_S
        try:
            await self.replica.transfer_leadership(voter)
        except MillError as error:
            self._next_handover_at = 0.0
            log.info("leadership_stays", reason=error.what)

"""Keep the Raft membership in line with the nodes in the state, one change at a time.

`next_membership_step` is a pure function of both, so a new leader can resume at any point. New
nodes join as learners. The cluster has 1, 3 or 5 voters, as many as its size allows. A voter that
drains or stays down is replaced once a learner has caught up.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import TYPE_CHECKING, assert_never

import msgspec
import structlog

from reconciler.errors import MillError
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Node
from reconciler.ledger.replicated_state import Ledger
from reconciler.raft.settings_and_members import (
    AddLearner,
    DemoteVoter,
    FollowerProgress,
    MembershipChange,
    PromoteLearner,
    RaftMember,
    RaftTimings,
    RemoveMember,
)
from reconciler.raft.settings_and_members import Membership as Members

if TYPE_CHECKING:
    from reconciler.raft.async_replica import RaftReplica

log = structlog.get_logger()

VOTER_COUNTS = (5, 3, 1)
"""The allowed numbers of voters. More than five would only make each write wait for more disks."""
VOTER_REPLACE_DELAY_MS = 60_000
"""A voter that is down for this long is replaced. A restart takes less."""
MAX_CAUGHT_UP_LAG = 256
"""A learner that lags by at most this many entries can catch up with one message."""
RESPONSE_TIMEOUT_S = 1.0
"""A voter that has not responded to the Raft leader for this long may be dead."""
LEARNER_RESPONSE_TIMEOUT_S = RESPONSE_TIMEOUT_S + RaftTimings().learner_grace_s
POLL_INTERVAL_S = 1.0


class TransferLeadershipStep(msgspec.Struct, frozen=True):
    """A step of a Raft membership change that transfers leadership to the node `to`, which can then
    demote the current leader.
    """

    to: str


MembershipStep = MembershipChange | TransferLeadershipStep


def desired_voter_count(nodes: int) -> int:
    """Return how many Raft voters a cluster should have: the largest of 1, 3 and 5 that does not
    exceed its number of nodes.
    """
    return next((count for count in VOTER_COUNTS if count <= nodes), 1)


def next_membership_step(
    state: State,
    members: Members,
    progress: Mapping[str, FollowerProgress],
    leader: str,
    now_ms: int,
) -> MembershipStep | None:
    """Return the leader's next membership change, or None if none is needed or possible now.

    Learners are added and removed first, since they do not vote; then voters change one at a time.
    No member counts as removed before bootstrap completes, because nodes enter the state one by
    one.
    """
    member_names = {m.name for m in members.all_members}
    removed = frozenset(member_names - state.nodes.keys() if state.cluster else ())
    view = _MembershipView(state, members, progress, leader, now_ms, removed)
    return _next_learner_step(view) or _next_voter_step(view)


class _MembershipView(msgspec.Struct, frozen=True):
    state: State
    members: Members
    progress: Mapping[str, FollowerProgress]
    leader: str
    now_ms: int
    removed: frozenset[str]

    @property
    def voters(self) -> frozenset[str]:
        return frozenset(member.name for member in self.members.voters)

    def is_responsive(self, name: str) -> bool:
        peer = self.progress.get(name)
        timeout_s = RESPONSE_TIMEOUT_S if name in self.voters else LEARNER_RESPONSE_TIMEOUT_S
        return name == self.leader or (
            peer is not None and peer.connected and peer.last_response_age_s < timeout_s
        )

    def is_caught_up(self, name: str) -> bool:
        peer = self.progress.get(name)
        return (
            peer is not None
            and self.is_responsive(name)
            and peer.match_index > 0
            and peer.match_index + MAX_CAUGHT_UP_LAG >= self.state.index
        )

    def fitness(self, name: str) -> int:
        """Rate how suitable a node is as a Raft voter: 3 if normal, 2 if draining, 1 if down for
        long, 0 if removed.

        The leader never counts as down.
        """
        node = self.state.nodes.get(name)
        if name in self.removed:
            return 0
        if node is None:
            return 3
        if (
            node.status == "down"
            and name != self.leader
            and self.now_ms - node.since_ms > VOTER_REPLACE_DELAY_MS
        ):
            return 1
        peer = self.progress.get(name)
        if peer is not None and peer.last_response_age_s * 1000 > VOTER_REPLACE_DELAY_MS:
            return 1  # its agent may be reachable, but its log is not
        return 2 if node.draining else 3

    def voter_rank(self, name: str) -> tuple[int, bool, bool, bool]:
        """Return a sort key that is higher for better voters: fitness first, then
        current voters.
        """
        return (
            self.fitness(name),
            name in self.voters,
            name == self.leader,
            self.is_responsive(name),
        )

    def best_first(self, names: Collection[str]) -> list[str]:
        return sorted(sorted(names), key=self.voter_rank, reverse=True)


def _next_learner_step(view: _MembershipView) -> MembershipStep | None:
    members_by_name = {m.name: m for m in view.members.all_members}
    for node in sorted(view.state.nodes.values(), key=lambda n: n.number):
        address = _raft_address(node)
        if address is None:
            continue
        member = members_by_name.get(node.name)
        if member is None or (member.host, member.port) != address:
            return AddLearner(RaftMember(node.name, *address))
    for member in sorted(view.members.learners, key=lambda m: m.name):
        if member.name in view.removed:
            return RemoveMember(member.name)
    return None


def _raft_address(node: Node) -> tuple[str, int] | None:
    """Return the node's Raft host and port, or None if it does not take part in Raft."""
    host, _, port = node.log.rpartition(":")
    return (host.strip("[]"), int(port)) if host and port.isdecimal() else None


def _next_voter_step(view: _MembershipView) -> MembershipStep | None:
    """Return one step towards the target set of voters.

    An unresponsive voter is demoted before a learner is promoted, which keeps the quorum small.
    Otherwise promotion comes first.
    """
    target = _target_voters(view)
    drop = view.best_first(view.voters - target)
    successors = [name for name in view.best_first(view.voters & target) if view.is_caught_up(name)]
    unresponsive = [name for name in drop if not view.is_responsive(name)]
    if unresponsive and view.leader in view.removed and successors:
        return TransferLeadershipStep(successors[0])
    if unresponsive:
        return _demote_if_safe(view, unresponsive[-1])
    add = view.best_first(target - view.voters)
    if add:
        return PromoteLearner(add[0])
    others = [name for name in drop if name != view.leader]
    if others:
        step = _demote_if_safe(view, others[-1])
        if step is not None or view.leader not in view.removed:
            return step
    return TransferLeadershipStep(successors[0]) if drop and successors else None


def _demote_if_safe(view: _MembershipView, name: str) -> MembershipStep | None:
    """Return a demotion only if a majority of the remaining voters is responsive.

    A removed node responds only until it learns of its removal. So it does not count when a node
    that stays is demoted; otherwise the cluster could lose its quorum permanently.
    """
    remaining = view.voters - {name}
    counted = remaining if name in view.removed else remaining - view.removed
    return DemoteVoter(name) if 2 * sum(map(view.is_responsive, counted)) > len(remaining) else None


def _target_voters(view: _MembershipView) -> frozenset[str]:
    """Return the members that should vote, among those that can now.

    An even count needs a larger quorum without being safer, so voters are added in pairs. But no
    voter is demoted only because the count is already even.
    """
    members = {m.name for m in view.members.all_members} - view.removed
    desired = desired_voter_count(len(members))
    learners = [
        name
        for name in members - view.voters
        if view.is_caught_up(name) and view.fitness(name) >= 2 and _is_up(view, name)
    ]
    best = view.best_first([*(view.voters - view.removed), *learners])[:desired]
    chosen = frozenset(best)
    new = [name for name in best if name not in view.voters]
    if new and len(chosen) % 2 == 0 and len(chosen) > len(view.voters):
        return chosen - {new[-1]}
    return chosen


def _is_up(view: _MembershipView, name: str) -> bool:
    node = view.state.nodes.get(name)
    return node is not None and node.status != "down"


class MembershipController(msgspec.Struct):
    """The leader's loop that keeps the Raft members equal to the nodes in the state."""

    ledger: Ledger
    log: RaftReplica
    local_node: str

    async def run(self, _term: int = 0) -> None:
        while True:
            seen = self.ledger.state.nodes
            if await self._try_next_step():
                continue
            await self.ledger.wait_until_or_timeout(
                POLL_INTERVAL_S,
                lambda s, seen=seen: s.nodes is not seen,  # type: ignore[misc]  # mypy does not infer a lambda's default
            )

    async def _try_next_step(self) -> bool:
        """Apply the next membership change. Return False if there is none, or it was rejected."""
        step = next_membership_step(
            self.ledger.state,
            self.log.membership,
            self.log.follower_progress(),
            self.local_node,
            self.ledger.clock.wall_ms(),
        )
        if step is None:
            return False
        try:
            await self._apply_step(step)
        except MillError as error:
            log.info("members_wait", step=type(step).__name__, reason=error.what)
            return False
        return True

    async def _apply_step(self, step: MembershipStep) -> None:
        match step:
            case TransferLeadershipStep():
                log.info("handing_over", to=step.to)
                await self.log.transfer_leadership(step.to)
            case (
                AddLearner(RaftMember(name))
                | PromoteLearner(name)
                | DemoteVoter(name)
                | RemoveMember(name)
            ):
                await self.log.change_membership(step)
                log.info("members_changed", change=type(step).__name__, node=name)
            case _:
                assert_never(step)

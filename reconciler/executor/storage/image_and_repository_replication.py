"""Replicate pushed images and hosted git repositories to two nodes: choose the nodes and copy the
data.

Replication is level-triggered. Whether a node was lost, drained or removed, the loop only looks for
items with too few replicas.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Coroutine, Sequence
from typing import Any, ClassVar

import msgspec
import structlog

from reconciler.errors import MillError
from reconciler.executor.storage.disk_space_guard import PushRejectedError
from reconciler.executor.storage.image_rpc_messages import ReplicaLocation
from reconciler.fsm import commands as c
from reconciler.fsm.state import State
from reconciler.ledger.replicated_state import Ledger, ProposalRejectedError
from reconciler.util.containment import contain

REPLICA_COUNT = 2
RECONCILE_INTERVAL_S = 10.0
PROGRESS_INTERVAL_S = 1.0
"""How often a running copy reports progress."""
RETRY_DELAY_S = 15.0
"""The delay before retrying a copy that failed."""
VERIFY_INTERVAL_S = 3_600.0
"""How often to verify that a node still has its replica, since its disk may have been replaced."""
PUSH_REPLICATION_TIMEOUT_S, BACKGROUND_COPY_TIMEOUT_S = 600.0, 1_800.0
"""The timeouts for a copy that a client waits for (enough for 10 GiB over a 1 Gbit link), and for a
background copy.
"""
APPLY_TIMEOUT_S = 5.0
"""How long to wait for this node to apply a push's log entry. After that, its responses may not
reflect the push.
"""

ReplicateCallback = Callable[[str, list[ReplicaLocation]], Awaitable[None]]
"""A function that copies an item to a node from the given replicas, and returns once the copy is
complete.
"""

log = structlog.get_logger()


def live_replica_nodes(state: State, nodes: Sequence[str]) -> list[str]:
    """Return the members of `nodes` that are not down, with draining nodes last."""
    existing = [state.nodes[name] for name in nodes if name in state.nodes]
    return [
        node.name
        for node in sorted(existing, key=lambda node: node.draining)
        if node.status != "down"
    ]


def plan_replica_placement(
    state: State, nodes: tuple[str, ...], candidates: Sequence[str]
) -> tuple[tuple[str, ...], str]:
    """Return the nodes that should keep their replica, and the candidate that should get a new one
    ("" for none).

    A draining or down node keeps its replica until there are enough others.
    """
    live = live_replica_nodes(state, nodes)
    staying = [name for name in live if not state.nodes[name].draining][:REPLICA_COUNT]
    if len(staying) == REPLICA_COUNT:
        return tuple(staying), ""
    return nodes, candidates[0] if live and candidates else ""


def should_add_replica(state: State, nodes: tuple[str, ...]) -> bool:
    """Return True if an item on `nodes` has too few replicas, and another node could take one."""
    _, target = plan_replica_placement(state, nodes, _eligible_nodes(state, nodes))
    return bool(target)


def rank_nodes_for_image_replica(
    state: State, repository: str, excluded: Collection[str]
) -> list[str]:
    """Return the nodes that could store a replica of an image, best first.

    Nodes with more images of the repository come first, because they already have most layers. Ties
    go to the node that stores the fewest bytes.
    """
    stored_bytes = dict.fromkeys(state.nodes, 0)
    related_images = dict.fromkeys(state.nodes, 0)
    for image in state.images.values():
        for node in image.nodes:
            if node in stored_bytes:
                stored_bytes[node] += image.size_bytes
                related_images[node] += any(name.repository == repository for name in image.names)
    return sorted(
        _eligible_nodes(state, excluded),
        key=lambda name: (-related_images[name], stored_bytes[name], name),
    )


def rank_nodes_for_repository_replica(state: State, excluded: Collection[str]) -> list[str]:
    """Return the nodes that could store a replica of a git repository, those with the fewest
    replicas first.
    """
    replica_counts = Counter(
        node for repository in state.repositories.values() for node in repository.nodes
    )
    return sorted(_eligible_nodes(state, excluded), key=lambda name: (replica_counts[name], name))


def _eligible_nodes(state: State, excluded: Collection[str]) -> list[str]:
    return [
        node.name
        for node in state.nodes.values()
        if node.is_schedulable and node.name not in excluded
    ]


async def replicate_push(
    state: State,
    local_node: str,
    nodes: Sequence[str],
    candidates: Sequence[str],
    replicate: ReplicateCallback,
    hint: str,
) -> tuple[str, ...]:
    """Copy a pushed image or git repository from this node to a second one, and return the nodes
    that have it.

    These are two nodes, or as many as exist. `nodes` held the previous version, and are tried
    first. Raises `PushRejectedError` with `hint` if every other node fails.
    """
    others = [
        name
        for name in live_replica_nodes(state, nodes)
        if name != local_node and not state.nodes[name].draining
    ]
    source = [ReplicaLocation(local_node, state.nodes[local_node].agent)]
    replica_nodes = [local_node]
    failures = []
    try:
        async with asyncio.timeout(PUSH_REPLICATION_TIMEOUT_S):
            for node in (*others, *candidates):
                if len(replica_nodes) == REPLICA_COUNT:
                    break
                try:
                    await replicate(node, source)
                    replica_nodes.append(node)
                except MillError as error:
                    log.warning("not_copied", node=node, reason=str(error))
                    failures.append(f"{node}: {error.what}")
    except TimeoutError as error:
        raise PushRejectedError(
            "cannot complete the push: replication to another node timed out after "
            f"{PUSH_REPLICATION_TIMEOUT_S / 60:g} minutes",
            hint="push again to resume the transfer",
        ) from error
    if len(replica_nodes) < REPLICA_COUNT and failures:
        raise PushRejectedError(
            f"cannot replicate to another node: {'; '.join(failures)[:300]}", hint=hint
        )
    return tuple(replica_nodes)


async def wait_until_applied(ledger: Ledger, index: int) -> None:
    """Wait until this node has applied the log entry `index`, or for at most APPLY_TIMEOUT_S."""
    if not await ledger.wait_until_or_timeout(APPLY_TIMEOUT_S, lambda state: state.index >= index):
        log.warning("push_not_seen_yet", index=index)


async def run_and_report_progress_periodically(
    work: Coroutine[Any, Any, None],
) -> AsyncGenerator[None]:
    """Run `work`, yielding periodically until it finishes.

    Closing the generator cancels the work.
    """
    task = asyncio.ensure_future(work)
    try:
        while not (await asyncio.wait({task}, timeout=PROGRESS_INTERVAL_S))[0]:
            yield
        await task
    finally:
        task.cancel()
        await asyncio.wait({task})


class ReplicationStatus(msgspec.Struct, frozen=True):
    """The replication state of one image or repository.

    `nodes` have a replica, and `candidates` could take one, best first. `replicate` copies the item
    to a node. `placement_command` builds the log command that records new nodes, or is None if the
    log does not track them.
    """

    nodes: tuple[str, ...]
    candidates: Sequence[str]
    replicate: ReplicateCallback
    placement_command: Callable[[tuple[str, ...]], c.AnyCommand] | None = None


class ReplicationLoopBase(msgspec.Struct):
    """The base class of the leader's loops that keep each image or git repository (an item)
    replicated on two nodes.

    Each replica is verified periodically, so a node whose disk was replaced fetches it again.
    `_retry_after` and `_verified_until` hold, by item name and node, the time until which the node
    is skipped. A verified node is still asked if the log does not list it as a replica, because a
    push may have happened since.
    """

    item_kind: ClassVar[str] = "image"
    ledger: Ledger
    find_suspects: Callable[[], Collection[str]] = tuple
    _retry_after: dict[tuple[str, str], float] = msgspec.field(default_factory=dict)
    _verified_until: dict[tuple[str, str], float] = msgspec.field(default_factory=dict)

    def names_to_replicate(self, state: State) -> Collection[str]:
        """Return the names of all images or git repositories that this loop replicates."""
        raise NotImplementedError

    def list_changed_names(self, _previous: State, _state: State) -> Collection[str] | None:
        """Return the items to examine between two passes over all of them, or None for all."""
        return None

    def get_replication_status(self, state: State, name: str) -> ReplicationStatus:
        """Return the replication state of the named image or git repository: which nodes have it,
        which could, and how to copy it.
        """
        raise NotImplementedError

    def state_that_triggers_replication(self, state: State) -> object:
        """Return the part of the cluster's state whose replacement triggers an immediate
        replication pass.

        It is compared by identity.
        """
        return self.names_to_replicate(state)

    async def remove_expired_images_or_repositories(self, state: State) -> None:
        """Remove the images or git repositories that are no longer needed from the cluster's state.
        By default, do nothing.
        """

    async def run(self, _term: int) -> None:
        previous_names: Collection[str] | None = None
        previous = State()
        sweep_at = 0.0
        while True:
            state = self.ledger.state
            started_at = asyncio.get_running_loop().time()
            for deadlines in (self._retry_after, self._verified_until):
                for key in [key for key, deadline in deadlines.items() if deadline <= started_at]:
                    del deadlines[key]
            names = self.list_changed_names(previous, state)
            if names is None or started_at >= sweep_at or state.nodes is not previous.nodes:
                sweep_at = started_at + RECONCILE_INTERVAL_S
                names = self.names_to_replicate(state)
                expiry = self.remove_expired_images_or_repositories(state)
                await self._run_logging_errors("", expiry)
            for name in sorted(names):
                current = self.ledger.state
                if current is state or name in self.names_to_replicate(current):
                    with contain(self.item_kind, name.partition(" ")[0]):
                        item = self.get_replication_status(current, name)
                        if previous_names is not None and name not in previous_names:
                            # New, so its replicas are fresh. An item that was only left out
                            # during a deploy keeps its time.
                            for node in item.nodes:
                                due_at = started_at + VERIFY_INTERVAL_S
                                self._verified_until.setdefault((name, node), due_at)
                        await self._run_logging_errors(
                            name, self._reconcile_item(current, name, item)
                        )
            previous_names = frozenset(self.names_to_replicate(state))
            previous = state
            await self._wait_for_change(state)

    async def _run_logging_errors(self, name: str, work: Coroutine[Any, Any, None]) -> None:
        """Await `work` and log any failure, so that the other items are still processed."""
        try:
            await work
        except ProposalRejectedError as rejection:
            log.info("command_refused", reason=rejection.what)
        except MillError as error:
            log.warning("not_kept", what=name, reason=str(error))

    async def _reconcile_item(self, state: State, name: str, item: ReplicationStatus) -> None:
        """Add a replica if an image or git repository has too few, otherwise verify its replicas.

        Any change is recorded in the Raft log.
        """
        available = [node for node in item.candidates if (name, node) not in self._retry_after]
        if available:
            available.sort(key=self.find_suspects().__contains__)
        new_nodes, target = plan_replica_placement(state, item.nodes, available)
        if target and await self._replicate_to(state, name, item, target):
            new_nodes = (
                *(
                    holder
                    for holder in live_replica_nodes(state, item.nodes)
                    if not state.nodes[holder].draining
                ),
                target,
            )
        elif new_nodes == item.nodes:
            for holder in live_replica_nodes(state, item.nodes):
                if (name, holder) not in self._retry_after and (
                    name,
                    holder,
                ) not in self._verified_until:
                    await self._replicate_to(state, name, item, holder)
        if new_nodes != item.nodes and item.placement_command is not None:
            await self.ledger.propose_command(item.placement_command(new_nodes))
            log.info("placed", what=name, nodes=new_nodes, before=item.nodes)

    async def _wait_for_change(self, state: State) -> None:
        """Wait until the items or a node's status change, for at most RECONCILE_INTERVAL_S."""
        marker = self.state_that_triggers_replication(state)

        def has_changed(current: State) -> bool:
            return self.state_that_triggers_replication(current) is not marker or any(
                current.nodes.get(name) is None or current.nodes[name].status != node.status
                for name, node in state.nodes.items()
            )

        await self.ledger.wait_until_or_timeout(RECONCILE_INTERVAL_S, has_changed)

    async def _replicate_to(
        self, state: State, name: str, item: ReplicationStatus, target: str
    ) -> bool:
        """Copy an image or git repository to the node `target`, or verify the replica there. Return
        True on success.
        """
        holders = [
            ReplicaLocation(holder, state.nodes[holder].agent)
            for holder in live_replica_nodes(state, item.nodes)
            if holder != target
        ]
        deadlines = self._verified_until
        wait_s = VERIFY_INTERVAL_S
        try:
            async with asyncio.timeout(BACKGROUND_COPY_TIMEOUT_S):
                await item.replicate(target, holders)
        except (MillError, TimeoutError) as error:
            log.warning("not_copied", what=name, node=target, reason=str(error))
            deadlines = self._retry_after
            wait_s = RETRY_DELAY_S
        deadlines[name, target] = asyncio.get_running_loop().time() + wait_s
        return deadlines is self._verified_until

"""Read and push to the git repositories that the cluster hosts. The Raft log determines their refs.

The order of a push matters: the objects are stored on this node, then on another node, then the log
records the new refs, and only then is the client told. A crash in between leaves only unreachable
objects.

Verifying a copy reads all of it, so that happens only after a read or write has failed, or if a
pack is truncated. A damaged copy is replaced only by a complete one, because it may be the last.
A backup verifies the pack that it exports, because git copies damaged objects without a check.
"""

from __future__ import annotations

import asyncio
import hashlib
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Mapping, Sequence
from contextlib import aclosing, suppress
from pathlib import Path
from typing import ClassVar, NamedTuple

import msgspec
import structlog

from reconciler.errors import MillError, NotFound, Unavailable
from reconciler.executor.rpc.peer_client import PeerClient, RpcHandlers, RpcMethod
from reconciler.executor.storage.disk_space_guard import PushRejectedError
from reconciler.executor.storage.git_repository_store import GitCommandError, RepositoryStore
from reconciler.executor.storage.image_and_repository_replication import (
    ReplicationLoopBase,
    ReplicationStatus,
    live_replica_nodes,
    rank_nodes_for_repository_replica,
    replicate_push,
    run_and_report_progress_periodically,
    wait_until_applied,
)
from reconciler.executor.storage.image_rpc_messages import (
    DataChunk,
    RaftLogIndexResponse,
    ReplicaLocation,
    ReplicationProgress,
)
from reconciler.fsm import commands as c
from reconciler.fsm.state import State
from reconciler.fsm.state_records import UNUSED_REPOSITORY_RETENTION_MS, HostedRepository, RefUpdate
from reconciler.ledger.replicated_state import Ledger
from reconciler.plan.repository_repair import advise_repository_repair
from reconciler.util.clock_jumps import settled_time_ms
from reconciler.versioned_structs import VersionedStruct

log = structlog.get_logger()

VALIDATE_TIMEOUT_S = 60.0
"""Validation looks up the manifests' images in their registries, which can be slow."""
VERIFY_PAUSE_FACTOR = 10
MAX_VERIFY_PAUSE_S = 120.0
"""If a verification has not led to a repair, the next one waits ten times as long as that one took,
up to this limit. Failing requests then cannot keep the node busy.
"""
_UNUSABLE_COPY_ERRORS = (GitCommandError, NotFound, Unavailable)
"""The errors of exporting a copy that is damaged, incomplete, or cannot be fetched."""


class _Verification(NamedTuple):
    """The result of verifying a copy. `error` is set if it is damaged, and was not replaced."""

    valid_until_s: float
    error: Unavailable | None


class HostedRepositories(msgspec.Struct, frozen=True):
    """The git repositories that the cluster hosts, as seen from the node `node_name`."""

    node_name: str
    store: RepositoryStore
    ledger: Ledger
    rpc_client: RepositoryRpcClient
    _push_locks: dict[str, asyncio.Lock] = msgspec.field(default_factory=dict)
    _verifications: dict[Path, _Verification] = msgspec.field(default_factory=dict)
    _verified_pack_digests: dict[Path, bytes] = msgspec.field(default_factory=dict)

    def push_lock(self, repository: HostedRepository) -> asyncio.Lock:
        """Return the lock that serializes this node's pushes to a repository, so that conflicting
        pushes are rejected before they cost more work.
        """
        return self._push_locks.setdefault(repository.name, asyncio.Lock())

    def get_record(self, name: str) -> HostedRepository:
        """Return a repository's record from the replicated state. Raises `NotFound` if there is
        none.
        """
        repository = self.ledger.state.repositories.get(name)
        if repository is None:
            raise NotFound(
                f"repository {name[:80]} not found in the cluster",
                hint=f"create it with: mill git add {name[:80]}",
            )
        return repository

    async def ensure_up_to_date(self, name: str) -> Path:
        """Bring the local copy of a repository up to date with the log, and return its path.

        Missing objects are fetched from the replicas. Raises `Unavailable` if none of them
        responds.
        """
        repository = self.get_record(name)
        await self._repair_if_truncated(repository)
        if self.store.has_all_ref_targets(repository):
            async with self.store.open_locked(repository):
                repository = self.get_record(name)
                if self.store.has_all_ref_targets(repository) and not self.store.is_up_to_date(
                    repository
                ):
                    with suppress(GitCommandError):  # the disk may have been replaced
                        await self.store.sync_refs(repository)
        if not self.store.is_up_to_date(repository):
            live_nodes = live_replica_nodes(self.ledger.state, repository.nodes)
            await self.fetch_objects_and_sync_refs(
                repository, [ref.at for ref in repository.refs], self._replica_locations(live_nodes)
            )
        return self.store.git_dir(repository)

    async def fetch_objects_and_sync_refs(
        self,
        repository: HostedRepository,
        objects: Sequence[str],
        holders: Sequence[ReplicaLocation],
    ) -> None:
        """Fetch the missing git objects that are reachable from `objects` from other nodes, then
        update the local repository's refs.

        The refs are set to the latest ones in this node's state, because the node that requested
        the copy may have an older state.
        """
        await self._repair_if_truncated(repository)
        try:
            await self._update_copy(repository, objects, holders)
        except GitCommandError, Unavailable:
            if not await self.repair(repository):
                raise
            await self._update_copy(repository, objects, holders)

    async def _update_copy(
        self,
        repository: HostedRepository,
        objects: Sequence[str],
        holders: Sequence[ReplicaLocation],
    ) -> None:
        async with self.store.open_locked(repository):
            missing = await self.store.find_missing_objects(repository, objects)
            if missing:
                await self._fetch_objects(self.store, repository, missing, holders)
            newest = self.ledger.state.repositories.get(repository.name, repository)
            others = {ref.at for ref in newest.refs}.difference(objects)
            if (
                newest.created_index == repository.created_index
                and not await self.store.find_missing_objects(newest, others)
            ):
                await self.store.sync_refs(newest)

    async def repair(self, repository: HostedRepository) -> bool:
        """Verify the local copy, and return True if it was damaged and has been replaced.

        Raises `Unavailable` if it is damaged, and no other node provides a good one.
        """
        git_dir = self.store.git_dir(repository)
        async with self.store.lock(repository):
            started_s = time.monotonic()
            last = self._verifications.get(git_dir)
            if last is None or started_s >= last.valid_until_s:
                error = None
                try:
                    if damage := await self.store.find_damage(repository):
                        await self._replace_damaged_copy(repository, damage)
                        return True
                except Unavailable as failure:
                    error = failure
                now_s = time.monotonic()
                pause_s = min(VERIFY_PAUSE_FACTOR * (now_s - started_s), MAX_VERIFY_PAUSE_S)
                last = self._verifications[git_dir] = _Verification(now_s + pause_s, error)
        if last.error:
            raise last.error.with_traceback(None)
        return False

    async def _repair_if_truncated(self, repository: HostedRepository) -> None:
        if self._list_peers(repository) and self.store.has_truncated_pack(repository):
            with suppress(Unavailable):  # the caller may not need that pack
                await self.repair(repository)

    async def _replace_damaged_copy(self, repository: HostedRepository, damage: str) -> None:
        log.warning("repository_damaged", repository=repository.name, reason=damage)
        tips = [ref.at for ref in repository.refs]
        try:
            async with self.store.replace_copy(repository) as staging:
                if tips:
                    peers = self._list_peers(repository)
                    await self._fetch_objects(staging, repository, tips, peers)
        except MillError as error:
            log.warning("repository_not_repaired", repository=repository.name, reason=str(error))
            raise Unavailable(
                f"the copy of repository {repository.name} on {self.node_name} is damaged, and "
                "cannot be fetched from another node",
                hint=self._advise_repair(repository),
            ) from error

    def _advise_repair(self, repository: HostedRepository) -> str:
        others = [name for name in repository.nodes if name != self.node_name]
        return advise_repository_repair(self.ledger.state, repository, others)

    async def accept_push(
        self, repository: HostedRepository, moves: Sequence[RefUpdate], actor: str
    ) -> None:
        """Replicate a push whose objects are stored locally, and update its refs atomically. The
        push is durable on return.

        Raises `PushRejectedError` if another push came first, or no other node accepts a replica.
        """
        new_tips = [move.new for move in moves if move.new]
        await self.store.mark_objects_received(repository, new_tips)
        try:
            nodes = await self._replicate(repository, new_tips) if new_tips else repository.nodes
        except PushRejectedError:
            await self.repair(repository)  # this node may have sent damaged objects
            raise
        index = await self.rpc_client.record_push(repository, moves, nodes, actor)
        log.info(
            "repository_pushed",
            repository=repository.name,
            nodes=nodes,
            refs=[move.ref for move in moves],
        )
        await wait_until_applied(self.ledger, index)

    async def list_intact(self, state: State) -> tuple[str, ...]:
        """Return the repositories with commits that a backup of `state` can `export`.

        One of which no node provides an intact copy is left out, and recorded for an alarm.
        """
        names = []
        for name, repository in sorted(state.repositories.items()):
            if not repository.refs:
                continue
            try:
                await self._verify_or_repair(repository)
                names.append(name)
            except MillError as error:
                log.warning("repository_not_backed_up", repository=name, reason=str(error))
                if isinstance(error, _UNUSABLE_COPY_ERRORS):
                    await self._record_backup_result(name, lacks_intact_copy=True)
        return tuple(names)

    def export(self, repository: HostedRepository) -> AsyncGenerator[bytes]:
        """Yield a complete pack of the local copy of a repository."""
        return self.store.export_pack(repository, [ref.at for ref in repository.refs], ())

    async def _verify_or_repair(self, repository: HostedRepository) -> None:
        with suppress(*_UNUSABLE_COPY_ERRORS):
            await self._verify_export(repository)
            return
        # The failure is newer than the last verification, and the next backup may be a day away.
        self._verifications.pop(self.store.git_dir(repository), None)
        await self.repair(self.get_record(repository.name))
        await self._verify_export(repository)

    async def _verify_export(self, repository: HostedRepository) -> None:
        """Raise `GitCommandError` if a repository's pack is damaged.

        A pack that cannot be verified, as on a full disk, passes too. A restore verifies it.
        """
        git_dir = await self.ensure_up_to_date(repository.name)
        checksum = hashlib.sha256()
        async with aclosing(self.export(repository)) as chunks:
            async for chunk in chunks:
                checksum.update(chunk)
        if checksum.digest() != self._verified_pack_digests.get(git_dir):
            try:
                await self.store.verify_pack(repository, self.export(repository))
            except (MillError, OSError) as error:
                if isinstance(error, GitCommandError) and error.is_damage:
                    raise
                log.warning(
                    "repository_not_verified", repository=repository.name, reason=str(error)
                )
                return
            self._verified_pack_digests[git_dir] = checksum.digest()
        await self._record_backup_result(repository.name, lacks_intact_copy=False)

    async def _record_backup_result(self, name: str, *, lacks_intact_copy: bool) -> None:
        repository = self.ledger.state.repositories.get(name)
        if repository is None or repository.lacks_intact_copy == lacks_intact_copy:
            return
        with suppress(MillError):  # a backup needs no quorum, and the next one records the result
            await self.ledger.propose_command(
                c.SetRepositoryNodes(
                    name=name,
                    refs=repository.refs,
                    nodes=repository.nodes,
                    was=repository.nodes,
                    lacks_intact_copy=lacks_intact_copy,
                )
            )

    async def restore_from_pack(
        self, repository: HostedRepository, pack: AsyncGenerator[bytes]
    ) -> tuple[str, ...]:
        """Restore a repository from a backup's pack, replicate it, and return the nodes that have
        it. If the pack is damaged, no node has it.
        """
        objects = [ref.at for ref in repository.refs]
        async with self.store.open_locked(repository):
            try:
                if await self.store.find_missing_objects(repository, objects):
                    await self.store.import_pack(repository, objects, pack)
            except GitCommandError as error:
                if not error.is_damage:
                    raise
                log.warning(
                    "repository_not_restored", repository=repository.name, reason=error.what
                )
                return ()
        return await self._replicate(repository, objects)

    async def collect_garbage(self) -> None:
        """Remove local data that the log does not reference. Call this only while in contact with
        the leader.
        """
        records = self.ledger.state.repositories.values()
        for repository in records:
            if self.node_name in repository.nodes:
                # Update the refs first, or new objects get pruned.
                await self.ensure_up_to_date(repository.name)
        await self.store.collect_garbage(records)

    def _list_peers(self, repository: HostedRepository) -> list[ReplicaLocation]:
        """Return the other live nodes, the replicas first. Any node may have fetched a copy."""
        state = self.ledger.state
        names = list(dict.fromkeys((*repository.nodes, *state.nodes)))
        return self._replica_locations(live_replica_nodes(state, names))

    def _replica_locations(self, nodes: Sequence[str]) -> list[ReplicaLocation]:
        return [
            ReplicaLocation(name, self.ledger.state.nodes[name].agent)
            for name in nodes
            if name != self.node_name
        ]

    async def _replicate(
        self, repository: HostedRepository, objects: Sequence[str]
    ) -> tuple[str, ...]:
        state = self.ledger.state
        all_tips = [*objects, *(ref.at for ref in repository.refs)]
        others = rank_nodes_for_repository_replica(state, (self.node_name, *repository.nodes))
        return await replicate_push(
            state,
            self.node_name,
            repository.nodes,
            sorted(others, key=lambda node: node != self.ledger.leader),  # the leader reads it next
            lambda node, holders: self.rpc_client.replicate(node, repository, all_tips, holders),
            hint="push again when another node is healthy; check with: mill nodes",
        )

    async def _fetch_objects(
        self,
        store: RepositoryStore,
        repository: HostedRepository,
        missing: Sequence[str],
        holders: Sequence[ReplicaLocation],
    ) -> None:
        """Fetch the missing objects from the first replica that provides them."""
        haves = tuple(await store.list_ref_targets(repository))
        failures: list[str] = []
        for holder in holders:
            request = SendObjectsRequest(repository=repository, wants=tuple(missing), haves=haves)
            try:
                await store.import_pack(
                    repository, missing, self._stream_pack_from(holder, request)
                )
            except MillError as error:
                failures.append(f"{holder.node}: {error.what}")
            else:
                return
        is_last_copy = repository.nodes == (self.node_name,) and not holders
        raise Unavailable(
            f"cannot fetch repository {repository.name}: "
            + ("; ".join(failures)[:300] or "no available node has a copy"),
            hint=self._advise_repair(repository)
            if is_last_copy
            else "see which nodes are up with: mill nodes",
        )

    async def _stream_pack_from(
        self, holder: ReplicaLocation, request: SendObjectsRequest
    ) -> AsyncGenerator[bytes]:
        async with aclosing(
            self.rpc_client.call_streaming(holder.node, SEND_OBJECTS_RPC, request, holder.agent)
        ) as chunks:
            async for chunk in chunks:
                yield chunk.data


# RPC messages between agents about hosted repositories.


class SendObjectsRequest(VersionedStruct, frozen=True, kw_only=True):
    """A request for a pack of the objects that are reachable from `wants` but not from `haves`."""

    repository: HostedRepository
    wants: tuple[str, ...]
    haves: tuple[str, ...] = ()


class ReplicateRepositoryRequest(VersionedStruct, frozen=True, kw_only=True):
    """A request to fetch everything reachable from `objects` from the replicas in `holders`."""

    repository: HostedRepository
    objects: tuple[str, ...]
    holders: tuple[ReplicaLocation, ...]


class RecordGitPushRequest(VersionedStruct, frozen=True, kw_only=True):
    """A request to the leader, from the node that received a push, to record the ref updates in
    `moves`.

    `made` distinguishes the repository from earlier ones of the same name. `by`: who pushed.
    """

    repository: str
    made: int
    moves: tuple[RefUpdate, ...]
    nodes: tuple[str, ...]
    by: str = ""


class ValidateCommitRequest(VersionedStruct, frozen=True, kw_only=True):
    """A request to the leader to check, before a branch is updated, whether a source would accept
    these manifests.
    """

    source: str
    files: dict[str, bytes]


class CommitValidationResult(VersionedStruct, frozen=True):
    """The result of validating a commit's manifests.

    `mistake`: the first error with its location, in one line, or "" if they are valid. `told`: the
    report of all errors.
    """

    mistake: str = ""
    told: str = ""


SEND_OBJECTS_RPC = RpcMethod("SendObjects", SendObjectsRequest, DataChunk)
REPLICATE_REPOSITORY_RPC = RpcMethod(
    "HoldRepository", ReplicateRepositoryRequest, ReplicationProgress
)
RECORD_GIT_PUSH_RPC = RpcMethod(
    "LogPush", RecordGitPushRequest, RaftLogIndexResponse, streaming=False
)
VALIDATE_COMMIT_RPC = RpcMethod(
    "JudgeCommit", ValidateCommitRequest, CommitValidationResult, streaming=False
)


# The client side of repository calls.


class RepositoryRpcClient(PeerClient, frozen=True):
    """A client for repository calls to other nodes, used by the node that received a push and by
    the leader for replication.
    """

    async def replicate(
        self,
        node: str,
        repository: HostedRepository,
        objects: Collection[str],
        holders: Sequence[ReplicaLocation],
    ) -> None:
        """Have `node` fetch everything reachable from `objects`, and wait until its replica is
        complete.
        """
        await self.call_and_wait_until_done(
            node,
            REPLICATE_REPOSITORY_RPC,
            ReplicateRepositoryRequest(
                repository=repository, objects=tuple(objects), holders=tuple(holders)
            ),
        )

    async def record_push(
        self,
        repository: HostedRepository,
        moves: Sequence[RefUpdate],
        nodes: Sequence[str],
        actor: str,
    ) -> int:
        """Have the leader record ref updates in the log, and return the entry's index. Raises
        `PushRejectedError` if another push came first.
        """
        try:
            return (
                await self.call_leader(
                    RECORD_GIT_PUSH_RPC,
                    RecordGitPushRequest(
                        repository=repository.name,
                        made=repository.created_index,
                        moves=tuple(moves),
                        nodes=tuple(nodes),
                        by=actor,
                    ),
                )
            ).index
        except Unavailable as error:
            raise Unavailable(
                f"the cluster cannot record the push: {error.what}", hint="push again in a moment"
            ) from error

    async def validate_commit_manifests(
        self, source: str, files: Mapping[str, bytes]
    ) -> CommitValidationResult:
        """Ask the leader whether the manifests of a pushed commit are valid for the named git
        source.
        """
        return await self.call_leader(
            VALIDATE_COMMIT_RPC,
            ValidateCommitRequest(source=source, files=dict(files)),
            VALIDATE_TIMEOUT_S,
        )


# The agent's handlers for repository calls from other nodes.


CommitValidator = Callable[[str, Mapping[str, bytes]], Awaitable[CommitValidationResult]]
"""A function that checks whether the named source would accept the given manifests."""


class RepositoryRpcHandlers:
    """The server side of repository calls between nodes. `validator` works only while this node is
    the leader.
    """

    def __init__(self, repositories: HostedRepositories, validator: CommitValidator) -> None:
        self._repositories = repositories
        self._validator = validator

    async def send_objects(self, request: SendObjectsRequest) -> AsyncGenerator[DataChunk]:
        """Stream a pack of the requested objects from the local repository."""
        async for data in self._repositories.store.export_pack(
            request.repository, request.wants, request.haves
        ):
            yield DataChunk(data=data)

    async def replicate(
        self, request: ReplicateRepositoryRequest
    ) -> AsyncGenerator[ReplicationProgress]:
        """Copy the requested objects to this node, and stream progress messages until done."""
        async with aclosing(
            run_and_report_progress_periodically(
                self._repositories.fetch_objects_and_sync_refs(
                    request.repository, request.objects, request.holders
                )
            )
        ) as ticks:
            async for _ in ticks:
                yield ReplicationProgress()
        yield ReplicationProgress(done=True)

    async def record_push(self, request: RecordGitPushRequest) -> RaftLogIndexResponse:
        """Record a push's ref updates in the Raft log. Runs on the leader only."""
        return RaftLogIndexResponse(
            await self._repositories.ledger.propose_command(
                c.RecordGitRefUpdates(
                    repository=request.repository,
                    made=request.made,
                    moves=request.moves,
                    nodes=request.nodes,
                    by=request.by,
                )
            )
        )

    async def validate_commit_manifests(
        self, request: ValidateCommitRequest
    ) -> CommitValidationResult:
        """Check whether a source would accept a commit's manifests. Runs on the leader only."""
        return await self._validator(request.source, request.files)

    @property
    def handlers(self) -> RpcHandlers:
        return {
            SEND_OBJECTS_RPC: self.send_objects,
            REPLICATE_REPOSITORY_RPC: self.replicate,
            RECORD_GIT_PUSH_RPC: self.record_push,
            VALIDATE_COMMIT_RPC: self.validate_commit_manifests,
        }


class RepositoryReplicator(ReplicationLoopBase, kw_only=True):
    """The leader loop that replicates hosted git repositories, and eventually removes the empty
    ones that no source uses.
    """

    item_kind: ClassVar[str] = "repository"
    rpc_client: RepositoryRpcClient

    def names_to_replicate(self, state: State) -> Collection[str]:
        """Return the names of all hosted repositories."""
        return state.repositories

    async def remove_expired_images_or_repositories(self, state: State) -> None:
        """Remove the empty repositories that no source has used for the retention period."""
        cutoff_ms = settled_time_ms(self.ledger.clock.wall_ms()) - UNUSED_REPOSITORY_RETENTION_MS
        for name, repository in sorted(state.repositories.items()):
            if 0 < repository.unfollowed_ms < cutoff_ms and not repository.refs:
                await self.ledger.propose_command(c.DeleteHostedRepository(name))

    def get_replication_status(self, state: State, name: str) -> ReplicationStatus:
        """Return a repository's replication state. A replica holds everything reachable from its
        refs.
        """
        repository = state.repositories[name]
        objects = [ref.at for ref in repository.refs]
        return ReplicationStatus(
            repository.nodes,
            rank_nodes_for_repository_replica(state, repository.nodes),
            lambda node, holders: self.rpc_client.replicate(node, repository, objects, holders),
            lambda nodes: c.SetRepositoryNodes(
                name=name, refs=repository.refs, nodes=nodes, was=repository.nodes
            ),
        )

"""Adding and removing voters and learners while the cluster serves, with real replicas over TLS."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from msgspec.structs import replace

from reconciler.errors import Conflict, MillError
from reconciler.raft import disk_and_quorum_recovery
from reconciler.raft.async_replica import (
    AddLearner,
    DemoteVoter,
    LeadershipTransferError,
    LearnerNotCaughtUpError,
    LogFailedError,
    MembershipChangeInProgressError,
    NoQuorumError,
    NotLeaderError,
    OutcomeUnknownError,
    PromoteLearner,
    RaftMember,
    RaftReplica,
    RemoveMember,
)
from reconciler.raft.settings_and_members import RaftTimings
from tests.raft.cluster import TIMEOUT_S, ReplicaCluster, free_members, running_cluster
from tests.support.wait import wait_until


def make_cluster(
    directory: Path, machines: int, bootstrap_count: int, snapshot_bytes: int = 8 << 20
) -> ReplicaCluster:
    """Return a cluster of `machines` members, of which the first `bootstrap_count` are the initial
    voters.
    """
    cluster = ReplicaCluster(directory, machines, snapshot_bytes)
    cluster.bootstrap_members = cluster.members[:bootstrap_count]
    return cluster


async def change_with_retry(
    cluster: ReplicaCluster, change: AddLearner | PromoteLearner | DemoteVoter | RemoveMember
) -> int:
    """Request a membership change on the leader, retrying after transient errors."""
    async with asyncio.timeout(TIMEOUT_S):
        while True:
            leader = await cluster.wait_for_leader()
            try:
                return await leader.change_membership(change)
            except (
                MembershipChangeInProgressError,
                LearnerNotCaughtUpError,
                NotLeaderError,
                OutcomeUnknownError,
            ):
                await asyncio.sleep(0.02)


async def add_voters(cluster: ReplicaCluster, *numbers: int) -> None:
    """Start the given nodes and make them voters, one at a time."""
    for number in numbers:
        member = cluster.members[number - 1]
        await cluster.start(member.name)
        await change_with_retry(cluster, AddLearner(member))
        await change_with_retry(cluster, PromoteLearner(member.name))


async def propose_on_leader(cluster: ReplicaCluster, command: bytes) -> None:
    """Propose a command on the current leader, retrying if it was not written because leadership
    moved.
    """
    async with asyncio.timeout(TIMEOUT_S):
        while True:
            try:
                await (await cluster.wait_for_leader()).propose(command)
            except NotLeaderError:
                await asyncio.sleep(0.01)
            else:
                return


async def write_once(cluster: ReplicaCluster, command: bytes) -> None:
    """Commit a command exactly once. After an unknown outcome, check with the next leader before
    retrying.
    """
    while True:
        try:
            return await propose_on_leader(cluster, command)
        except OutcomeUnknownError:
            if await is_committed(cluster, command):
                return None


async def is_committed(cluster: ReplicaCluster, command: bytes) -> bool:
    """Return True if a linearizable read shows that `command` was committed."""
    async with asyncio.timeout(TIMEOUT_S):
        while True:
            leader = await cluster.wait_for_leader()
            try:
                await leader.read_index()
            except NotLeaderError, NoQuorumError:
                await asyncio.sleep(0.01)
            else:
                return command in cluster.machines[leader._settings.me.name].commands


def member_names(members: tuple[RaftMember, ...]) -> set[str]:
    return {item.name for item in members}


async def wait_for_membership(
    cluster: ReplicaCluster, voters: set[str], learners: set[str]
) -> None:
    """Wait until every running replica reports these voters and learners."""
    await wait_until(
        lambda: all(
            member_names(item.membership.voters) == voters
            and member_names(item.membership.learners) == learners
            for item in cluster.replicas.values()
        ),
        f"everybody sees {voters} and {learners}",
    )


@pytest.mark.slow
@pytest.mark.parametrize("snapshot_bytes", [8 << 20, 2000], ids=["entries", "snapshot"])
async def test_growing_to_five_voters_and_shrinking_to_three_loses_nothing(
    tmp_path: Path, snapshot_bytes: int
) -> None:
    cluster = make_cluster(tmp_path, 5, 1, snapshot_bytes)
    try:
        await cluster.start("node-1")
        for number in range(20):
            await write_once(cluster, b"1.%d" % number + bytes(200))
        await add_voters(cluster, 2, 3)
        await write_once(cluster, b"three")
        await add_voters(cluster, 4, 5)
        all_names = {f"node-{number}" for number in range(1, 6)}
        await wait_for_membership(cluster, all_names, set())
        assert len(await cluster.wait_for_agreement()) == 21
        # Five voters tolerate the loss of two.
        stopped = [item for item in all_names if not cluster.replicas[item].is_leader][:2]
        await cluster.stop(*stopped)
        await write_once(cluster, b"two are away")
        for name in stopped:
            await change_with_retry(cluster, RemoveMember(name))
        await wait_for_membership(cluster, all_names - set(stopped), set())
        await write_once(cluster, b"three again")
        assert len(await cluster.wait_for_agreement()) == 23
        await cluster.stop()
        remaining = all_names - set(stopped)
        await cluster.start(*remaining)
        await write_once(cluster, b"after a restart")
        await wait_for_membership(cluster, remaining, set())
        assert len(await cluster.wait_for_agreement()) == 24
    finally:
        await cluster.stop()


async def test_learner_replicates_and_its_absence_does_not_block_writes(tmp_path: Path) -> None:
    cluster = make_cluster(tmp_path, 2, 1)
    try:
        await cluster.start()
        await change_with_retry(cluster, AddLearner(cluster.members[1]))
        await write_once(cluster, b"one")
        learner = cluster.replicas["node-2"]
        await wait_until(lambda: cluster.machines["node-2"].commands == [b"one"], "it follows")
        assert learner.leader == "node-1"
        assert not learner.membership.is_voter("node-2")
        progress = (await cluster.wait_for_leader()).follower_progress()["node-2"]
        assert progress.connected
        assert progress.match_index > 0
        assert learner.follower_progress() == {}
        with pytest.raises(NotLeaderError):
            await learner.propose(b"x")
        await cluster.stop("node-2")
        await write_once(cluster, b"two")
        assert (await cluster.wait_for_leader()).follower_progress()["node-2"].match_index > 0
        await cluster.start("node-2")
        assert await cluster.wait_for_agreement() == [b"one", b"two"]
    finally:
        await cluster.stop()


async def test_learners_do_not_elect_a_leader(tmp_path: Path) -> None:
    # Learners cannot depose the only voter, however short their election timeout.
    fast_timings = RaftTimings(election_min_s=0.1, election_max_s=0.2, heartbeat_s=0.02)
    cluster = ReplicaCluster(tmp_path, 3, timing=fast_timings)
    cluster.bootstrap_members = cluster.members[:1]
    try:
        await cluster.start()
        for member in cluster.members[1:]:
            await change_with_retry(cluster, AddLearner(member))
        await wait_for_membership(cluster, {"node-1"}, {"node-2", "node-3"})
        await cluster.stop("node-1")
        terms = {name: item.term for name, item in cluster.replicas.items()}
        with pytest.raises(TimeoutError):
            async with asyncio.timeout(5 * fast_timings.election_max_s):
                await cluster.wait_for_leader()
        assert {name: item.term for name, item in cluster.replicas.items()} == terms
    finally:
        await cluster.stop()


async def test_second_change_is_rejected_until_first_commits(tmp_path: Path) -> None:
    cluster = make_cluster(tmp_path, 5, 3)
    try:
        await cluster.start("node-1", "node-2", "node-3")
        leader = await cluster.wait_for_leader()
        await wait_until(
            lambda: all(item.connected for item in leader.follower_progress().values()),
            "all connected",
        )
        first = asyncio.create_task(leader.change_membership(AddLearner(cluster.members[3])))
        second = asyncio.create_task(leader.change_membership(AddLearner(cluster.members[4])))
        with pytest.raises(MembershipChangeInProgressError):
            await second
        index = await first
        assert leader.membership.index == index
        # A change that is already in effect writes no entry.
        assert await leader.change_membership(AddLearner(cluster.members[3])) == index
    finally:
        await cluster.stop()


async def test_unresponsive_or_unknown_learner_is_not_promoted(tmp_path: Path) -> None:
    cluster = make_cluster(tmp_path, 2, 1)
    try:
        await cluster.start("node-1")
        await change_with_retry(cluster, AddLearner(cluster.members[1]))
        leader = await cluster.wait_for_leader()
        with pytest.raises(LearnerNotCaughtUpError):
            await leader.change_membership(PromoteLearner("node-2"))
        with pytest.raises(MillError, match="node-9"):
            await leader.change_membership(PromoteLearner("node-9"))
        await write_once(cluster, b"still serves")
    finally:
        await cluster.stop()


async def test_removal_is_rejected_if_it_loses_quorum_or_last_voter(tmp_path: Path) -> None:
    cluster = make_cluster(tmp_path, 3, 3)
    try:
        await cluster.start()
        leader = await cluster.wait_for_leader()
        follower, stopped = (
            name for name in cluster.replicas if not cluster.replicas[name].is_leader
        )
        await cluster.stop(stopped)
        await wait_until(
            lambda: leader.follower_progress()[stopped].last_response_age_s > 1.5, "it is missed"
        )
        with pytest.raises(MembershipChangeInProgressError, match="are responding"):
            await leader.change_membership(RemoveMember(follower))
        await change_with_retry(cluster, RemoveMember(stopped))
        await change_with_retry(cluster, RemoveMember(follower))
        with pytest.raises(LeadershipTransferError):
            await leader.change_membership(
                RemoveMember(next(iter(member_names(leader.membership.voters))))
            )
        assert isinstance(LeadershipTransferError("x"), Conflict)
        await write_once(cluster, b"alone")
    finally:
        await cluster.stop()


async def test_removed_leader_transfers_leadership_first(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, 3) as cluster:
        leader = await cluster.wait_for_leader()
        name = cluster.name_of(leader)
        await write_once(cluster, b"before")
        with pytest.raises(NotLeaderError):
            await leader.change_membership(RemoveMember(name))
        assert not leader.is_leader
        await change_with_retry(cluster, RemoveMember(name))
        await wait_until(
            lambda: leader.membership.get(name) is None, "it is told that it is removed"
        )
        await write_once(cluster, b"after")
        terms = {item.term for item in cluster.replicas.values() if item is not leader}
        with pytest.raises(TimeoutError):  # it neither leads again nor deposes the leader
            async with asyncio.timeout(2.0):
                await wait_until(lambda: leader.is_leader, "never")
        assert {e.term for e in cluster.replicas.values() if e is not leader} == terms
        await cluster.stop(name)
        assert await cluster.wait_for_agreement() == [b"before", b"after"]


async def test_leadership_transfer_causes_no_failed_write(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, 3) as cluster:
        await cluster.wait_for_leader()
        total, completed = 400, 0

        async def writer(number: int) -> None:
            nonlocal completed
            for item in range(total // 8):
                await propose_on_leader(cluster, b"%d.%d" % (number, item))
                completed += 1

        writers = [asyncio.create_task(writer(number)) for number in range(8)]
        for step in range(1, 4):
            # The lambda is evaluated within this iteration.
            await wait_until(lambda: completed >= step * total // 4, "some were written")  # noqa: B023
            leader = await cluster.wait_for_leader()
            target = [name for name, item in cluster.replicas.items() if item is not leader][
                step % 2
            ]
            await leader.transfer_leadership(target)
            await wait_until(lambda: cluster.replicas[target].is_leader, "it leads")  # noqa: B023  # evaluated within this iteration
        await asyncio.gather(*writers)  # an unknown outcome would have failed a writer
        commands = await cluster.wait_for_agreement()
        assert len(commands) == len(set(commands)) == total


async def test_transfer_to_unreachable_voter_fails(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, 3) as cluster:
        leader = await cluster.wait_for_leader()
        follower = next(n for n, item in cluster.replicas.items() if item is not leader)
        await cluster.stop(follower)
        await wait_until(lambda: not leader.follower_progress()[follower].connected, "it is gone")
        with pytest.raises(LeadershipTransferError, match=follower):
            await leader.transfer_leadership(follower)
        with pytest.raises(NotLeaderError):
            await cluster.followers()[0].transfer_leadership()
        await write_once(cluster, b"goes on")


async def test_promoted_member_learns_its_role_and_keeps_it_at_a_new_address(
    tmp_path: Path,
) -> None:
    cluster = make_cluster(tmp_path, 2, 1)
    try:
        await cluster.start()
        await change_with_retry(cluster, AddLearner(cluster.members[1]))
        await change_with_retry(cluster, PromoteLearner("node-2"))
        await wait_until(
            lambda: cluster.replicas["node-2"].membership.is_voter("node-2"),
            "node-2 knows it votes",
        )
        moved = replace(cluster.members[1], host="127.0.0.2")
        leader = await cluster.wait_for_leader()
        await change_with_retry(cluster, AddLearner(moved))
        assert leader.membership.get("node-2") == moved
        assert leader.membership.is_voter("node-2"), "a new address changes no role"
    finally:
        await cluster.stop()


async def test_lost_quorum_is_recovered_from_one_log(tmp_path: Path) -> None:
    cluster = ReplicaCluster(tmp_path, 3, snapshot_bytes=2000)
    try:
        await cluster.start()
        for number in range(30):
            await write_once(cluster, b"%d" % number + bytes(100))
        commands = await cluster.wait_for_agreement()
        await cluster.stop()
        position = disk_and_quorum_recovery.read_last_log_position(tmp_path / "node-1")
        assert (
            disk_and_quorum_recovery.force_single_member_cluster(
                tmp_path / "node-1", cluster.members[0]
            )
            == position
        )
        await cluster.start("node-1")
        await write_once(cluster, b"alone")
        replica = cluster.replicas["node-1"]
        assert replica.membership.all_members == (cluster.members[0],)
        assert replica.term > position.term
        assert cluster.machines["node-1"].commands == [*commands, b"alone"]
        with pytest.raises(LogFailedError, match="another process"):
            disk_and_quorum_recovery.force_single_member_cluster(
                tmp_path / "node-1", cluster.members[0]
            )
        # The other nodes join again with empty directories, under their old names.
        for name in ("node-2", "node-3"):
            (tmp_path / name).rename(tmp_path / f"{name}-lost")
        cluster.bootstrap_members = cluster.members[:1]
        await add_voters(cluster, 2, 3)
        await write_once(cluster, b"three")
        assert await cluster.wait_for_agreement() == [*commands, b"alone", b"three"]
    finally:
        await cluster.stop()


def test_recovery_fails_for_empty_or_rejoining_directory(tmp_path: Path) -> None:
    me = free_members(1)[0]
    with pytest.raises(LogFailedError, match="Raft log not found"):
        disk_and_quorum_recovery.force_single_member_cluster(tmp_path / "empty", me)
    disk_and_quorum_recovery.prepare_rejoin(tmp_path / "aside")
    with pytest.raises(LogFailedError, match="waiting to rejoin"):
        disk_and_quorum_recovery.force_single_member_cluster(tmp_path / "aside", me)


async def test_bootstrap_node_rejoins_using_stored_membership(tmp_path: Path) -> None:
    cluster = make_cluster(tmp_path, 3, 1)
    try:
        await cluster.start("node-1")
        await add_voters(cluster, 2, 3)
        await write_once(cluster, b"one")
        await wait_for_membership(cluster, {"node-1", "node-2", "node-3"}, set())
        await wait_until(
            lambda: _stored_member_count(tmp_path / "node-1") == 3, "it keeps the members"
        )
        await cluster.stop("node-1")
        disk_and_quorum_recovery.prepare_rejoin(tmp_path / "node-1")
        await cluster.start("node-1")
        await wait_until(
            lambda: (
                not (tmp_path / "node-1" / disk_and_quorum_recovery.REJOIN_MARKER_FILE).exists()
            ),
            "it has rejoined",
        )
        await write_once(cluster, b"two")
        assert await cluster.wait_for_agreement() == [b"one", b"two"]
        await wait_for_membership(cluster, {"node-1", "node-2", "node-3"}, set())
    finally:
        await cluster.stop()


def _stored_member_count(directory: Path) -> int:
    file = directory / disk_and_quorum_recovery.MEMBERS_FILE
    return file.read_bytes().count(b"node-") if file.exists() else 0


async def test_reloaded_certificate_is_used_for_new_connections(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, 2) as cluster:
        await write_once(cluster, b"one")
        replica: RaftReplica = cluster.replicas["node-1"]
        cluster.ca.issue("node-1")
        replica.reload_tls_certificate()
        await cluster.stop("node-2")
        await cluster.start("node-2")
        await write_once(cluster, b"two")
        cert_file, _ = cluster.ca.issue("node-1")
        cert_file.write_bytes(b"rot")
        with pytest.raises(LogFailedError, match="certificate"):
            replica.reload_tls_certificate()
        cluster.ca.issue("node-1")  # the previous certificate stays in use, so node-2 can reconnect
        await cluster.stop("node-2")
        await cluster.start("node-2")
        await write_once(cluster, b"three")
        assert await cluster.wait_for_agreement() == [b"one", b"two", b"three"]

"""A log entry from a newer mill stops a node that cannot decode it, on every start until it is
upgraded.
"""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest

from reconciler.fsm import codec
from reconciler.fsm import commands as c
from reconciler.ledger.replicated_state import StateMachine
from reconciler.raft.async_replica import RaftReplica
from reconciler.raft.errors import OutcomeUnknownError
from reconciler.versioned_structs import UndecodableDataError
from tests.raft.cluster import ReplicaCluster
from tests.support.wait import wait_until

pytestmark = pytest.mark.stored_data
FUTURE_ENTRY = bytes([codec.VERSION]) + msgspec.msgpack.encode([1, {"c": 4711, "needs": 99}])


async def test_node_stops_at_undecodable_entry_and_never_skips_it(tmp_path: Path) -> None:
    cluster = ReplicaCluster(tmp_path, 1)
    settings = cluster.settings("node-1")
    replica = RaftReplica(settings, StateMachine())
    await replica.start()
    await wait_until(lambda: replica.is_leader, "a leader")
    await replica.propose(
        codec.encode_log_entry(codec.LogEntry(1, c.InitCluster("mill", "t", "0" * 64)))
    )
    with pytest.raises(OutcomeUnknownError):
        await replica.propose(FUTURE_ENTRY)
    for _ in range(2):
        with pytest.raises(UndecodableDataError) as stopped:
            await replica.fatal
        assert "4711" in stopped.value.what
        assert stopped.value.at.startswith("Raft log entry ")
        assert "upgrade this node" in stopped.value.hint
        await replica.stop()
        machine = StateMachine()
        replica = RaftReplica(settings, machine)
        await replica.start()
        await wait_until(lambda r=replica: r.fatal.done(), "it stops again")
        assert machine.state.cluster == "mill"
    with pytest.raises(UndecodableDataError):
        await replica.fatal
    await replica.stop()

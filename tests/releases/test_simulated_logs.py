"""The simulated logs commit simultaneous proposals in their order, as the real log does."""

import asyncio
from types import SimpleNamespace

import pytest

from reconciler.executor.leader.rehearsal.deploy_simulation import SimulatedRaftLog
from reconciler.executor.leader.rehearsal.simulation_fakes import VirtualTimeEventLoop
from reconciler.fsm import codec
from reconciler.fsm.commands import DeleteSecret
from reconciler.ledger.replicated_state import StateMachine
from tests.releases.shared_log import SharedLog


def open_shared_log():
    log = SharedLog()
    settings = SimpleNamespace(me=SimpleNamespace(name="node-1"), members=())
    replica = log.open_replica(settings, StateMachine())
    log.elect("node-1")
    return replica


def open_rehearsal_log():
    scenario = SimpleNamespace(now_s=0, ledger=SimpleNamespace(notify_state_changed=lambda _: None))
    log = SimulatedRaftLog(scenario, StateMachine())
    log.is_leader = True
    return log


@pytest.mark.parametrize("open_log", [open_shared_log, open_rehearsal_log])
def test_simultaneous_proposals_keep_their_order(open_log):
    now_s = 0
    loop = VirtualTimeEventLoop(lambda: now_s, pytest.fail)
    log = open_log()
    entry = codec.encode_log_entry(codec.LogEntry(1, DeleteSecret("key")))

    async def propose_all():
        return await asyncio.gather(*(log.propose(entry, 10) for _ in range(20)))

    proposals = loop.create_task(propose_all())
    loop.run_due_callbacks()
    now_s = 1
    loop.run_due_callbacks()
    loop.close()
    assert [index for index, _ in proposals.result()] == list(range(1, 21))

from __future__ import annotations

import os

from reconciler.executor.leader.cluster_backup import DecryptedBackup, restore_backup
from reconciler.fsm import commands as c
from reconciler.fsm.backup_contents import extract_backup_contents
from reconciler.fsm.cluster_restore import ClusterRestore
from reconciler.fsm.state import State
from reconciler.ledger.replicated_state import Ledger
from reconciler.versioned_structs import FORMAT
from tests.support.fake_replica import memory_ledger

KEY = bytes(32)
NEWEST_IN_STORE = ClusterRestore(lineage="test-1", snapshot="1a2b3c4d")


def register(number: int) -> c.RegisterNode:
    address = f"127.0.0.1:{number}"
    return c.RegisterNode(
        name=f"node-{number}",
        number=number,
        api=address,
        agent=address,
        cpu_milli=1_000,
        memory_bytes=1 << 30,
        format=FORMAT,
    )


async def restore(original: State, origin: ClusterRestore, prefix: str = "") -> Ledger:
    ledger, _ = memory_ledger()
    await ledger.propose_command(register(1))
    await ledger.propose_command(c.InitCluster("new", "root", "1" * 64, prefix))
    backup = DecryptedBackup(KEY, extract_backup_contents(original))
    await restore_backup(ledger, backup, KEY, os.urandom, origin)
    return ledger

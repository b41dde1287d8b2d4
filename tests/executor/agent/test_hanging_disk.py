"""The writes that every heartbeat or election causes do not wait for a hanging data disk.

Opening a FIFO for writing hangs until it has a reader.
"""

from __future__ import annotations

import os
from pathlib import Path

from reconciler.executor.agent.alloc_supervisor import SingletonLease
from reconciler.executor.agent.server import LeaderTermStore
from reconciler.executor.agent.singleton_lease import (
    link_lease_to,
    read_lease_expiry,
    write_lease_expiry,
)
from tests.support.wait import wait_until


async def test_term_is_saved_once_a_hanging_disk_responds(tmp_path: Path) -> None:
    os.mkfifo(tmp_path / "agent.new")
    store = LeaderTermStore(tmp_path / "agent.term", timeout_s=0.01)
    store.save(7)
    store.save(8)
    assert store.load() == 0
    with open(os.open(tmp_path / "agent.new", os.O_RDONLY | os.O_NONBLOCK), "rb"):
        await wait_until(lambda: store.load() == 8)


def test_lease_is_renewed_in_memory_and_still_found_at_its_old_path(tmp_path: Path) -> None:
    on_disk, in_memory = tmp_path / "allocs.lease", tmp_path / "run" / "lease"
    in_memory.parent.mkdir()
    write_lease_expiry(on_disk, 5.0)
    for _ in range(2):  # after an upgrade, and after a restart
        path = link_lease_to(on_disk, in_memory)
        assert read_lease_expiry(on_disk) == 5.0
    os.mkfifo(on_disk.with_suffix(".new"))
    lease = SingletonLease(lambda: 1.0, path, lease_s=10.0)
    lease.acknowledge_heartbeat(lease.record_heartbeat())
    assert read_lease_expiry(on_disk) == 11.0


def test_lease_stays_on_the_disk_if_it_cannot_be_moved(tmp_path: Path) -> None:
    on_disk = tmp_path / "allocs.lease"
    write_lease_expiry(on_disk, 5.0)
    assert link_lease_to(on_disk, tmp_path / "missing" / "lease") == on_disk
    assert read_lease_expiry(on_disk) == 5.0

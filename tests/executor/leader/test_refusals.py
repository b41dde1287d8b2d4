"""The leader refuses a backup store that it cannot read, and copies no image during a pull."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from reconciler.errors import MillError, Unavailable
from reconciler.executor.leader.agent_connections import AgentPool
from reconciler.executor.leader.image_replication import RunningImageReplicator
from reconciler.executor.leader.volumes.backup_job_client import BackupJobClient
from reconciler.executor.leader.volumes.backup_operations import BackupOperations
from reconciler.executor.rpc.messages import BackupJobReport
from reconciler.executor.rpc.peer_client import BACKUP_JOB_RPC, PeerClient
from reconciler.executor.storage.image_push import ImageRpcClient
from reconciler.executor.storage.image_rpc_messages import (
    PREFETCH_IMAGE_RPC,
    SEND_BLOB_RPC,
    ReplicationProgress,
    SendBlobRequest,
)
from tests.executor.world import service, world


async def test_store_with_another_password_is_not_configured(tmp_path: Path) -> None:
    async def open_store(_request: object) -> AsyncIterator[BackupJobReport]:
        yield BackupJobReport(done=True, error="it is encrypted with another password")

    async with world(tmp_path, 1) as w:
        await w.nodes["node-1"].restart_as_faulty_peer({BACKUP_JOB_RPC: open_store})
        jobs = BackupJobClient(PeerClient(w.ledger, w.nodes["node-1"].credentials))
        operations = BackupOperations(w.ledger, jobs, "node-1", b"k" * 32, os.urandom, lambda _: "")
        for password, hint in (("", "--password-file"), ("a long password", "check the password")):
            with pytest.raises(MillError, match="already contains backups") as caught:
                await operations.set_backup_location(str(tmp_path / "store"), None, password)
            assert hint in caught.value.hint
            assert w.ledger.state.store is None


async def test_download_of_a_spare_image_ends_when_a_deploy_starts(tmp_path: Path) -> None:
    started = asyncio.Event()

    async def download_forever(_request: object) -> AsyncIterator[ReplicationProgress]:
        yield ReplicationProgress(bytes=1)
        started.set()
        await asyncio.Event().wait()

    async with world(tmp_path, 1) as w:
        node = w.nodes["node-1"]
        await node.restart_as_faulty_peer({PREFETCH_IMAGE_RPC: download_forever})
        calls = ImageRpcClient(w.ledger, node.credentials)
        agents = AgentPool(w.ledger, "node-1", node.credentials, w.clock)
        replicator = RunningImageReplicator(w.ledger, calls=calls, agents=agents)
        spare = replicator.get_replication_status(w.ledger.state, "db:v1 sha256:1")
        download = asyncio.create_task(spare.replicate("node-1", []))
        await started.wait()
        deploy = await w.deploy(service("web"))
        with pytest.raises(Unavailable, match="cancelled: a deploy has started"):
            await asyncio.wait_for(download, 30)
        assert (await w.has_ended(deploy)).outcome == "deployed"


async def test_transfer_that_ends_without_a_confirmation_is_an_error(tmp_path: Path) -> None:
    async def end_silently(_request: object) -> AsyncIterator[object]:
        return
        yield

    async with world(tmp_path, 1) as w:
        await w.nodes["node-1"].restart_as_faulty_peer({SEND_BLOB_RPC: end_silently})
        peers = PeerClient(w.ledger, w.nodes["node-1"].credentials)
        request = SendBlobRequest(digest="sha256:1", offset=0)
        with pytest.raises(Unavailable, match="did not confirm that the data transfer is complete"):
            await peers.call_and_wait_until_done("node-1", SEND_BLOB_RPC, request)

"""The recorded on-disk data of every release can still be read in full."""

from __future__ import annotations

import json
import os
import tarfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import pytest

from reconciler.executor.leader.cluster_backup import decrypt_backup, restore_backup
from reconciler.executor.rpc.messages import StartRequest, decode_request
from reconciler.executor.storage.disk_space_guard import DiskSpaceGuard
from reconciler.executor.storage.git_repository_store import RepositoryStore
from reconciler.fsm.backup_contents import NO_HISTORY_REASON
from reconciler.fsm.commands import FinishRestore
from reconciler.fsm.deploys_in_backups import RELEASE_HISTORY_FORMAT
from reconciler.fsm.secret_encryption import KEY_BYTES, decrypt_secret_value
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Secret
from reconciler.ledger.replicated_state import StateHistory, StateMachine
from reconciler.node.config import load_node_config
from reconciler.plan.diff import DesiredService, diff_services
from reconciler.raft.async_replica import RaftMember, RaftReplica, RaftSettings
from tests.support.fake_replica import memory_ledger
from tests.support.ports import free_port
from tests.upgrade.helpers import RELEASES as RELEASE_FORMATS
from tests.upgrade.helpers import find_differences
from tests.upgrade.record import PASSPHRASE, SECRETS

pytestmark = pytest.mark.stored_data
RECORDINGS_DIR = Path(__file__).parent
RELEASES = sorted(file.parent for file in RECORDINGS_DIR.glob("*/node.tar.gz"))
COMPLETE_BACKUP_FORMAT = 10


@pytest.fixture(params=RELEASES, ids=lambda release: release.name)
def release(request: pytest.FixtureRequest) -> Path:
    release_dir: Path = request.param
    return release_dir


@pytest.fixture
def node(release: Path, tmp_path: Path) -> Path:
    """Extract the data directory of a node, as a power cut left it."""
    with tarfile.open(release / "node.tar.gz") as tar:
        tar.extraction_filter = lambda member, _: member  # a trusted archive
        tar.extractall(tmp_path)
    return tmp_path


@pytest.fixture
def recorded_state(release: Path) -> dict[str, Any]:
    """Return the state as recorded by the release itself."""
    state: dict[str, Any] = json.loads((release / "state.json").read_text())
    return state


async def start_replica(node: Path) -> tuple[RaftReplica, StateMachine]:
    """Start a single-member Raft replica on the node's log."""
    member = RaftMember(load_node_config(node / "node.json").name, "127.0.0.1", free_port())
    identity, machine = node / "identity", StateMachine()
    replica = RaftReplica(
        RaftSettings(
            directory=node / "log",
            me=member,
            members=(member,),
            ca_file=identity / "ca.pem",
            cert_file=identity / "cert.pem",
            key_file=identity / "key.pem",
        ),
        machine,
    )
    await replica.start()
    return replica, machine


async def test_replaying_released_log_gives_recorded_state(
    node: Path, recorded_state: dict[str, Any]
) -> None:
    replica, machine = await start_replica(node)
    try:
        await replica.read_index(60)
        state = machine.state
        assert (
            list(find_differences(recorded_state, json.loads(msgspec.json.encode(state)), "state"))
            == []
        )
        assert machine.serialize_snapshot()
        middle = await StateHistory(replica).state_at(recorded_state["index"] // 2)
        assert middle.index <= recorded_state["index"] // 2
        assert middle.nodes.keys() <= state.nodes.keys()
    finally:
        await replica.stop()


def decode_recorded_state(recorded_state: dict[str, Any]) -> State:
    return msgspec.json.decode(json.dumps(recorded_state), type=State)


def test_secrets_decrypt_with_stored_cluster_key(
    node: Path, recorded_state: dict[str, Any]
) -> None:
    key = (node / "cluster.key").read_bytes()
    assert (
        _decrypt_secrets(decode_recorded_state(recorded_state).secrets, key).items()
        >= SECRETS.items()
    )


def test_start_requests_stored_by_agent_are_decoded(
    node: Path, recorded_state: dict[str, Any]
) -> None:
    state = decode_recorded_state(recorded_state)
    requests = {
        path.name: decode_request(path.read_bytes()) for path in (node / "allocs").iterdir()
    }
    assert requests
    for alloc, request in requests.items():
        assert isinstance(request, StartRequest)
        assert (request.alloc, request.service) == (alloc, state.allocations[alloc].service)
        assert request.probe.path == "/health"


async def test_stored_repositories_are_found_and_complete(
    node: Path, recorded_state: dict[str, Any]
) -> None:
    store = RepositoryStore(node / "git", DiskSpaceGuard("node-1", node))
    for repository in decode_recorded_state(recorded_state).repositories.values():
        assert (store.git_dir(repository) / "HEAD").exists()
        assert await store.list_ref_targets(repository) == sorted(
            {ref.at for ref in repository.refs}
        )


def test_released_specs_diff_as_unchanged(recorded_state: dict[str, Any]) -> None:
    state = decode_recorded_state(recorded_state)
    desired = [
        DesiredService(spec, service.find_revision(service.live).digest)
        for service in state.services.values()
        if (spec := state.live_spec(service.name)) is not None
    ]
    assert len(desired) == len(state.services) >= 3
    assert {change.action for change in diff_services(desired, state)} == {"unchanged"}


async def test_released_backup_is_restored_completely(
    release: Path, recorded_state: dict[str, Any]
) -> None:
    backup = decrypt_backup((release / "backup").read_bytes(), PASSPHRASE)
    ledger, _ = memory_ledger()
    key = os.urandom(KEY_BYTES)
    await restore_backup(ledger, backup, key, os.urandom)
    state = ledger.state
    assert _decrypt_secrets(state.secrets, key).items() >= SECRETS.items()
    released_state = decode_recorded_state(recorded_state)
    previews = {
        name
        for name in released_state.services
        if (spec := released_state.live_spec(name)) and spec.preview_alias
    }
    assert state.services.keys() == released_state.services.keys() - previews
    for name, service in state.services.items():
        assert service.live == released_state.services[name].live
        assert state.live_spec(name) == released_state.live_spec(name)
    assert {(s.url, s.status) for s in state.sources.values()} == {
        (s.url, "suspended")
        for name, s in released_state.sources.items()
        if name not in released_state.preview_sources
    }
    assert state.restore is not None
    await ledger.propose_command(FinishRestore())
    if RELEASE_FORMATS.get(release.name, 0) >= COMPLETE_BACKUP_FORMAT:
        assert not state.restore.lacks
        for name, source in ledger.state.sources.items():
            was_suspended = released_state.sources[name].status == "suspended"
            lacks_history = RELEASE_FORMATS[release.name] < RELEASE_HISTORY_FORMAT and bool(
                source.applied or source.quarantined
            )
            assert (source.status == "suspended") == (was_suspended or lacks_history)
            assert (source.reason == NO_HISTORY_REASON) == lacks_history
    else:
        assert {"tokens", "alarms", "log exports"} <= set(state.restore.lacks)
        assert all(s.redeploy_index for s in state.sources.values() if s.applied), "for alarms"
        assert ledger.state.sources == state.sources, "nobody knows whether they were suspended"
    assert state.previews == released_state.previews
    assert {repository.refs for repository in state.repositories.values()} == {
        repository.refs for repository in released_state.repositories.values()
    }


def _decrypt_secrets(secrets: dict[str, Secret], key: bytes) -> dict[str, str]:
    def values() -> Iterator[tuple[str, str]]:
        for name, secret in secrets.items():
            newest = secret.versions[-1]
            yield name, decrypt_secret_value(key, name, newest)

    return dict(values())

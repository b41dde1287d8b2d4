"""The cluster backup file: encrypted, verified, and sufficient to restore a cluster."""

from __future__ import annotations

import asyncio
import hashlib
import json
import os
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from reconciler.errors import Conflict, Unprocessable
from reconciler.executor.leader import cluster_backup
from reconciler.executor.leader.cluster_backup import (
    MAGIC,
    DecryptedBackup,
    create_backup,
    decrypt_backup,
    restore_backup,
)
from reconciler.fsm import commands as c
from reconciler.fsm.backup_contents import extract_backup_contents
from reconciler.fsm.cluster_restore import is_paused_by_restore
from reconciler.fsm.secret_encryption import (
    decrypt_secret_value,
    encrypt_secret_value,
    encrypt_with_new_nonce,
)
from reconciler.fsm.state import State
from reconciler.fsm.state_records import (
    ACCOUNT_KEY_LABEL,
    AcmeAccount,
    AcmeOrder,
    EncryptedText,
    Source,
)
from tests.executor.world import service, virtual_time_world
from tests.fsm.machine import make_cluster
from tests.fsm.machine import make_service as spec
from tests.support.fake_replica import memory_ledger

pytestmark = pytest.mark.stored_data

OLD_KEY, NEW_KEY = bytes(range(32)), bytes(range(1, 33))
PASSPHRASE = "correct horse battery"
HOST = "app.example.com"
KEYS = EncryptedText(b"k" * 12, b"sealed")
VALUE = "postgres://u:hunter2@db/x"


def state_with_secrets() -> State:
    machine = make_cluster()
    for number in range(2):
        nonce = bytes([number]) * 12
        value = VALUE if number else "an older one"
        assert not machine.submit(
            c.SetSecret("db", nonce, encrypt_secret_value(OLD_KEY, nonce, "db", value))
        )
    machine.deploy(spec("web"))
    key = encrypt_with_new_nonce(OLD_KEY, os.urandom, ACCOUNT_KEY_LABEL, "account key")
    assert not machine.submit(
        c.SetAcmeAccount(AcmeAccount(directory="https://ca/dir", url="ca/1", key=key))
    )
    assert not machine.submit(
        c.BeginCertificateOrder(HOST, AcmeOrder(url="ca/2", account="ca/1", key=KEYS))
    )
    pair = EncryptedText(b"p" * 12, encrypt_secret_value(OLD_KEY, b"p" * 12, HOST, "chain and key"))
    assert not machine.submit(
        c.StoreCertificate(host=HOST, order="ca/2", pair=pair, begins_ms=1, ends_ms=2)
    )
    return machine.state


@pytest.fixture(scope="module")
def backup_bytes() -> bytes:
    """Create the backup once, because key derivation takes a third of a second."""
    return create_backup(state_with_secrets(), OLD_KEY, PASSPHRASE, os.urandom)


@pytest.fixture(scope="module")
def opened_backup(backup_bytes: bytes) -> DecryptedBackup:
    return decrypt_backup(backup_bytes, PASSPHRASE)


async def test_backup_restores_into_cluster_with_another_key(
    opened_backup: DecryptedBackup,
) -> None:
    ledger, replica = memory_ledger()
    await ledger.propose_command(c.InitCluster("new", "t", "0" * 64))
    index, restored = await restore_backup(ledger, opened_backup, NEW_KEY, os.urandom)
    assert index == ledger.state.index
    assert restored.cluster == "test"
    versions = ledger.state.secrets["db"].versions
    assert [v.version for v in versions] == [1, 2]
    assert decrypt_secret_value(NEW_KEY, "db", versions[1]) == VALUE
    assert decrypt_secret_value(NEW_KEY, "db", versions[0]) == "an older one"
    assert not any(b"hunter2" in entry for entry in replica.entries)


async def test_restore_keeps_certificates_and_pauses_their_renewal(
    opened_backup: DecryptedBackup,
) -> None:
    ledger, _ = memory_ledger()
    await ledger.propose_command(c.InitCluster("new", "t", "0" * 64))
    await restore_backup(ledger, opened_backup, NEW_KEY, os.urandom)
    pair = ledger.state.certificates[HOST].pair
    assert pair is not None
    assert decrypt_secret_value(NEW_KEY, HOST, pair) == "chain and key"
    assert ledger.state.acme is not None
    assert is_paused_by_restore(ledger.state)


async def test_large_restore_is_split_into_entries_below_size_limit() -> None:
    machine = make_cluster()
    for number in range(8):
        name, value, nonce = f"s{number}", os.urandom(60_000).hex(), os.urandom(12)
        assert not machine.submit(
            c.SetSecret(name, nonce, encrypt_secret_value(OLD_KEY, nonce, name, value))
        )
    ledger, replica = memory_ledger()
    await restore_backup(
        ledger,
        DecryptedBackup(OLD_KEY, extract_backup_contents(machine.state)),
        NEW_KEY,
        os.urandom,
    )
    assert len(replica.entries) > 4
    assert max(map(len, replica.entries)) < 256 * 1024
    assert ledger.state.secrets.keys() == machine.state.secrets.keys()


def test_backup_file_hides_secrets_and_shows_cluster_name(backup_bytes: bytes) -> None:
    for text in (b"hunter2", b"web", OLD_KEY, OLD_KEY.hex().encode()):
        assert text not in backup_bytes
    assert backup_bytes.startswith(MAGIC)
    assert b'"cluster":"test"' in backup_bytes


def test_wrong_passphrase_and_damaged_file_give_different_errors(backup_bytes: bytes) -> None:
    with pytest.raises(Unprocessable, match="wrong passphrase"):
        decrypt_backup(backup_bytes, PASSPHRASE + "!")
    for offset in (len(MAGIC) + 2, len(MAGIC) + 40, len(backup_bytes) // 2, len(backup_bytes) - 1):
        damaged = bytearray(backup_bytes)
        damaged[offset] ^= 1
        with pytest.raises(Unprocessable, match="damaged"):
            decrypt_backup(bytes(damaged), PASSPHRASE)
    with pytest.raises(Unprocessable, match="damaged"):
        decrypt_backup(backup_bytes[:-1], PASSPHRASE)
    with pytest.raises(Unprocessable, match="not a cluster backup"):
        decrypt_backup(b"something else", PASSPHRASE)


@given(st.binary(max_size=300))
@settings(max_examples=100)
def test_arbitrary_bytes_are_rejected_as_backup(data: bytes) -> None:
    for candidate in (data, MAGIC + data):
        with pytest.raises(Unprocessable):
            decrypt_backup(candidate, PASSPHRASE)


@pytest.mark.parametrize("passphrase", ["", "short", "x" * 2000])
def test_backup_requires_valid_passphrase(passphrase: str) -> None:
    with pytest.raises(Unprocessable, match="passphrase"):
        create_backup(state_with_secrets(), OLD_KEY, passphrase, os.urandom)


async def test_restore_into_non_empty_cluster_is_rejected(opened_backup: DecryptedBackup) -> None:
    ledger, replica = memory_ledger()
    await ledger.propose_command(c.PutSource(Source(name="mine", url="file:///x")))
    with pytest.raises(Conflict, match="source mine"):
        await restore_backup(ledger, opened_backup, NEW_KEY, os.urandom)
    assert len(replica.entries) == 1


async def test_services_run_again_after_restore(tmp_path: Path) -> None:
    """A deploy in one cluster leads to containers in another, started by the heal loop."""
    (tmp_path / "old").mkdir()
    (tmp_path / "new").mkdir()
    async with virtual_time_world(tmp_path / "old") as old:
        await old.has_ended(await old.deploy(service("web", replicas=3), service("api")))
        data = create_backup(old.ledger.state, OLD_KEY, PASSPHRASE, os.urandom)
        before = old.ledger.state
    async with virtual_time_world(tmp_path / "new", nodes=2) as new:
        await restore_backup(new.ledger, decrypt_backup(data, PASSPHRASE), NEW_KEY, os.urandom)
        async with asyncio.timeout(60):
            state = await new.ledger.wait_until(
                lambda s: sum(a.live and a.status == "healthy" for a in s.allocations.values()) == 4
            )
        assert state.specs == before.specs
        for name, count in (("web", 3), ("api", 1)):
            running = [a for a in state.active_allocs_of_service(name) if a.live]
            assert sorted(a.slot for a in running) == list(range(count))
            assert all(a.revision == before.services[name].live for a in running)
            assert all(a.routed for a in running)
            assert state.services[name].vip == before.services[name].vip
        assert len(new.containers()) == 4
        # The restored cluster accepts a normal deploy.
        done = await new.has_ended(await new.deploy(service("web", replicas=2, user="7")))
        assert done.outcome == "deployed"


def test_unusable_header_is_rejected_despite_a_valid_checksum(backup_bytes: bytes) -> None:
    fields, _ = json.JSONDecoder().raw_decode(backup_bytes[len(MAGIC) + 4 :].decode("latin-1"))
    for header, message in (
        (fields | {"cluster": "x" * cluster_backup.MAX_HEADER_BYTES}, "header is too long"),
        ({}, "cannot read its header"),
        (fields | {"n": 2}, "encryption format"),
        (fields | {"nonce": ""}, "encryption format"),
        (fields | {"salt": ""}, "encryption format"),
    ):
        encoded = json.dumps(header).encode()
        data = MAGIC + len(encoded).to_bytes(4, "big") + encoded
        with pytest.raises(Unprocessable, match=message):
            decrypt_backup(data + hashlib.sha256(data).digest(), PASSPHRASE)


def test_oversized_backup_is_neither_read_nor_written(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cluster_backup, "SCRYPT_N", 2)  # makes the key derivation fast
    state = state_with_secrets()
    data = create_backup(state, OLD_KEY, PASSPHRASE, os.urandom)
    monkeypatch.setattr(cluster_backup, "MAX_CONTENTS_BYTES", 100)
    with pytest.raises(Unprocessable, match="cannot read the backup: "):
        decrypt_backup(data, PASSPHRASE)
    monkeypatch.setattr(cluster_backup, "MAX_CLUSTER_STATE_BYTES", 100)
    with pytest.raises(Unprocessable, match="the backup is too large"):
        decrypt_backup(data, PASSPHRASE)
    with pytest.raises(Conflict, match="exceeds the limit"):
        create_backup(state, OLD_KEY, PASSPHRASE, os.urandom)

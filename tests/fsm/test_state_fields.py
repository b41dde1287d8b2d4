"""A cluster backup carries every setting: no field of the state is left out by accident."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from random import Random
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from reconciler.api.server.app import CALLS
from reconciler.executor.leader.cluster_backup import (
    DecryptedBackup,
    _reencrypt_secrets,
    restore_backup,
)
from reconciler.fsm import commands as c
from reconciler.fsm import state_records as r
from reconciler.fsm.backup_contents import (
    RECORD_FIELDS,
    RESTORED_REASON,
    STATE_FIELDS,
    BackupContents,
    decode_backup_contents,
    encode_backup_contents,
    extract_backup_contents,
    fingerprint_settings,
    iter_carried_fields,
)
from reconciler.fsm.cluster_file import AppliedClusterFile
from reconciler.fsm.cluster_restore import ClusterRestore
from reconciler.fsm.secret_encryption import decrypt_secret_value, encrypt_with_new_nonce
from reconciler.fsm.state import State
from reconciler.versioned_structs import FORMAT
from tests.fsm.generated_states import generate, map_encrypted
from tests.fsm.machine import FsmDriver, make_cluster, make_service
from tests.support.fake_replica import memory_ledger

OLD_KEY, BACKUP_KEY, NEW_KEY = (bytes([number]) * 32 for number in (1, 2, 3))
CARRIED = [name for name, _ in iter_carried_fields()]


def test_every_field_of_the_state_has_a_row() -> None:
    assert set(State.__struct_fields__) - set(STATE_FIELDS) == set(), (
        "add a row to STATE_FIELDS in fsm/backup_contents.py: carried, or dropped with a reason"
    )
    assert set(STATE_FIELDS) <= set(State.__struct_fields__)
    metadata = {"cluster", "index", "time_ms", "format", "running_sources"}
    assert set(BackupContents.__struct_fields__) - metadata == set(CARRIED)


@pytest.mark.parametrize("kind", RECORD_FIELDS, ids=lambda kind: kind.__name__)
def test_every_field_of_a_record_that_is_carried_in_part_has_a_row(kind: Any) -> None:
    assert set(kind.__struct_fields__) == set(RECORD_FIELDS[kind]), (
        "add a row to RECORD_FIELDS in fsm/backup_contents.py"
    )


# -- any state survives a backup and a restore ---------------------------------------------------


def list_labels(state: State) -> list[str]:
    """Return all names with which the cluster encrypts values, as associated data."""
    fixed = (r.STORE_PASSWORD_LABEL, r.STORE_KEY_LABEL, r.ACCOUNT_KEY_LABEL)
    return [*fixed, *state.secrets, *state.certificates]


def generate_state(random: Random) -> State:
    """Return a generated state whose records refer to each other, and whose secrets decrypt."""
    state: State = generate(State, random)

    def seal(label: str) -> Callable[[object], r.EncryptedText]:
        return lambda _: encrypt_with_new_nonce(OLD_KEY, random.randbytes, label, f"of {label}")

    ((name, service),), ((task_name, task),) = state.services.items(), state.tasks.items()
    ((digest, image),), ((secret_name, secret),) = state.images.items(), state.secrets.items()
    ((host, certificate),), (token,) = state.certificates.items(), state.tokens.values()
    ((volume_name, volume),), (source,) = state.volumes.items(), state.sources.values()
    revision = replace(
        service.revisions[0], number=service.live, spec_hash=min(state.specs), digest=digest
    )
    held = replace(volume.recovery, status="held")
    (deploy,) = state.deploys.values()
    change = replace(map_encrypted(deploy.secrets[0], seal(secret_name)), name=secret_name)
    origin = replace(deploy.origin, source=source.name)
    deploy = replace(
        deploy, id="d-7", outcome="deployed", origin=origin, secrets=(change,), watch_until_ms=0
    )
    handover = replace(deploy.handover, until_ms=0, heir="")
    deploy = replace(deploy, handover=handover, replaced_versions=None, inherited={})
    assert state.store is not None
    return replace(
        state,
        deploys={deploy.id: deploy},
        services={name: replace(service, vip="10.97.0.9", revisions=(revision,))},
        tasks={task_name: replace(task, spec_hash=min(state.task_specs))},
        images={digest: replace(image, digest=digest)},
        tokens={token.id: replace(token, role="deploy", issuer="")},
        volumes={volume_name: replace(volume, name=volume_name, preview="", recovery=held)},
        backups={volume_name: next(iter(state.backups.values()))},
        sources={source.name: source},
        secrets={secret_name: replace(map_encrypted(secret, seal(secret_name)), name=secret_name)},
        certificates={host: map_encrypted(certificate, seal(host))},
        acme=map_encrypted(state.acme, seal(r.ACCOUNT_KEY_LABEL)),
        store=replace(
            state.store,
            password=seal(r.STORE_PASSWORD_LABEL)(None),
            key=seal(r.STORE_KEY_LABEL)(None),
        ),
    )


def decrypt_all(state: State, field: str, key: bytes) -> Any:
    """Return a field of the state with each encrypted text replaced by its plaintext."""

    def decrypt(value: Any) -> r.EncryptedText:
        for label in list_labels(state):
            try:
                return r.EncryptedText(b"", decrypt_secret_value(key, label, value).encode())
            except Exception:  # noqa: BLE001 - it has another label
                continue
        raise AssertionError(f"an encrypted value in State.{field} cannot be decrypted")

    return map_encrypted(getattr(state, field), decrypt)


def each(**changes: Any) -> Callable[[dict[str, Any]], dict[str, Any]]:
    return lambda records: {name: replace(record, **changes) for name, record in records.items()}


def only(*fields: str) -> Callable[[dict[str, Any]], dict[str, Any]]:
    return lambda records: {
        name: [getattr(record, field) for field in fields] for name, record in records.items()
    }


COMPARED_PARTS: dict[str, Callable[[Any], Any]] = {
    "services": lambda services: {
        name: replace(s, revisions=tuple(replace(item, deploy="") for item in s.revisions))
        for name, s in services.items()
    },
    "tasks": each(deploy="", last_due_ms=0, next_due_ms=0),
    "sources": lambda sources: {
        name: replace(
            s,
            status="suspended",
            reason=RESTORED_REASON,
            since_ms=0,
            hold=replace(s.hold, release="", deploy=""),
            redeploy_index=bool(s.redeploy_index),
            sync_requests=(),
        )
        for name, s in sources.items()
    },
    "deploys": lambda deploys: [
        replace(d, id="", key="", reverts="", reverted_by="", hold=None, removed=len(d.removed))
        for d in deploys.values()
    ],
    "tokens": each(used_ms=0),
    "images": each(nodes=()),
    "repositories": each(nodes=()),
    "certificates": only("pair", "directory", "begins_ms", "ends_ms"),
    "backups": only("location", "secret", "snapshots"),
    "nodes": lambda nodes: [node.labels for node in nodes.values()],
    "volumes": lambda volumes: {
        name: (record.recovery.node, record.size_bytes, record.environment, record.project)
        for name, record in volumes.items()
    },
}
"""What must be equal after a restore, for the fields that do not come back exactly."""


async def restore_elsewhere(state: State) -> State:
    """Back up a state, and restore it under another key onto a node with the old one's name."""
    saved = _reencrypt_secrets(extract_backup_contents(state), OLD_KEY, BACKUP_KEY, os.urandom)
    backup = DecryptedBackup(BACKUP_KEY, decode_backup_contents(encode_backup_contents(saved)))
    ledger, _ = memory_ledger()
    await ledger.propose_command(
        c.RegisterNode(
            name=min(state.nodes),
            number=1,
            api="127.0.0.1:1",
            agent="127.0.0.1:2",
            cpu_milli=1,
            memory_bytes=1,
            format=FORMAT,
        )
    )
    await restore_backup(ledger, backup, NEW_KEY, os.urandom, ClusterRestore())
    return ledger.state


@given(st.integers())
@settings(max_examples=10)
def test_every_carried_field_is_equal_after_a_restore_under_another_key(seed: int) -> None:
    before = generate_state(Random(seed))
    after = asyncio.run(restore_elsewhere(before))
    assert not any(source.sync_requests for source in after.sources.values())
    for field in CARRIED:
        assert getattr(before, field) != getattr(State(), field), field
        compared = COMPARED_PARTS.get(field, lambda value: value)
        assert compared(decrypt_all(after, field, NEW_KEY)) == compared(
            decrypt_all(before, field, OLD_KEY)
        ), f"State.{field} differs after a restore"


# -- every setting starts a backup -----------------------------------------------------------------

SEALED = r.EncryptedText(b"n" * 12, b"sealed")
FOLDER = r.HostFolder(name="media", path="/mnt/media", nodes=("node-1",), workloads=("web",))
ACCOUNT = r.AcmeAccount(directory="https://ca.test/dir", url="https://ca.test/1", key=SEALED)
SET_SECRET = c.SetSecret("key", b"n" * 12, b"sealed")
SET_ACCESS_RULE = c.ConfigureWebUi(
    r.UiSettings(access=(r.AccessRule(groups=("team",), grant=r.Grant(rule="a", no_exec=True)),))
)
CREATE_TOKEN = c.CreateToken(r.Token(id="t-ada", sha256="9" * 64, name="ada"))
SET_GATES = c.SetReleaseGates("app", r.ReleaseGates(approval=True))
SET_PREVIEWS = c.SetPreviews("app", r.PreviewSettings(host="*.preview.test"))
SET_MIRRORS = c.SetRegistryMirrors("docker.io", ("https://mirror.test",))
SET_STORE = c.SetBackupStore(r.BackupStore(location="/mnt/backups", password=SEALED))

SETTINGS: dict[str, tuple[c.AnyCommand, ...]] = {
    "PUT /v1/store": (SET_STORE,),
    "DELETE /v1/store": (SET_STORE, c.SetBackupStore(None)),
    "PUT /v1/certificates": (c.SetAcmeAccount(ACCOUNT),),
    "DELETE /v1/certificates": (c.SetAcmeAccount(ACCOUNT), c.SetAcmeAccount(None)),
    "PUT /v1/folders/{name}": (c.RegisterHostFolder(FOLDER),),
    "DELETE /v1/folders/{name}": (c.RegisterHostFolder(FOLDER), c.UnregisterHostFolder("media")),
    "PUT /v1/registries/{name}": (SET_MIRRORS,),
    "DELETE /v1/registries/{name}": (SET_MIRRORS, c.SetRegistryMirrors("docker.io", ())),
    "PUT /v1/nodes/{id}/labels/{label}": (c.LabelNode("node-1", "gpu"),),
    "DELETE /v1/nodes/{id}/labels/{label}": (
        c.LabelNode("node-1", "gpu"),
        c.LabelNode("node-1", "gpu", off=True),
    ),
    "PUT /v1/secrets/{name}": (SET_SECRET,),
    "DELETE /v1/secrets/{name}": (SET_SECRET, c.DeleteSecret("key")),
    "PUT /v1/secrets/{name}/source": (SET_SECRET, c.AssignSecretToSource("key", "app")),
    "POST /v1/sources/{name}/webhook": (replace(SET_SECRET, name="git.app.webhook"),),
    "POST /v1/sources": (c.PutSource(r.Source(name="other", url="file:///other")),),
    "DELETE /v1/sources/{name}": (c.RemoveSource("app"),),
    "POST /v1/sources/{name}/suspend": (c.RecordSourcePoll(name="app", status="suspended"),),
    "PUT /v1/sources/{name}": (
        c.UpdateSource(
            source=r.Source(name="app", url="file:///app", poll_ms=1_000),
            settings=("poll_ms",),
            preview_secret_ref="",
            summary="poll",
        ),
    ),
    "PUT /v1/sources/{name}/gates": (SET_GATES,),
    "DELETE /v1/sources/{name}/gates": (SET_GATES, c.SetReleaseGates("app", None, SET_GATES.gates)),
    "PUT /v1/sources/{name}/previews": (SET_PREVIEWS,),
    "DELETE /v1/sources/{name}/previews": (SET_PREVIEWS, c.SetPreviews("app", None)),
    "POST /v1/tokens": (CREATE_TOKEN,),
    "DELETE /v1/tokens/{id}": (CREATE_TOKEN, c.RevokeToken("t-ada")),
    "POST /v1/revocation": (CREATE_TOKEN, c.RevokeToken("t-ada")),
    "PUT /v1/cluster-file": (
        c.ApplyClusterFile((), AppliedClusterFile(settings={"cluster": {}}, sha256="1"), ""),
    ),
    "PUT /v1/pages": (c.ConfigureWebUi(r.UiSettings(host="mill.test")),),
    "PUT /v1/access-rules/{name}": (SET_ACCESS_RULE,),
    "DELETE /v1/access-rules/{name}": (SET_ACCESS_RULE, c.ConfigureWebUi(r.UiSettings())),
}
"""For each admin call that stores a setting, commands of which the last is the one it proposes."""

ACTIONS = {
    "POST /v1/rebuild",
    "POST /v1/restore",
    "POST /v1/restore/finish",
    "POST /v1/store/restore",
    "POST /v1/store/restore-volumes",
    "POST /v1/services/{name}/rollback-with-data",
    "POST /v1/volumes/{name}/recover",
    "POST /v1/volumes/{name}/backup",
    "POST /v1/volumes/{name}/restore",
    "POST /v1/volumes/{name}/verify",
    "POST /v1/volumes/{name}/keep",
    "POST /v1/volumes/{name}/move",
    "POST /v1/volumes/{name}/cancel",
    "DELETE /v1/volumes/{name}",
    "POST /v1/certificates/{host}/renew",
    "POST /v1/images/prune",
    "DELETE /v1/repositories/{name}",
    "POST /v1/join",
    "POST /v1/encryption",
    "POST /v1/nodes/{id}/drain",
    "POST /v1/nodes/{id}/undrain",
    "DELETE /v1/nodes/{id}",
}
"""The admin calls that act on this cluster's machines or data, and store nothing to carry."""


def test_every_admin_call_is_a_setting_or_an_action() -> None:
    writes = {f"{e.method} {e.path}" for e in CALLS if e.role == "admin" and e.method != "GET"}
    assert writes == SETTINGS.keys() | ACTIONS, "add the new call to SETTINGS or ACTIONS"


def make_cluster_with_source() -> FsmDriver:
    machine = make_cluster()
    machine.deploy(make_service("web"))
    assert not machine.submit(c.PutSource(r.Source(name="app", url="file:///app")))
    return machine


@pytest.mark.parametrize("call", SETTINGS)
def test_admin_call_that_stores_a_setting_changes_the_backup(call: str) -> None:
    machine = make_cluster_with_source()
    for command in SETTINGS[call]:
        before = fingerprint_settings(machine.state)
        assert not machine.submit(command)
    assert fingerprint_settings(machine.state) != before


def test_routine_activity_does_not_change_the_backup() -> None:
    machine = make_cluster_with_source()
    assert not machine.submit(CREATE_TOKEN)
    before = fingerprint_settings(machine.state)
    for command in (
        c.RecordTokenUse(("t-ada",)),
        c.SetNodeStatus("node-2", "down"),
        c.RecordSourcePoll(name="app", status="unreachable", reason="timeout"),
        c.CreateToken(r.Token(id="t-j", sha256="8" * 64, role="join", uses=1, expires_ms=1 << 60)),
        c.CreateToken(r.Token(id="t-s", sha256="7" * 64, issuer="id", expires_ms=1 << 60)),
    ):
        assert not machine.submit(command)
    assert fingerprint_settings(machine.state) == before

"""Write a cluster backup as one passphrase-encrypted file, and restore it into an empty cluster.

The cluster key never leaves the nodes. Each secret is re-encrypted with a backup key that is stored
in the file, and a restore re-encrypts it with the new cluster's key. So the file and its passphrase
are enough to recover from a total loss.

File format: MAGIC, the header's length (4 bytes, big-endian), the header (plaintext JSON), then
AES-256-GCM (NIST SP 800-38D) of zlib of msgpack `_BackupPayload`, then the SHA-256 of all preceding
bytes. The header is the associated data, and the key is scrypt (RFC 7914) of the passphrase. The
checksum distinguishes a damaged file from a wrong passphrase. The hosted git repositories follow;
see `backup_packs.py`.
"""

from __future__ import annotations

import asyncio
import hashlib
import struct
import zlib
from collections.abc import AsyncGenerator, Callable, Mapping
from contextlib import aclosing
from ipaddress import IPv4Address, IPv4Network
from itertools import count

import msgspec
from msgspec.structs import replace

from reconciler.errors import Conflict, Unprocessable
from reconciler.executor.leader.backup_packs import PackFraming, PackReader, write_packs
from reconciler.executor.storage.git_repository_store import split_into_chunks
from reconciler.executor.storage.hosted_git_repositories import HostedRepositories
from reconciler.fsm.apply_restore import restore_conflict_reason
from reconciler.fsm.backup_contents import (
    MAX_CLUSTER_STATE_BYTES,
    BackupContents,
    backup_digest,
    decode_backup_contents,
    encode_backup_contents,
    extract_backup_contents,
    list_settings_missing_from,
    reencrypt_backup_contents,
    suspend_sources_without_history,
)
from reconciler.fsm.cluster_restore import ClusterRestore
from reconciler.fsm.commands import RestoreState
from reconciler.fsm.deploy_receipts import latest_receipt_chain_hash
from reconciler.fsm.node_versions import check_all_nodes_support_format
from reconciler.fsm.secret_encryption import (
    KEY_BYTES,
    NONCE_BYTES,
    EncryptedValue,
    decrypt_file_data,
    decrypt_secret_value,
    derive_passphrase_key,
    encrypt_file_data,
    encrypt_with_new_nonce,
)
from reconciler.fsm.state import State
from reconciler.fsm.state_records import (
    BackupStore,
    EncryptedText,
    HostedRepository,
    Service,
    Token,
)
from reconciler.ledger.replicated_state import Ledger
from reconciler.net.addresses import ClusterAddressPlan
from reconciler.plan.backups.images import workloads_whose_image_has_no_backup
from reconciler.versioned_structs import (
    DECODE_ERRORS,
    VersionedStruct,
    added_in_format,
    ignorable_by_older_nodes,
    min_data_format_version_for,
)

MAGIC = b"mill backup 1\n"
MAX_CONTENTS_BYTES = 256 << 20
"""The limit after decompression, because a small file can expand enormously."""
MAX_HEADER_BYTES = 64 << 10
RESTORE_CHUNK_BYTES = 192 << 10
"""The size of one RestoreState chunk: below the limits of a log entry and a transport frame."""
MIN_PASSPHRASE_CHARS = 12
MAX_PASSPHRASE_CHARS = 1024
SALT_BYTES = 16
SCRYPT_N, SCRYPT_R, SCRYPT_P = 1 << 16, 8, 2
"""Each guess costs 64 MiB and about 0.3 s (OWASP's second recommendation, for small machines)."""

_LENGTH_PREFIX = struct.Struct(">I")
_SHA256_BYTES = 32
_GCM_TAG_BYTES = 16
_DAMAGED_HINT = "use another copy of the backup"

RandomBytes = Callable[[int], bytes]

FROM_FILE = ClusterRestore(tokens_omitted="a file may hold tokens that were revoked since")


class ClusterBackupHeader(VersionedStruct, frozen=True, kw_only=True):
    """The unencrypted header of a cluster backup.

    `time_ms`: the log's time at `index`.
    `without`: repositories whose contents are not included.
    `receipts`: the hash of the last receipt.
    `without_image`: workloads whose image was in no backup store, and so cannot start in another
    cluster.
    """

    cluster: str
    index: int
    time_ms: int
    salt: bytes
    nonce: bytes
    n: int
    r: int
    p: int
    without: tuple[str, ...] = ignorable_by_older_nodes(())
    receipts: str = ignorable_by_older_nodes("")
    without_image: tuple[str, ...] = ignorable_by_older_nodes(())
    sealed_bytes: int = added_in_format(23, 0)
    """The size of the encrypted payload, if repositories follow the checksum."""


class _BackupPayload(VersionedStruct, frozen=True):
    """The encrypted part of a cluster backup file: the backup key and the cluster's state.

    Before 0.23.0, `packs` held a git pack of each repository's branches and tags.
    """

    key: bytes
    contents: bytes
    packs: dict[str, bytes] = added_in_format(4, {})
    framing: PackFraming | None = added_in_format(23, None)


class DecryptedBackup(msgspec.Struct, frozen=True):
    """A backup decrypted with its passphrase. Its secrets are still encrypted with `key`.

    `empty_repositories` had commits that this backup cannot bring back. `read_all` yields the whole
    backup, whose repositories begin at `state_bytes`.
    """

    key: bytes
    contents: BackupContents
    packs: dict[str, bytes] = {}
    empty_repositories: tuple[str, ...] = ()
    framing: PackFraming | None = None
    state_bytes: int = 0
    read_all: Callable[[], AsyncGenerator[bytes]] = lambda: split_into_chunks(b"")


def check_passphrase(passphrase: str) -> None:
    """Raise Unprocessable if the passphrase is empty, too short or too long."""
    if not passphrase:
        raise Unprocessable(
            "a passphrase is required, because a backup contains every secret",
            hint="enter one when mill backup prompts for it, or use --passphrase-file",
        )
    if not MIN_PASSPHRASE_CHARS <= len(passphrase) <= MAX_PASSPHRASE_CHARS:
        raise Unprocessable(
            f"invalid backup passphrase length: {len(passphrase)} characters",
            hint=f"use {MIN_PASSPHRASE_CHARS} to {MAX_PASSPHRASE_CHARS} characters",
        )


async def export_backup(
    state: State,
    repositories: HostedRepositories | None,
    cluster_key: bytes,
    passphrase: str,
    random: RandomBytes,
    *,
    is_for_store: bool = False,
) -> tuple[bytes, AsyncGenerator[bytes]]:
    """Return a backup's state, and the repositories that follow it."""
    names = await repositories.list_intact(state) if repositories else ()
    framing = PackFraming(names, random(KEY_BYTES), b"" if is_for_store else random(KEY_BYTES))

    def export(name: str) -> AsyncGenerator[bytes]:
        assert repositories is not None, "it has listed the name"
        return repositories.export(state.repositories[name])

    data = await asyncio.to_thread(
        create_backup, state, cluster_key, passphrase, random, framing if names else None
    )
    return data, write_packs(framing, export)


def create_backup(
    state: State,
    cluster_key: bytes,
    passphrase: str,
    random: RandomBytes,
    framing: PackFraming | None = None,
) -> bytes:
    """Return the start of a backup file. This takes about one second of CPU time.

    `framing` names the hosted git repositories that follow; any other is restored empty.
    Raises DecryptionError if a secret cannot be decrypted.
    """
    check_passphrase(passphrase)
    backup_key = random(KEY_BYTES)
    names = framing.names if framing else ()
    backup_contents = extract_backup_contents(state)
    without = tuple(
        name
        for name, repository in backup_contents.repositories.items()
        if repository.refs and name not in names
    )
    backup_contents = _reencrypt_secrets(
        replace(
            backup_contents,
            repositories={
                name: replace(repository, refs=()) if name in without else repository
                for name, repository in backup_contents.repositories.items()
            },
        ),
        cluster_key,
        backup_key,
        random,
    )
    payload = _BackupPayload(backup_key, encode_backup_contents(backup_contents), framing=framing)
    packed = zlib.compress(msgspec.msgpack.encode(payload))
    header = ClusterBackupHeader(
        cluster=state.cluster,
        index=state.index,
        time_ms=state.time_ms,
        salt=random(SALT_BYTES),
        nonce=random(NONCE_BYTES),
        n=SCRYPT_N,
        r=SCRYPT_R,
        p=SCRYPT_P,
        without=without,
        receipts=latest_receipt_chain_hash(state.receipts),
        without_image=tuple(workloads_whose_image_has_no_backup(state)),
        sealed_bytes=len(packed) + _GCM_TAG_BYTES if framing else 0,
    )
    header_json = msgspec.json.encode(header)
    prefix = MAGIC + _LENGTH_PREFIX.pack(len(header_json)) + header_json
    sealed = encrypt_file_data(_derive_key(passphrase, header), header.nonce, prefix, packed)
    if len(prefix) + len(sealed) + _SHA256_BYTES > MAX_CLUSTER_STATE_BYTES:
        raise Conflict(
            f"cannot create the backup: {len(sealed) >> 20} MiB exceeds the limit of "
            f"{MAX_CLUSTER_STATE_BYTES >> 20} MiB",
            hint="keep large content out of manifests and secrets",
        )
    return prefix + sealed + hashlib.sha256(prefix + sealed).digest()


def decrypt_backup(data: bytes, passphrase: str) -> DecryptedBackup:
    """Verify and decrypt a backup. Raises Unprocessable if it is damaged or the passphrase is
    wrong.
    """
    header, payload_offset, end = _verify_and_parse_header(data)
    packed = decrypt_file_data(
        _derive_key(passphrase, header),
        header.nonce,
        data[:payload_offset],
        data[payload_offset:end],
    )
    if packed is None:
        raise Unprocessable(
            "cannot decrypt the backup: wrong passphrase",
            hint="use the passphrase that encrypted the backup of "
            f"{header.cluster} at index {header.index}",
        )
    inflate = zlib.decompressobj()
    try:
        plain = inflate.decompress(packed, MAX_CONTENTS_BYTES)
        sealed = msgspec.msgpack.decode(plain, type=_BackupPayload)
    except (zlib.error, *DECODE_ERRORS) as error:
        raise Unprocessable(
            f"cannot read the backup: {error}",
            hint="restore it with the version that wrote it, or use another backup file",
        ) from error
    contents = decode_backup_contents(sealed.contents)
    return DecryptedBackup(
        sealed.key,
        contents,
        sealed.packs,
        header.without,
        sealed.framing,
        end + _SHA256_BYTES,
        lambda: split_into_chunks(data),
    )


async def restore_repositories(
    backup: DecryptedBackup, repositories: HostedRepositories
) -> DecryptedBackup:
    """Store a backup's git repositories on this cluster's nodes, and record that in the backup."""
    nodes = {}
    async with aclosing(backup.read_all()) as chunks:
        framing = backup.framing or PackFraming((), b"")
        reader = PackReader(framing, chunks, backup.state_bytes)
        for name in (*backup.packs, *framing.names):
            pack = split_into_chunks(backup.packs[name]) if backup.packs else reader.read(name)
            if repository := backup.contents.repositories.get(name):
                nodes[name] = await repositories.restore_from_pack(repository, pack)
    return _assign_nodes(backup, nodes)


def _assign_nodes(backup: DecryptedBackup, nodes: Mapping[str, tuple[str, ...]]) -> DecryptedBackup:
    """Return a copy of the backup that records which nodes now store each git repository.

    `nodes` maps repository names to node names. A repository that no node stores becomes empty.
    """
    damaged = [name for name, holders in nodes.items() if not holders]

    def with_nodes(repository: HostedRepository) -> HostedRepository:
        holders = nodes.get(repository.name, ())
        refs = repository.refs if holders else ()
        return replace(repository, nodes=holders, refs=refs, lacks_intact_copy=False)

    return replace(
        backup,
        empty_repositories=(*backup.empty_repositories, *damaged),
        contents=replace(
            backup.contents,
            repositories={
                name: with_nodes(repository)
                for name, repository in backup.contents.repositories.items()
            },
        ),
    )


def check_cluster_is_empty(state: State) -> None:
    """Raise Conflict if the cluster has anything that a restore would replace."""
    if occupied := restore_conflict_reason(state):
        raise Conflict(
            f"{occupied}: a backup can only be restored into an empty cluster",
            hint="create a new cluster, and restore before deploying anything",
        )


async def restore_backup(
    ledger: Ledger,
    backup: DecryptedBackup,
    cluster_key: bytes,
    random: RandomBytes,
    origin: ClusterRestore = FROM_FILE,
    store: BackupStore | None = None,
) -> tuple[int, BackupContents]:
    """Restore a backup, and return the log index at which it is complete and the restored contents.
    `origin` says where the backup came from, and whether its tokens may return. `store` replaces
    the backup's own store, which may have had another address or key.

    Runs only on the leader. Raises Conflict, without changing anything, if the cluster is not
    empty.
    """
    state = ledger.state
    check_cluster_is_empty(state)
    contents = replace(
        _reencrypt_secrets(backup.contents, backup.key, cluster_key, random),
        services=_renumber_services(backup.contents.services, ClusterAddressPlan(state.prefix)),
        tokens={} if origin.tokens_omitted else _rename_tokens(backup.contents.tokens, state),
    )
    contents = suspend_sources_without_history(contents)
    if store is not None:
        contents = replace(contents, store=store)
    if state.drill:
        origin = replace(origin, tokens_omitted="a drill does not load them")
        contents = replace(
            contents, tokens={}, ui_settings=replace(contents.ui_settings, sign_in=None)
        )
    restore = replace(
        origin,
        cluster=contents.cluster,
        taken_ms=contents.time_ms,
        running_sources=contents.running_sources,
        tokens=tuple(contents.tokens),
        lacks=list_settings_missing_from(contents),
        empty_repositories=backup.empty_repositories,
    )
    check_all_nodes_support_format(
        min_data_format_version_for((contents, restore)), state, "the backup"
    )
    data = encode_backup_contents(contents)
    name = backup_digest(data)
    chunks = [
        data[offset : offset + RESTORE_CHUNK_BYTES]
        for offset in range(0, len(data), RESTORE_CHUNK_BYTES)
    ]
    index = 0
    for number, chunk in enumerate(chunks):
        is_last = number == len(chunks) - 1
        index = await ledger.propose_command(
            RestoreState(name, number, len(chunks), chunk, restore if is_last else None)
        )
    return index, contents


def _renumber_services(
    services: dict[str, Service], addresses: ClusterAddressPlan
) -> dict[str, Service]:
    """Give the services new virtual addresses if this cluster has another `--cidr`."""
    network = IPv4Network(addresses.service_network)
    if all(not s.vip or IPv4Address(s.vip) in network for s in services.values()):
        return services
    numbers = (number for number in count(1) if number & 255 not in (0, 255))
    return {
        name: replace(service, vip=addresses.service_address(next(numbers)))
        for name, service in services.items()
    }


def _rename_tokens(tokens: Mapping[str, Token], state: State) -> dict[str, Token]:
    """Return the tokens that this cluster lacks, under unused ids. The first token of every cluster
    has the same id.
    """
    known = {token.sha256 for token in state.tokens.values()}
    renamed = (
        replace(token, id=f"{token.id}-{token.sha256[:6]}") if token.id in state.tokens else token
        for token in tokens.values()
        if token.sha256 not in known
    )
    return {token.id: token for token in renamed}


def _verify_and_parse_header(data: bytes) -> tuple[ClusterBackupHeader, int, int]:
    """Verify the file's checksum, and return its header and the bounds of the encrypted payload."""
    if not data.startswith(MAGIC):
        raise Unprocessable(
            "the file is not a cluster backup", hint="create one with: mill backup FILE"
        )
    body = len(MAGIC) + _LENGTH_PREFIX.size
    length = int.from_bytes(data[len(MAGIC) : body])
    if length > MAX_HEADER_BYTES:
        raise Unprocessable("the backup is damaged: its header is too long", hint=_DAMAGED_HINT)
    try:
        header = msgspec.json.decode(data[body : body + length], type=ClusterBackupHeader)
    except DECODE_ERRORS as error:
        raise Unprocessable(
            f"the backup is damaged: cannot read its header: {error}", hint=_DAMAGED_HINT
        ) from error
    end = body + length + header.sealed_bytes if header.sealed_bytes else len(data) - _SHA256_BYTES
    if end > MAX_CLUSTER_STATE_BYTES:
        raise Unprocessable(
            f"the backup is too large: its state has {end >> 20} MiB",
            hint=f"use a backup with at most {MAX_CLUSTER_STATE_BYTES >> 20} MiB of state",
        )
    if hashlib.sha256(data[:end]).digest() != data[end : end + _SHA256_BYTES]:
        raise Unprocessable(
            "the backup is damaged: its checksum does not match", hint=_DAMAGED_HINT
        )
    # Accept only known scrypt parameters, or a crafted file could exhaust the node's memory.
    if (
        (header.n, header.r, header.p) != (SCRYPT_N, SCRYPT_R, SCRYPT_P)
        or len(header.nonce) != NONCE_BYTES
        or len(header.salt) != SALT_BYTES
    ):
        raise Unprocessable(
            "the backup uses an encryption format that this version does not support",
            hint="restore it with the version that wrote it, or a newer one",
        )
    return header, body + length, end


def _derive_key(passphrase: str, header: ClusterBackupHeader) -> bytes:
    return derive_passphrase_key(passphrase, header.salt, n=header.n, r=header.r, p=header.p)


def _reencrypt_secrets(
    backup_contents: BackupContents, old_key: bytes, new_key: bytes, random: RandomBytes
) -> BackupContents:
    def reencrypt(name: str, encrypted: EncryptedValue) -> EncryptedText:
        return encrypt_with_new_nonce(
            new_key, random, name, decrypt_secret_value(old_key, name, encrypted)
        )

    return reencrypt_backup_contents(backup_contents, reencrypt)

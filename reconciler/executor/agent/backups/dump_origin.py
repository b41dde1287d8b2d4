"""Record how a dump was made, in its snapshot's tags, and compare that with a restore's manifest.

A restore must know which of the service's values changed since the backup, also in another cluster
or service. The tags therefore hold a digest of each value, keyed with the store's password.
"""

from __future__ import annotations

import hmac
from collections.abc import Mapping
from dataclasses import dataclass, field

from reconciler.executor.agent.backups.restic import ResticSnapshot
from reconciler.executor.agent.container_secrets import list_container_secrets
from reconciler.executor.rpc.messages import (
    EncryptedSecret,
    StartRequest,
    VolumeBackupRequest,
    VolumeRestoreRequest,
)
from reconciler.fsm.secret_encryption import decrypt_secret_value

MAX_PASSWORD_BYTES = 1024
"""A longer value is a script or a certificate, and is slow to compare with a password hash."""
_VALUES_TAG_PREFIX = "values-"
_BUILT_IN_TAG = "built-in"


@dataclass(frozen=True, repr=False)
class DumpOrigin:
    """The relation between a dump and the service that loads it.

    `values`: the service's variables, files and secrets, by name. `changed_values`: those that it
    did not have at the backup. `is_built_in`: whether `dump` made the backup, or None if unknown.
    `secrets`: the service's secrets, by the nonce that identifies their version.
    """

    values: Mapping[str, bytes] = field(default_factory=dict)
    changed_values: frozenset[bytes] = frozenset()
    is_built_in: bool | None = None
    is_other_environment: bool = False
    secrets: Mapping[bytes, bytes] = field(default_factory=dict)


def build_origin_tags(
    request: VolumeBackupRequest, cluster_key: bytes, store_password: str
) -> tuple[str, ...]:
    """Return the tags of a new dump, or () if the request does not describe its container."""
    if not request.env:
        return ()
    pairs = (
        f"{_digest(store_password, name.encode())}:{_digest(store_password, value)}"
        for name, value in _decrypt_values(request, cluster_key).items()
    )
    values_tag = _VALUES_TAG_PREFIX + ".".join(pairs)
    return (values_tag, _BUILT_IN_TAG) if request.is_built_in_dump else (values_tag,)


def read_dump_origin(
    request: VolumeRestoreRequest, snapshot: ResticSnapshot, cluster_key: bytes, store_password: str
) -> DumpOrigin:
    """Compare a restore's service with the one that made the snapshot."""
    values = _decrypt_values(request.trial, cluster_key) if request.trial else {}
    tag = next((tag for tag in snapshot.tags if tag.startswith(_VALUES_TAG_PREFIX)), "")
    saved = dict(pair.partition(":")[::2] for pair in tag[len(_VALUES_TAG_PREFIX) :].split("."))

    def has_changed(name: str, value: bytes) -> bool:
        if not tag:  # Before 0.13.0, so any later deploy may have changed it.
            return not 0 < request.deployed_ms < snapshot.started_at_ms
        previous = saved.get(_digest(store_password, name.encode()))
        # A new name may hold an old value, as after a change to POSTGRES_PASSWORD_FILE.
        return _digest(store_password, value) not in ([previous] if previous else saved.values())

    return DumpOrigin(
        values,
        frozenset(value for name, value in values.items() if has_changed(name, value)),
        _BUILT_IN_TAG in snapshot.tags if tag else None,
        request.is_other_environment,
        {
            secret.nonce: value
            for secret in (list_container_secrets(request.trial) if request.trial else ())
            if (value := values.get(f"secret {secret.name}"))
        },
    )


def _decrypt_values(container: StartRequest | VolumeBackupRequest, key: bytes) -> dict[str, bytes]:
    """Return each variable, file and secret of a container that could be a password."""
    values = {file.path: file.data for file in container.files if file.data}
    templates = {variable.key: variable.value for variable in container.env}
    templates |= {file.path: file.content for file in container.files if not file.data}
    for name, parts in templates.items():
        values[name] = b""
        for part in parts:
            if isinstance(part, EncryptedSecret):
                values[f"secret {part.name}"] = decrypt_secret_value(key, part.name, part).encode()
                values[name] += values[f"secret {part.name}"]
            else:
                values[name] += part.text.encode(errors="surrogatepass")
    return {
        name: value.rstrip(b"\n")
        for name, value in values.items()
        if len(value) <= MAX_PASSWORD_BYTES
    }


def _digest(store_password: str, data: bytes) -> str:
    return hmac.digest(store_password.encode(), data, "sha256")[:6].hex()

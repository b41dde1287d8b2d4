"""The API calls for the backup store, and for backups of the cluster and of volumes."""

from __future__ import annotations

from typing import Annotated

from reconciler.api.calls import Call, Header, Query, RawCall, Route, Stream
from reconciler.api.types.answers import DeletedResourceResponse
from reconciler.api.types.progress import ProgressEventData
from reconciler.api.types.rebuilds import RebuildRequest, RebuildResponse
from reconciler.api.types.volumes import (
    BackupPasswordResponse,
    BackupStoreResponse,
    ClusterRestoreResponse,
    FinishRestoreResponse,
    SetBackupStoreRequest,
    SetBackupStoreResponse,
)

PASSPHRASE_HEADER = "mill-passphrase"  # noqa: S105
"""The passphrase is not in the query, because proxies log that."""
MAX_FILE_BYTES = 4 << 30
"""An uploaded file is held in memory. A restore from the store streams, and has no limit."""
_BackupId = Annotated[str, Query("ID or ID prefix of a backup (default: the newest)")]


class DownloadClusterBackup(RawCall, frozen=True):
    """Download a cluster backup, encrypted with the Mill-Passphrase header."""

    route = Route(
        "GET",
        "/v1/backup",
        role="admin",
        right="secrets",
        download_media_type="application/octet-stream",
        headers=(
            Header(
                "passphrase",
                PASSPHRASE_HEADER,
                "backup passphrase",
                "Passphrase that encrypts the backup, percent-encoded",
            ),
        ),
    )
    passphrase: str


class RestoreClusterFromFile(Call[ClusterRestoreResponse], frozen=True):
    """Restore a backup file into an empty cluster; its sources are suspended."""

    route = Route(
        "POST",
        "/v1/restore",
        role="admin",
        upload_media_type="application/octet-stream",
        max_body_bytes=MAX_FILE_BYTES,
        headers=(
            Header(
                "passphrase",
                PASSPHRASE_HEADER,
                "backup passphrase",
                "Passphrase that decrypts the backup, percent-encoded",
            ),
        ),
    )
    body: bytes
    passphrase: str


class ShowBackupStore(Call[BackupStoreResponse], frozen=True):
    """Get the backup location."""

    route = Route("GET", "/v1/store", role="read")


class SetBackupStore(Call[SetBackupStoreResponse], frozen=True):
    """Set the backup location."""

    route = Route("PUT", "/v1/store", role="admin", right="secrets")
    body: SetBackupStoreRequest


class ShowBackupStorePassword(Call[BackupPasswordResponse], frozen=True):
    """Read the password that encrypts the backups."""

    route = Route("GET", "/v1/store/password", role="admin", served_by="lead", right="secrets")


class UnsetBackupStore(Call[DeletedResourceResponse], frozen=True):
    """Unset the backup location."""

    route = Route("DELETE", "/v1/store", role="admin")


class RestoreClusterFromStore(Call[ClusterRestoreResponse], frozen=True):
    """Restore a cluster backup from the backup store into an empty cluster."""

    route = Route("POST", "/v1/store/restore", role="admin")
    at: _BackupId = ""
    cluster: Annotated[
        str, Query("Name of the cluster to restore; optional if the store has only one")
    ] = ""
    no_tokens: Annotated[bool, Query("Omit the backup's tokens", is_audited=True)] = False


class FinishRestore(Call[FinishRestoreResponse], frozen=True):
    """Resume the alarms, log exports, certificate renewal and sources of a restored cluster."""

    route = Route("POST", "/v1/restore/finish", role="admin")


class RebuildCluster(Call[RebuildResponse], frozen=True):
    """Rebuild a whole cluster from a backup store, or run a drill; repeating it resumes."""

    route = Route("POST", "/v1/rebuild", role="admin", right="secrets")
    body: RebuildRequest


class ShowRebuild(Call[RebuildResponse], frozen=True):
    """Get the progress or result of the cluster's rebuild or drill."""

    route = Route("GET", "/v1/rebuild", role="admin", served_by="lead", audit_exempt=True)


class BackUpVolume(Stream[ProgressEventData], frozen=True):
    """Back up a volume now."""

    route = Route(
        "POST", "/v1/volumes/{name}/backup", role="admin", streams="backup", idempotent=True
    )
    name: str


class RestoreVolume(Stream[ProgressEventData], frozen=True):
    """Restore a volume from a backup."""

    route = Route(
        "POST", "/v1/volumes/{name}/restore", role="admin", streams="backup", idempotent=True
    )
    name: str
    at: _BackupId = ""
    from_: Annotated[
        str | None, Query("Another volume whose backup to restore; that volume is unchanged")
    ] = None
    allow_unsafe: Annotated[
        str,
        Query(
            "This volume's name, to let workers and schedules run on another stack's data",
            is_audited=True,
        ),
    ] = ""


class RestoreLostVolume(Stream[ProgressEventData], frozen=True):
    """Mark the data on a lost node as lost, and hold the volume until it is restored."""

    route = Route(
        "POST", "/v1/volumes/{name}/recover", role="admin", streams="backup", idempotent=True
    )
    name: str


class RestoreAllVolumes(Stream[ProgressEventData], frozen=True):
    """Restore all held volumes."""

    route = Route(
        "POST", "/v1/store/restore-volumes", role="admin", streams="backup", idempotent=True
    )


class VerifyVolumeBackup(Stream[ProgressEventData], frozen=True):
    """Verify a backup by restoring it to a temporary location."""

    route = Route(
        "POST", "/v1/volumes/{name}/verify", role="admin", streams="backup", idempotent=True
    )
    name: str
    at: _BackupId = ""

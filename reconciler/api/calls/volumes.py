"""The API calls for volumes."""

from __future__ import annotations

from typing import Annotated

from reconciler.api.calls import Call, Header, ProjectParam, Query, Route, Stream
from reconciler.api.types.answers import DeletedResourceResponse
from reconciler.api.types.progress import ProgressEventData
from reconciler.api.types.volume_work import CancelledVolumeWorkResponse
from reconciler.api.types.volumes import AdoptedVolumeResponse, VolumeList, VolumeResponse

# These are headers, because older nodes reject an unknown query parameter.
_RESTORE_FROM_HEADER = Header(
    "restore_from",
    "mill-restore-from",
    "volume name",
    "Another volume whose backup the client is about to restore into this one",
)
RECONNECT_HEADER = Header(
    "reconnect",
    "mill-reconnect",
    "reconnect",
    "Set by a client whose stream broke, so that its request restarts no cancelled move",
)


class ListVolumes(Call[VolumeList], frozen=True):
    """List volumes with their nodes and usage."""

    route = Route("GET", "/v1/volumes", role="read", served_by="lead")
    project: ProjectParam = ""


class ShowVolume(Call[VolumeResponse], frozen=True):
    """Get a volume with its copies and backups."""

    route = Route(
        "GET", "/v1/volumes/{name}", role="read", served_by="lead", headers=(_RESTORE_FROM_HEADER,)
    )
    name: str
    restore_from: str = ""


class DeleteVolume(Call[DeletedResourceResponse], frozen=True):
    """Delete a volume's data, or an old copy by its directory name."""

    route = Route("DELETE", "/v1/volumes/{name}", role="admin", idempotent=True)
    name: str
    lost: Annotated[
        bool,
        Query("Mark the data on a lost node as lost, and restore its newest backup if it has one"),
    ] = False
    empty: Annotated[bool, Query("With `lost`, start empty even if there is a backup")] = False


class KeepOrphanedData(Call[AdoptedVolumeResponse], frozen=True):
    """Create a volume from data that a container wrote outside any volume."""

    route = Route("POST", "/v1/volumes/{name}/keep", role="admin")
    name: str
    as_: Annotated[str, Query("Name of the volume (default: the service's own volume)")] = ""


class MoveVolume(Stream[ProgressEventData], frozen=True):
    """Move a volume to another node."""

    route = Route(
        "POST", "/v1/volumes/{name}/move", role="admin", streams="move", headers=(RECONNECT_HEADER,)
    )
    name: str
    to: Annotated[str, Query("Target node (default: any node with enough capacity)")] = ""
    reconnect: str = ""


class CancelVolumeWork(Call[CancelledVolumeWorkResponse], frozen=True):
    """Cancel a volume's backup, verification, restore or move."""

    route = Route("POST", "/v1/volumes/{name}/cancel", role="admin", idempotent=True)
    name: str

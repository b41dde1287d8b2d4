"""The messages about rescues: files that a removed container wrote outside its volumes."""

from __future__ import annotations

from reconciler.executor.containerd.rescue_record import Rescue, WrittenDatabase
from reconciler.executor.rpc.peer_client import RpcMethod
from reconciler.versioned_structs import VersionedStruct

MAX_LISTED_CONFLICTS = 1000


class MergeRescueRequest(VersionedStruct, frozen=True, kw_only=True, since=18):
    """A request to add the files of a rescue on `node` to the volume directory `folder`.

    `source` and `target` are subdirectories of the rescue and of the volume. With `new_folder`, the
    volume stays unchanged: a copy of that name gets the files, and its databases are replaced.
    """

    term: int
    rescue: Rescue
    node: str
    address: str
    folder: str
    source: tuple[str, ...] = ()
    target: tuple[str, ...] = ()
    new_folder: str = ""
    adds_databases: bool = True
    """False if several rescues have a database, so that the user must choose one."""


class MergeRescueResponse(VersionedStruct, frozen=True, kw_only=True, since=18):
    """The number of added files, and the paths below `source` that were left out.

    `databases` are the conflicts that `new_folder` would resolve. File names need not be UTF-8.
    """

    added: int
    conflicts: tuple[bytes, ...]
    databases: tuple[bytes, ...]


class DeleteRescueRequest(VersionedStruct, frozen=True, kw_only=True, since=18):
    """A request to delete a rescue's files below `source`, except for the paths in `spared`."""

    term: int
    id: str
    source: tuple[str, ...] = ()
    spared: tuple[bytes, ...] = ()


class DeleteRescueResponse(VersionedStruct, frozen=True, since=18):
    """The confirmation that the files are deleted."""


class FindDatabasesRequest(VersionedStruct, frozen=True, kw_only=True, since=22):
    """A request for the databases that a running container has outside its volumes."""

    alloc: str


class FindDatabasesResponse(VersionedStruct, frozen=True, kw_only=True, since=22):
    """The databases that the search has found within its limits."""

    databases: tuple[WrittenDatabase, ...] = ()


FIND_DATABASES_RPC = RpcMethod(
    "FindDatabases", FindDatabasesRequest, FindDatabasesResponse, streaming=False
)
MERGE_RESCUE_RPC = RpcMethod(
    "MergeRescue", MergeRescueRequest, MergeRescueResponse, streaming=False, leader_only=True
)
DELETE_RESCUE_RPC = RpcMethod(
    "DeleteRescue", DeleteRescueRequest, DeleteRescueResponse, streaming=False, leader_only=True
)

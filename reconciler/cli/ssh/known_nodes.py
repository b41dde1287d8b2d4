"""What a client knows about a cluster's nodes: their status, and their SSH destinations."""

from __future__ import annotations

import time
from collections.abc import Callable
from http import HTTPStatus
from pathlib import Path

import msgspec

from reconciler.api.calls.cluster import ShowStatus
from reconciler.api.calls.join import DownloadClusterCa
from reconciler.api.calls.tokens import ShowCallerToken
from reconciler.api.types.rows import ClusterStatusResponse
from reconciler.cli.api_requests import run_with_client, send_call
from reconciler.cli.contexts import contexts_file_path
from reconciler.cli.settings import CliSettings
from reconciler.errors import MillError
from reconciler.util.files import write_private_file

POLL_INTERVAL_S = 0.5
LEADER_TIMEOUT_S = 20.0
"""Long enough for an election, or for the restart of a cluster's only agent."""
READY_TIMEOUT_S = 120.0
"""How long a node may take to become ready. Most need a few seconds."""


def wait_for_status(
    settings: CliSettings,
    timeout_s: float = LEADER_TIMEOUT_S,
    is_reached: Callable[[ClusterStatusResponse], bool] = lambda _: True,
) -> ClusterStatusResponse:
    """Return the cluster's status once `is_reached` accepts it, or else the last one.

    Only a leader confirms a status. Raises MillError if there is none at the end.
    """
    deadline = time.monotonic() + timeout_s
    while True:
        is_late = time.monotonic() > deadline
        try:
            status = send_call(settings, ShowStatus()).value
            if is_late or is_reached(status):
                return status
        except MillError as error:
            if is_late or error.status != HTTPStatus.SERVICE_UNAVAILABLE:
                raise
        time.sleep(POLL_INTERVAL_S)


def require_admin(settings: CliSettings, action: str) -> None:
    """Raise MillError before a server is changed, if the cluster would refuse a later step."""
    role = send_call(settings, ShowCallerToken()).value.role
    if role != "admin":
        error = MillError(f"cannot {action} with the role {role}", hint="use a token of role admin")
        error.status = HTTPStatus.FORBIDDEN
        raise error


def download_ca(settings: CliSettings) -> str:
    """Return the CA's certificate, which identifies a cluster even behind a tunnel."""
    pem = run_with_client(settings, lambda client: client.download(DownloadClusterCa()))
    return pem.decode().strip()


def load_destinations(cluster: str) -> dict[str, str]:
    """Return the SSH destination of each node that this computer has set up or upgraded."""
    return _load_all_destinations().get(cluster, {})


def save_destination(cluster: str, node: str, destination: str) -> None:
    destinations = _load_all_destinations()
    destinations.setdefault(cluster, {})[node] = destination
    write_private_file(_destinations_path(), msgspec.json.format(msgspec.json.encode(destinations)))


def _destinations_path() -> Path:
    """Return a file of its own, because a command that uses --address has no context."""
    return contexts_file_path().with_name("destinations.json")


def _load_all_destinations() -> dict[str, dict[str, str]]:
    path = _destinations_path()
    try:
        return msgspec.json.decode(path.read_bytes(), type=dict[str, dict[str, str]])
    except FileNotFoundError:
        return {}
    except msgspec.DecodeError as error:
        raise MillError(
            f"cannot read the nodes' SSH destinations: {error}",
            at=str(path),
            hint="correct the file or remove it",
        ) from error

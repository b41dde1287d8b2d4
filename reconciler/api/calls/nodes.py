"""The API calls for nodes, and for encryption between them."""

from __future__ import annotations

from typing import Annotated

from reconciler.api.calls import Call, Header, Query, Route, Stream
from reconciler.api.calls.volumes import RECONNECT_HEADER
from reconciler.api.types.answers import DeletedResourceResponse
from reconciler.api.types.progress import ProgressEventData
from reconciler.api.types.rows import (
    NodeForecastList,
    NodeList,
    NodeResponse,
    NodeTrafficEncryptionResponse,
)


class ListNodes(Call[NodeList], frozen=True):
    """List nodes."""

    route = Route("GET", "/v1/nodes", role="read")


class ListNodeForecasts(Call[NodeForecastList], frozen=True):
    """List the services that could not move if a node failed."""

    route = Route("GET", "/v1/node-forecasts", role="read")
    drain: Annotated[bool, Query("Forecast a drain instead of a failure")] = False


SHUTDOWN_PREFIX = "volumes="
# A header, because older nodes reject an unknown query parameter.
_SHUTDOWN_HEADER = Header(
    "shutdown",
    "mill-shutdown",
    "shutdown",
    f"Set by an agent whose machine shuts down: `{SHUTDOWN_PREFIX}` and the volumes that may move, "
    "separated by commas",
)
_LEAVE_HEADER = Header(
    "leave",
    "mill-leave",
    "leave",
    "Set by `mill leave`: also wait until other nodes have the node's repositories and images",
)


class DrainNode(Stream[ProgressEventData], frozen=True):
    """Drain a node."""

    route = Route(
        "POST",
        "/v1/nodes/{id}/drain",
        role="admin",
        streams="drain",
        headers=(_SHUTDOWN_HEADER, _LEAVE_HEADER, RECONNECT_HEADER),
    )
    id: str
    timeout: Annotated[str, Query("Timeout for the drain, such as 10m", is_duration=True)] = ""
    shutdown: str = ""
    leave: str = ""
    reconnect: str = ""


class ConfigureEncryption(Call[NodeTrafficEncryptionResponse], frozen=True):
    """Enable encryption between nodes, or rotate its keys."""

    route = Route("POST", "/v1/encryption", role="admin")
    off: Annotated[
        bool, Query("Keep the traffic unencrypted; only possible before encryption is enabled")
    ] = False


class UndrainNode(Call[NodeResponse], frozen=True):
    """Undrain a node so that it accepts allocations again."""

    route = Route("POST", "/v1/nodes/{id}/undrain", role="admin")
    id: str


class RemoveNode(Call[DeletedResourceResponse], frozen=True):
    """Remove a node that has no allocations."""

    route = Route("DELETE", "/v1/nodes/{id}", role="admin")
    id: str


class LabelNode(Call[NodeResponse], frozen=True):
    """Label a node."""

    route = Route("PUT", "/v1/nodes/{id}/labels/{label}", role="admin")
    id: str
    label: str


class UnlabelNode(Call[NodeResponse], frozen=True):
    """Remove a label from a node."""

    route = Route("DELETE", "/v1/nodes/{id}/labels/{label}", role="admin")
    id: str
    label: str

"""The delta xDS protocol: `DeltaXdsStream` is the state machine, and `AdsServer` does the I/O.

It is level-triggered: the desired resources are compared with those that Envoy has, and the
difference is sent in an order that leaves no dangling reference (make before break):

- Additions: secrets, filters, clusters, endpoints, listeners, routes, each after the ACKs of those
  before it.
- Withdrawals: endpoints that leave a cluster with nothing to serve. A route may be moving away.
- Removals: listeners, then clusters, once all additions are accepted. Envoy then unsubscribes from
  endpoints, routes and secrets itself.

https://www.envoyproxy.io/docs/envoy/latest/api-docs/xds_protocol#incremental-xds
"""

from __future__ import annotations

import asyncio
import fcntl
import itertools
import os
import re
from collections.abc import AsyncIterator, Mapping
from operator import is_not
from pathlib import Path
from typing import Any, NamedTuple

import grpc
import grpc.aio
import msgspec
import structlog
from envoy.service.discovery.v3 import discovery_pb2
from google.protobuf import any_pb2

from reconciler.edge.envoy.prompt_close import PROMPT_CLOSE_NAME, remove_filters
from reconciler.errors import Conflict
from reconciler.util.asyncio_helpers import completes_within

log = structlog.get_logger()

_TYPE_URL_PREFIX = "type.googleapis.com/"
CDS = _TYPE_URL_PREFIX + "envoy.config.cluster.v3.Cluster"
EDS = _TYPE_URL_PREFIX + "envoy.config.endpoint.v3.ClusterLoadAssignment"
LDS = _TYPE_URL_PREFIX + "envoy.config.listener.v3.Listener"
RDS = _TYPE_URL_PREFIX + "envoy.config.route.v3.RouteConfiguration"
SDS = _TYPE_URL_PREFIX + "envoy.extensions.transport_sockets.tls.v3.Secret"
ECDS = _TYPE_URL_PREFIX + "envoy.config.core.v3.TypedExtensionConfig"

ADD_ORDER = (SDS, ECDS, CDS, EDS, LDS, RDS)
REMOVE_ORDER = (LDS, CDS)

_MODULE_ERROR_RE = re.compile(r"dynamic[ _]?module|mill\.answers", re.I)
"""Matches Envoy's rejection of a resource whose module, or the extension for it, is unusable."""
_MAX_REASON_CHARS = 400
"""Envoy repeats the reason for every cluster."""


class SerializedXdsResource(NamedTuple):
    """An Envoy configuration (xDS) resource, serialized into a protobuf `Any` and versioned by a
    hash of its bytes.

    `any_version_ok`: any version that Envoy already has will do. `fallback`: the same resource for
    an Envoy that cannot load its dynamic module. `is_withdrawal`: as an update, it is sent after
    the routes.
    """

    version: str
    body: Any
    any_version_ok: bool = False
    fallback: SerializedXdsResource | None = None
    is_withdrawal: bool = False

    def is_already_served_by(self, version: str | None) -> bool:
        """Return True if an Envoy that has `version` does not need this resource sent."""
        return version == self.version or (self.any_version_ok and version is not None)


SHARED_LISTENER_SUFFIX = "+"
"""The name suffix of listeners that briefly share a port in a handover (`supervisor.py`)."""

XdsResources = Mapping[str, Mapping[str, SerializedXdsResource]]
"""Resources by type URL and name. Envoy keeps its resources of an omitted type. A set is never
modified after it is published.
"""


class _Subscription(msgspec.Struct):
    """Envoy's subscription to one resource type, and the version that was sent for each name."""

    wildcard: bool
    versions: dict[str, str]
    needs_initial_response: bool
    names: set[str] = msgspec.field(default_factory=set)
    stale: tuple[str, ...] | None = None
    """The names whose desired version has not been sent, or None if that must be recomputed."""
    compared: Mapping[str, SerializedXdsResource] = {}
    """The desired resources at the time of the last comparison."""
    candidates: set[str] = msgspec.field(default_factory=set)
    """The names that were stale then, or whose version or subscription has changed since."""

    def set_version(self, name: str, version: str | None) -> None:
        """Record which version of a resource was sent to Envoy. None means that Envoy lacks it."""
        self.candidates.add(name)
        if version is None:
            self.versions.pop(name, None)
        else:
            self.versions[name] = version

    def find_stale_names(self, desired: Mapping[str, SerializedXdsResource]) -> tuple[str, ...]:
        """Return the names of the subscribed resources that must be sent."""
        if desired is not self.compared:
            is_new = map(is_not, map(self.compared.get, desired), desired.values(), strict=False)
            self.candidates.update(itertools.compress(desired, is_new))
            self.compared = desired
        self.candidates = {
            name
            for name in self.candidates
            if name in desired
            and (self.wildcard or name in self.names)
            and not desired[name].is_already_served_by(self.versions.get(name))
        }
        if self.wildcard and len(self.candidates) > 1:
            return tuple(filter(self.candidates.__contains__, desired))
        return tuple(sorted(self.candidates))


class _ResourceBatch(NamedTuple):
    kind: str
    names: tuple[str, ...]
    is_withdrawal: bool = False


def _without_prompt_close(listener: SerializedXdsResource) -> SerializedXdsResource:
    if PROMPT_CLOSE_NAME.encode() not in listener.body.value:
        return listener
    body = any_pb2.Any(type_url=LDS, value=remove_filters(listener.body.value))
    return listener._replace(version=f"{listener.version}-plain", body=body)


class DeltaXdsStream:
    """The state of one xDS stream. After `receive` or `set_desired_resources`, send
    `pop_pending_responses()`.

    At most one pushed response per type is unacknowledged, so responses cannot pile up.
    """

    def __init__(self, desired: XdsResources) -> None:
        self._desired = desired
        self._subscriptions: dict[str, _Subscription] = {}
        self._pending: dict[str, _ResourceBatch] = {}
        self._rejected: dict[tuple[str, str], str] = {}
        self._requested: list[_ResourceBatch] = []
        self._rewarmed: set[str] = set()
        self._nonces = itertools.count(1)
        self.module_error = ""
        """Why this Envoy cannot load one of the modules. It then runs without both."""
        self._predates_prompt_close = False

    def set_desired_resources(self, desired: XdsResources) -> None:
        """Set the resources that Envoy should have.

        Resources that it rejected earlier are retried, because a port may be free by now.
        """
        if self.module_error and CDS in desired:
            clusters = {name: packed.fallback or packed for name, packed in desired[CDS].items()}
            desired = {**desired, CDS: clusters}
        if (self.module_error or self._predates_prompt_close) and LDS in desired:
            listeners = {name: _without_prompt_close(item) for name, item in desired[LDS].items()}
            desired = {**desired, LDS: listeners}
        # Envoy would acknowledge a secret that it has rejected before, but not serve it.
        has_same_secrets = all(
            desired.get(SDS, {}).get(name) == self._desired.get(SDS, {}).get(name)
            for kind, name in self._rejected
            if kind == SDS
        )
        self._desired = desired
        for kind, name in list(self._rejected):
            if kind != SDS or not has_same_secrets:
                self._subscriptions[kind].set_version(name, None)
                del self._rejected[kind, name]
        for subscription in self._subscriptions.values():
            subscription.stale = None

    @property
    def rejection_messages(self) -> tuple[str, ...]:
        """Envoy's error messages for rejected resources, sorted and without duplicates."""
        return tuple(sorted(set(self._rejected.values())))

    @property
    def rejected_kinds(self) -> frozenset[str]:
        """The type URLs of the rejected resources."""
        return frozenset(kind for kind, _ in self._rejected)

    @property
    def are_all_updates_acknowledged(self) -> bool:
        """True if Envoy has accepted or rejected every desired resource and nothing is left to
        send.
        """
        return (
            not self._pending
            and not self._requested
            and self._is_fully_subscribed()
            and self._next_addition() is None
            and self._next_removal() is None
        )

    def receive(self, request: Any) -> None:
        """Process a DeltaDiscoveryRequest: a subscription, an ACK, a NACK, or a combination."""
        kind: str = request.type_url
        if request.node.HasField("metadata") and PROMPT_CLOSE_NAME not in request.node.metadata:
            # It is about to be replaced, and a new filter would end its connections sooner.
            self._predates_prompt_close = True
            self.set_desired_resources(self._desired)
        if request.response_nonce:
            self._acknowledge(request)
        first = kind not in self._subscriptions
        if first:
            # Clusters and listeners are wildcard subscriptions. An Envoy that has none yet waits
            # for a response, even an empty one.
            wildcard = kind in (CDS, LDS)
            versions = dict(request.initial_resource_versions)
            self._subscriptions[kind] = _Subscription(wildcard, versions, wildcard and not versions)
        subscription = self._subscriptions[kind]
        if request.resource_names_subscribe or request.resource_names_unsubscribe:
            subscription.stale = None
        names = [name for name in request.resource_names_subscribe if name != "*"]
        for name in request.resource_names_unsubscribe:
            subscription.names.discard(name)
            subscription.set_version(name, None)
            self._rejected.pop((kind, name), None)
        if names:
            self._subscribe(kind, subscription, names, first=first)

    def pop_pending_responses(self) -> list[Any]:
        """Return the responses that may be sent now, in order, and mark them as sent."""
        responses = []
        requested = self._requested
        self._requested = []
        for batch in requested:
            if batch.kind == RDS and self._is_pending_through(EDS):
                self._requested.append(batch)
            else:
                responses += self._respond_to_subscription(batch)
        addition = self._next_addition()
        if addition is not None:
            in_flight = {sent.kind for sent in self._pending.values()}
            position = len(ADD_ORDER) if addition.is_withdrawal else ADD_ORDER.index(addition.kind)
            before = ADD_ORDER[: position + 1]
            return (
                responses
                if in_flight.intersection(before)
                else [*responses, *self._addition_responses(addition)]
            )
        removal = self._next_removal()
        # After a reconnect, Envoy's resources are known only once it has subscribed to them.
        if removal is None or self._pending or self._requested or not self._is_fully_subscribed():
            return responses
        return [*responses, self._build_response(removal.kind, (), removal.names)]

    def _is_fully_subscribed(self) -> bool:
        """Return True if Envoy has subscribed to all desired resources.

        After a rejection it may never do so (such as for a rejected listener's routes), and the
        existing subscriptions count as complete.
        """
        return {CDS, LDS} <= self._subscriptions.keys() and (
            bool(self._rejected)
            or all(
                self._desired.get(kind, {}).keys() <= self._subscribed_names(kind)
                for kind in (SDS, ECDS, EDS, RDS)
            )
        )

    def _is_pending_through(self, kind: str) -> bool:
        """Return True if a resource of this type, or of a type that is sent before it, is unsent or
        not yet acknowledged by Envoy.
        """
        before = ADD_ORDER[: ADD_ORDER.index(kind) + 1]
        addition = self._next_addition()
        return (addition is not None and addition.kind in before) or any(
            sent.kind in before for sent in self._pending.values()
        )

    def _subscribed_names(self, kind: str) -> set[str]:
        subscription = self._subscriptions.get(kind)
        return subscription.names if subscription else set()

    def _acknowledge(self, request: Any) -> None:
        sent = self._pending.pop(request.response_nonce, None)
        if sent is None or not request.HasField("error_detail"):
            return
        reason: str = request.error_detail.message
        if sent.kind in (CDS, LDS) and not self.module_error and _MODULE_ERROR_RE.search(reason):
            self.module_error = reason[:_MAX_REASON_CHARS]
            # Envoy may have accepted some of these resources. Send all of them again as changes.
            for name in sent.names:
                self._subscriptions[sent.kind].set_version(name, "")
            self.set_desired_resources(self._desired)
            return
        for name in sent.names:
            self._rejected[sent.kind, name] = reason

    def _subscribe(
        self, kind: str, subscription: _Subscription, names: list[str], *, first: bool
    ) -> None:
        """Record subscriptions, and queue a response for the resources that Envoy lacks.

        These skip the usual order because an object is warming; only routes wait for their
        clusters. Resources that Envoy already has after a reconnect are updated in order.
        """
        for name in names:
            resubscribed = name in subscription.names
            subscription.names.add(name)
            subscription.candidates.add(name)
            # Resend on a repeated subscription, or if the cluster changed before EDS was
            # subscribed.
            if (resubscribed and not first) or (kind == EDS and name in self._rewarmed):
                subscription.set_version(name, None)
        if kind == EDS:
            self._rewarmed.difference_update(names)
        missing = tuple(name for name in names if name not in subscription.versions)
        if missing:
            self._requested.append(_ResourceBatch(kind, missing))

    def _respond_to_subscription(self, requested: _ResourceBatch) -> list[Any]:
        """Build the response with the requested resources that Envoy lacks.

        Unknown names are reported as removed, or the object that needs them would wait until its
        timeout.
        """
        desired = self._desired.get(requested.kind, {})
        versions = self._subscriptions[requested.kind].versions
        present = tuple(
            name
            for name in requested.names
            if name in desired and not desired[name].is_already_served_by(versions.get(name))
        )
        absent = tuple(name for name in requested.names if name not in desired)
        return [self._build_response(requested.kind, present, absent)] if present or absent else []

    def _next_addition(self) -> _ResourceBatch | None:
        withdrawals = None
        for kind in ADD_ORDER:
            subscription = self._subscriptions.get(kind)
            if subscription is None:
                continue
            if subscription.stale is None:
                subscription.stale = subscription.find_stale_names(self._desired.get(kind, {}))
            names = subscription.stale
            if kind == EDS and names:
                withdrawals = _ResourceBatch(kind, names, is_withdrawal=True)
                names = tuple(
                    name
                    for name in names
                    if name not in subscription.versions
                    or not self._desired[EDS][name].is_withdrawal
                )
            if names or subscription.needs_initial_response:
                return _ResourceBatch(kind, names)
        return withdrawals

    def _next_removal(self) -> _ResourceBatch | None:
        for kind in REMOVE_ORDER:
            subscription = self._subscriptions.get(kind)
            versions = subscription.versions if subscription else {}
            desired = self._desired.get(kind, versions)
            if not versions.keys() <= desired.keys():
                return _ResourceBatch(kind, tuple(name for name in versions if name not in desired))
        return None

    def _addition_responses(self, addition: _ResourceBatch) -> list[Any]:
        """Build the responses for an addition, sending a changed cluster together with its
        endpoints.

        The cluster warms again and is acknowledged only afterwards, but Envoy does not request its
        endpoints again.
        """
        versions = self._subscriptions[addition.kind].versions
        rewarmed = [name for name in addition.names if name in versions]
        # Envoy applies removals first, so the new listener can inherit the address and socket.
        renamed = (
            tuple(
                n + SHARED_LISTENER_SUFFIX
                for n in addition.names
                if n + SHARED_LISTENER_SUFFIX in versions
            )
            if addition.kind == LDS
            else ()
        )
        responses = [self._build_response(addition.kind, addition.names, renamed)]
        if addition.kind != CDS or not rewarmed:
            return responses
        endpoints = self._subscriptions.get(EDS)
        if endpoints is None:
            self._rewarmed.update(rewarmed)
            return responses
        desired = self._desired.get(EDS, {})
        names = tuple(name for name in rewarmed if name in endpoints.names and name in desired)
        return [*responses, self._build_response(EDS, names, ())] if names else responses

    def _build_response(self, kind: str, present: tuple[str, ...], absent: tuple[str, ...]) -> Any:
        subscription = self._subscriptions[kind]
        subscription.needs_initial_response = False
        subscription.stale = None
        desired = self._desired.get(kind, {})
        nonce = str(next(self._nonces))
        response = discovery_pb2.DeltaDiscoveryResponse(type_url=kind, nonce=nonce)
        for name in present:
            response.resources.add(
                name=name, version=desired[name].version, resource=desired[name].body
            )
            subscription.set_version(name, desired[name].version)
        response.removed_resources.extend(absent)
        for name in absent:
            subscription.set_version(name, None)
        self._pending[nonce] = _ResourceBatch(kind, present)
        return response


# -- the gRPC server, on a Unix socket in a root-only directory ------------------------------------

ACK_TIMEOUT_S = 5.0
"""How long a publication waits for Envoy. An unresponsive edge is then a warning."""

MAX_MESSAGE_BYTES = 64 << 20
"""One RouteConfiguration carries all hosts: 5000 of them take about 4 MB."""

STOP_GRACE_S = 0.2

_ALLOW_PINGS_OPTION = ("grpc.http2.max_ping_strikes", 0)
"""Envoy pings every 60 s (`process.py`). By default gRPC disconnects after more than two pings in
five idle minutes (gRFC A8), which made every idle Envoy reconnect again and again.
"""

_ADS_SERVICE_NAME = "envoy.service.discovery.v3.AggregatedDiscoveryService"


class XdsPublishResult(msgspec.Struct, frozen=True):
    """The result of publishing resources to Envoy.

    `acked`: Envoy accepted all of them, or newer ones, before the timeout. `nacks`: its error
    messages; it keeps the last good version of a rejected resource.
    """

    index: int
    acked: bool
    nacks: tuple[str, ...] = ()
    connected: bool = True
    rejected_kinds: frozenset[str] = frozenset()

    @property
    def error(self) -> str:
        """A message that explains why Envoy has not accepted the published resources, or "" if it
        has.
        """
        if self.nacks:
            return "Envoy rejected the configuration: " + "; ".join(self.nacks)
        if not self.connected:
            return "Envoy is not connected"
        return (
            ""
            if self.acked
            else (f"Envoy did not acknowledge the configuration within {ACK_TIMEOUT_S:g} s")
        )


class AdsServer:
    """The gRPC server that sends configuration to one Envoy over xDS.

    When Envoy accepts the newest published configuration, older ones count as accepted too.
    """

    def __init__(self) -> None:
        self._desired: XdsResources = {}
        self._index = -1
        self._stream: DeltaXdsStream | None = None
        self._outbox: asyncio.Queue[Any | None] = asyncio.Queue()
        self._progress = asyncio.Event()
        self._server: grpc.aio.Server | None = None
        self._lock: int | None = None
        self._dir_fd: int | None = None

    async def start(self, socket_path: Path, index: int, resources: XdsResources) -> None:
        """Open the socket and serve the initial resources.

        They are required up front, because an empty response would make Envoy drop every listener.
        Raises Conflict if another process serves this socket.
        """
        self._desired = resources
        self._index = index
        self._lock_directory(socket_path)
        server = grpc.aio.server(
            options=[
                ("grpc.max_send_message_length", MAX_MESSAGE_BYTES),
                ("grpc.max_receive_message_length", MAX_MESSAGE_BYTES),
                _ALLOW_PINGS_OPTION,
            ]
        )
        method = grpc.stream_stream_rpc_method_handler(
            self._serve_stream,
            request_deserializer=discovery_pb2.DeltaDiscoveryRequest.FromString,
            response_serializer=discovery_pb2.DeltaDiscoveryResponse.SerializeToString,
        )
        server.add_generic_rpc_handlers(
            (
                grpc.method_handlers_generic_handler(
                    _ADS_SERVICE_NAME, {"DeltaAggregatedResources": method}
                ),
            )
        )
        # Unix socket paths are limited to 107 bytes, so go through the directory's descriptor.
        server.add_insecure_port(f"unix:/proc/self/fd/{self._dir_fd}/{socket_path.name}")
        await server.start()
        self._server = server

    async def stop(self) -> None:
        """Close the socket. Envoy keeps its current configuration."""
        if self._server is not None:
            self._send(None)
            await self._server.stop(STOP_GRACE_S)
            self._server = None
        for descriptor in (self._lock, self._dir_fd):
            if descriptor is not None:
                os.close(descriptor)
        self._lock = self._dir_fd = None

    @property
    def is_envoy_connected(self) -> bool:
        """True if Envoy's stream is open."""
        return self._stream is not None

    @property
    def envoy_module_load_error(self) -> str:
        """Why the connected Envoy runs without mill's modules; empty if it has them."""
        return self._stream.module_error if self._stream else ""

    async def publish_xds_resources(
        self, index: int, resources: XdsResources, timeout_s: float = ACK_TIMEOUT_S
    ) -> XdsPublishResult:
        """Set the desired resources, and wait until Envoy accepts or rejects them.

        Publishing the same resources again retries the rejected ones.
        """
        if index >= self._index:
            self._desired = resources
            self._index = index
            if self._stream is not None:
                self._stream.set_desired_resources(resources)
                self._flush_responses(self._stream)
        is_settled = await completes_within(timeout_s, self._wait_until_settled())
        if (stream := self._stream) is None:
            return XdsPublishResult(index, acked=False, connected=False)
        nacks = stream.rejection_messages
        return XdsPublishResult(
            index, is_settled and not nacks, nacks, rejected_kinds=stream.rejected_kinds
        )

    async def _wait_until_settled(self) -> None:
        while self._stream is None or not self._stream.are_all_updates_acknowledged:
            await self._progress.wait()

    async def _serve_stream(
        self, requests: AsyncIterator[Any], _context: grpc.aio.ServicerContext[Any, Any]
    ) -> AsyncIterator[Any]:
        """Serve one xDS stream, and close any older stream, which Envoy has abandoned."""
        self._send(None)
        stream = DeltaXdsStream(self._desired)
        outbox = asyncio.Queue[Any | None]()
        self._stream = stream
        self._outbox = outbox
        reader = asyncio.create_task(self._read_requests(requests, stream, outbox))
        try:
            while (response := await outbox.get()) is not None:
                yield response
        finally:
            reader.cancel()
            if self._stream is stream:
                self._stream = None
                self._wake()
            log.info("envoy_disconnected")

    async def _read_requests(
        self,
        requests: AsyncIterator[Any],
        stream: DeltaXdsStream,
        outbox: asyncio.Queue[Any | None],
    ) -> None:
        try:
            async for request in requests:
                if request.HasField("error_detail"):
                    log.warning(
                        "envoy_refused",
                        kind=request.type_url.rpartition(".")[2],
                        reason=request.error_detail.message,
                    )
                stream.receive(request)
                self._flush_responses(stream)
        finally:
            outbox.put_nowait(None)

    def _flush_responses(self, stream: DeltaXdsStream) -> None:
        """Send the responses that are ready, and wake waiting publishers."""
        if stream is not self._stream:
            return
        for response in stream.pop_pending_responses():
            self._send(response)
        self._wake()

    def _send(self, response: Any | None) -> None:
        # The queue is bounded by the stream, which has at most one response per type in flight.
        self._outbox.put_nowait(response)

    def _wake(self) -> None:
        self._progress.set()
        self._progress = asyncio.Event()

    def _lock_directory(self, socket_path: Path) -> None:
        """Lock the socket's directory, because gRPC would take the path even from a live server."""
        directory = socket_path.parent
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        directory.chmod(0o700)
        lock = os.open(directory / f"{socket_path.name}.lock", os.O_RDWR | os.O_CREAT, 0o600)
        try:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            os.close(lock)
            raise Conflict(
                "another process is already managing this node's Envoy",
                at=str(socket_path),
                hint="stop the other agent on this node first",
            ) from None
        self._lock = lock
        self._dir_fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)

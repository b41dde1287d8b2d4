"""Check which repositories, alarm receivers and registries this node can reach."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from itertools import compress
from typing import Literal

import msgspec

from reconciler.alarms.notification_channels import connect_to_receiver
from reconciler.errors import MillError
from reconciler.executor.rpc.peer_client import PeerClient, RpcHandlers, RpcMethod
from reconciler.git.reader.reader_messages import ReadRules, RepositoryUnreachable
from reconciler.git.reader.repository_poller import RepositoryPoller
from reconciler.git.repository_url import TAG_REF_PREFIX, parse_location
from reconciler.git.sources.source_repositories import ReadSecret, load_source_credentials
from reconciler.ledger.replicated_state import Ledger
from reconciler.oci.image import ImageRef
from reconciler.oci.registry_session import ImagePullError
from reconciler.versioned_structs import VersionedStruct

RESPONSE_TIMEOUT_S = 8.0
FETCH_TIMEOUT_S = 120.0
"""A follower may have to fetch a new commit into an empty cache."""
LOOKUP_MEMORY_S = 600.0
"""How long a registry counts as failing after a lookup has got no response."""


class OutsideTarget(VersionedStruct, frozen=True):
    """An external server, identified by a source's name, a receiver's secret or an image."""

    kind: Literal["source", "receiver", "registry"]
    name: str


class OutsideTargets(VersionedStruct, frozen=True):
    """The targets that a node should probe or, in its response, those that it has reached."""

    targets: tuple[OutsideTarget, ...]


class TagLookup(VersionedStruct, frozen=True):
    """A request for an image's digest, from a node that cannot connect to the registry."""

    image: str
    auth: str | None


class ResolvedTag(VersionedStruct, frozen=True):
    """The response to a `TagLookup`. A bare string would not survive gRPC's serialization."""

    digest: str


RESOLVE_TAG_RPC = RpcMethod("ResolveTag", TagLookup, ResolvedTag, streaming=False)
PROBE_OUTSIDE_RPC = RpcMethod("ProbeOutside", OutsideTargets, OutsideTargets, streaming=False)


class OutsideProbe(msgspec.Struct):
    """Probes targets from this node. No probe sends a notification or changes the state."""

    ledger: Ledger
    poller: RepositoryPoller
    read_secret: ReadSecret
    resolve_digest: Callable[[str, str | None], Awaitable[str]]
    peers: PeerClient
    _failed_lookups: dict[str, tuple[str, float]] = {}
    """The image and the time of the last failed lookup, by registry."""

    @property
    def rpc_handlers(self) -> RpcHandlers:
        return {PROBE_OUTSIDE_RPC: self.probe, RESOLVE_TAG_RPC: self._resolve_for_leader}

    async def resolve_tag(self, image: str, auth: str | None) -> str:
        """Resolve an image's tag. If this leader cannot reach the registry, try one other node."""
        try:
            return await self._resolve_and_record(image, auth)
        except ImagePullError as error:
            others = [
                name
                for name, node in self.ledger.state.nodes.items()
                if node.is_schedulable and name != self.ledger.leader
            ]
            if error.is_connection_error and self.ledger.is_leader and others:
                with suppress(MillError):
                    lookup = TagLookup(image, auth)
                    response = await self.peers.call(
                        others[0], RESOLVE_TAG_RPC, lookup, RESPONSE_TIMEOUT_S
                    )
                    return response.digest
            raise

    async def _resolve_for_leader(self, lookup: TagLookup) -> ResolvedTag:
        return ResolvedTag(await self.resolve_digest(lookup.image, lookup.auth))

    async def _resolve_and_record(self, image: str, auth: str | None) -> str:
        """Resolve an image's tag, and record whether its registry has responded."""
        registry = ImageRef.parse(image).registry
        self._failed_lookups.pop(registry, None)
        try:
            return await self.resolve_digest(image, auth)
        except (ImagePullError, asyncio.CancelledError) as error:  # a caller's timeout cancels it
            if not isinstance(error, ImagePullError) or not _is_response(error):
                self._failed_lookups[registry] = (image, self.ledger.clock.monotonic())
            raise

    def list_failing_registries(self) -> set[OutsideTarget]:
        since_s = self.ledger.clock.monotonic() - LOOKUP_MEMORY_S
        lookups = self._failed_lookups.items()
        self._failed_lookups = {key: lookup for key, lookup in lookups if lookup[1] > since_s}
        return {OutsideTarget("registry", image) for image, _ in self._failed_lookups.values()}

    async def probe(self, request: OutsideTargets) -> OutsideTargets:
        results = await asyncio.gather(*map(self._can_reach, request.targets))
        return OutsideTargets(tuple(compress(request.targets, results)))

    async def _can_reach(self, target: OutsideTarget) -> bool:
        timeout_s = FETCH_TIMEOUT_S if target.kind == "source" else RESPONSE_TIMEOUT_S
        try:
            async with asyncio.timeout(timeout_s):
                match target.kind:
                    case "source":
                        return await self._can_read_source(target.name)
                    case "receiver":
                        await connect_to_receiver(target.name, self.read_secret)
                    case "registry":
                        await self.resolve_digest(target.name, None)
        except ImagePullError as error:
            return _is_response(error)
        except MillError, TimeoutError:
            return False
        return True

    async def _can_read_source(self, name: str) -> bool:
        """Return True if this node can poll the source, which needs disk space for new commits."""
        source = self.ledger.state.sources.get(name)
        if source is None:
            return False
        location = parse_location(source.url)
        if location.kind not in ("http", "ssh"):
            return False
        credentials = load_source_credentials(source, location, self.read_secret)
        if source.tags:
            refs = await self.poller.list_refs(location, [TAG_REF_PREFIX], credentials=credentials)
            return not isinstance(refs, RepositoryUnreachable)
        result = await self.poller.poll(
            location,
            source.branch,
            source.path,
            source.head,
            credentials=credentials,
            deadline_s=RESPONSE_TIMEOUT_S,
            rules=ReadRules(variables=dict(source.variables)),
        )
        return not isinstance(result, RepositoryUnreachable)


def _is_response(error: ImagePullError) -> bool:
    return error.final or error.rate_limited or bool(error.wait_s)

"""Resolve image tags to digests before a deploy, concurrently and only when needed.

A tag is looked up if its containers' settings are new, or with `pull = "always"`. So redeploys and
rollbacks need no registry. Manual deploys follow the cluster's own tags, and get a warning if
another registry reports that a tag has moved.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Awaitable, Callable, Container, Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING

import msgspec
import structlog

from reconciler.errors import MillError, printable
from reconciler.executor.storage.image_and_repository_replication import live_replica_nodes
from reconciler.fsm.image_build_inputs import workload_image_and_digest
from reconciler.fsm.images import PushedImage, find_image, strip_cluster_registry_prefix
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Secret
from reconciler.language.spec import ServiceSpec, Workload
from reconciler.oci.image import ImageRef
from reconciler.oci.mirrors import MirroredDigest
from reconciler.oci.registry_login import describe_login_expiry, parse_registry_login
from reconciler.oci.registry_session import ImagePullError
from reconciler.plan.releases.recorded_digests import find_reverted_task_digest, known_image_digest
from reconciler.util.asyncio_helpers import completes_within

if TYPE_CHECKING:
    from reconciler.executor.leader.agent_connections import AgentConnection

log = structlog.get_logger()

ResolveDigest = Callable[[str, str | None], Awaitable[str]]
"""Resolves an image and credentials to a digest, like `reconciler.oci.registry.resolve`."""

UnsealSecret = Callable[[Secret], str]
"""Returns the plaintext of a secret's newest version."""

MAX_CONCURRENT_LOOKUPS = 16
"""Limits concurrent registry requests, so that a deploy does not look like an attack."""

RESOLVE_TIMEOUT_S = 30.0
"""The time limit for all lookups of a deploy, during which the client has no response yet."""

TAG_CHECK_TIMEOUT_S = 3.0
"""The time limit for lookups that only warn about newer images."""

ReadImageVolumes = Callable[[str, str, str | None], Awaitable[tuple[str, ...] | None]]
"""Returns an image's `VOLUME` directories or None, given its name, digest and credentials."""

VOLUME_LOOKUP_TIMEOUT_S = 5.0
"""The time limit for reading images. A deploy checks the unread ones after its pulls."""
MAX_CACHED_IMAGES = 1_000
_NO_DIGESTS: Mapping[str, str] = frozendict()


class UnresolvedImage(msgspec.Struct, frozen=True):
    """A service's image that could not be resolved to a digest, with the reason."""

    service: str
    image: str
    reason: str
    hint: str
    is_final: bool
    """The registry has rejected the request, so a retry is useless."""


class ResolvedImages(msgspec.Struct, frozen=True):
    """The image digest of each service, and the images that could not be resolved."""

    digests: dict[str, str]
    unresolved: tuple[UnresolvedImage, ...] = ()
    warnings: tuple[str, ...] = ()
    looked_up: frozenset[str] = frozenset()
    """The services without a recorded digest, which get the one that their tag names now."""


async def resolve_images(
    specs: Sequence[Workload],
    state: State,
    resolve: ResolveDigest,
    unseal: UnsealSecret | None,
    timeout_s: float = RESOLVE_TIMEOUT_S,
    *,
    is_commit: bool = False,
    kept_digests: Mapping[str, str] = _NO_DIGESTS,
    following: Container[str] = (),
) -> ResolvedImages:
    """Resolve each spec's image, querying registries only if the state has no digest for it.

    The digest is "" for an image that must be built first. If a registry is unreachable, the
    running digest or else the last one used for the image is taken, with a warning. Secrets named
    by `registry_auth` must exist. If `unseal` is None, no credentials are sent. `kept_digests`
    has the workloads that keep an image although their settings may be new, and those in
    `following` get their tag's image although their settings may be the same.
    """
    digests: dict[str, str] = {}
    queries: dict[str, _DigestQuery] = {}
    lost_digests: dict[str, str] = {}
    for spec in sorted(specs, key=lambda s: s.name):
        pinned = kept_digests.get(spec.name) or known_image_digest(spec, state, is_commit=is_commit)
        if not pinned and spec.build is None:
            pinned = find_reverted_task_digest(spec, specs, state)
        if spec.name in following:
            pinned = ""
        if spec.build is not None:  # with `always`, rebuild: its base images may be newer
            digests[spec.name] = (
                "" if spec.pull == "always" else reusable_build_digest(spec, state, pinned)
            )
        elif pinned and not _is_local_image_lost(spec, pinned, state):
            digests[spec.name] = pinned
        else:
            lost_digests[spec.name] = (
                pinned  # lost, as after a restore, but it may have been pushed again
            )
            queries[spec.name] = _DigestQuery(spec.image, spec.registry_auth)
    resolver = _DigestResolver(state, resolve, unseal)
    results = await _resolve_all(resolver, list(queries.values()), timeout_s)
    unresolved: list[UnresolvedImage] = []
    warnings = list(_expiring_login_warnings(specs, state, unseal))
    last = last_resolved_digests(state) if any(not a.digest for a in results.values()) else {}
    for service, query in queries.items():
        result = results[query]
        if result.digest:
            digests[service] = result.digest
            warnings += filter(None, [result.mirror_notice])
        elif not result.final and query.image in last:
            image, running = workload_image_and_digest(state, service)
            digests[service] = running if image == query.image else last[query.image]
            warnings.append(
                f"cannot resolve image {query.image} ({result.reason}): using the "
                f"last known digest {digests[service][:19]}"
            )
        elif lost_digests[service]:
            digests[service] = lost_digests[service]
            warnings.append(f"{service} cannot start: {result.reason}; {result.hint}")
        else:
            unresolved.append(
                UnresolvedImage(service, query.image, result.reason, result.hint, result.final)
            )
    looked_up = frozenset(
        name for name, query in queries.items() if results[query].digest and not lost_digests[name]
    )
    return ResolvedImages(digests, tuple(unresolved), tuple(dict.fromkeys(warnings)), looked_up)


def _expiring_login_warnings(
    specs: Sequence[Workload], state: State, unseal: UnsealSecret | None
) -> Iterator[str]:
    """Warn about logins that work for this deploy, but not for a pull on the next day."""
    for spec in specs:
        if not spec.registry_auth or spec.build is not None:
            continue
        secret = _unseal_login(state, spec.registry_auth, unseal)
        login = parse_registry_login(secret, ImageRef.parse(spec.image))
        if expiry := describe_login_expiry(login):
            yield f"later pulls may fail: the secret {spec.registry_auth} holds {expiry}"


async def moved_tag_warnings(
    specs: Iterable[Workload],
    state: State,
    resolve: ResolveDigest,
    unseal: UnsealSecret | None,
    *,
    is_restart: bool = False,
    kept_digests: Mapping[str, str] = _NO_DIGESTS,
) -> tuple[str, ...]:
    """Return a warning for each pinned image whose tag now points to a different digest.

    A restart pins every image, even with `pull = "always"`: a moved tag has passed no release gate.
    Registries that do not respond quickly are skipped, and so are mirrors, which may be outdated.
    """
    pinned = {
        spec: digest
        for spec in specs
        if spec.build is None
        and "@" not in spec.image
        and (
            digest := live_revision_image_digest(state, spec.name)
            if is_restart
            else kept_digests.get(spec.name) or known_image_digest(spec, state)
        )
        and not _is_local_image_lost(spec, digest, state)
    }
    queries = {spec: _DigestQuery(spec.image, spec.registry_auth) for spec in pinned}
    results = await _resolve_all(
        _DigestResolver(state, resolve, unseal), list(queries.values()), TAG_CHECK_TIMEOUT_S
    )
    return tuple(
        describe_kept_image(spec, pinned[spec], state, is_restart=is_restart)
        for spec, query in queries.items()
        if results[query].digest not in ("", pinned[spec]) and not results[query].mirror_notice
    )


def describe_kept_image(
    spec: Workload, digest: str, state: State, *, is_restart: bool = False
) -> str:
    """Return the warning for a workload that keeps `digest`, although its tag has moved."""
    is_running = digest == workload_image_and_digest(state, spec.name)[1]
    effect = "keeps its current image" if is_running else "returns to its earlier image"
    advice = _describe_image_update(spec, state, is_restart=is_restart)
    return (
        f"`{spec.image}` now points to a different image: {spec.name} {effect} "
        f"({digest[7:19]}); {advice}"
    )


def _describe_image_update(spec: Workload, state: State, *, is_restart: bool) -> str:
    setting = 'set `pull = "always"` in its manifest'
    if not is_restart:
        return f"{'deploy it' if spec.pull == 'always' else setting} to use the latest"
    owner = state.services[spec.name].owner
    deploy = f"push a commit to source {owner}" if owner in state.sources else "run: mill deploy"
    has_upgrade = isinstance(spec, ServiceSpec) and spec.upgrade is not None
    is_pushed = bool(strip_cluster_registry_prefix(spec.image)) and not has_upgrade
    follows_tag = spec.pull == "always" or (is_pushed and owner not in state.sources)
    return "to use the latest, " + (deploy if follows_tag else f"{setting}, and {deploy}")


async def resolve_current_digests(
    images: Iterable[tuple[str, str]], state: State, resolve: ResolveDigest, unseal: UnsealSecret
) -> dict[tuple[str, str], str]:
    """Look up the current digest of each image in its registry, given pairs of image and login
    secret name.

    The digest is "" if the registry does not respond quickly.
    """
    queries = [_DigestQuery(*pair) for pair in images]
    results = await _resolve_all(
        _DigestResolver(state, resolve, unseal), queries, TAG_CHECK_TIMEOUT_S
    )
    return {(query.image, query.auth_secret): result.digest for query, result in results.items()}


async def look_up_tags(
    specs: Iterable[Workload], state: State, resolve: ResolveDigest, unseal: UnsealSecret | None
) -> dict[str, DigestResult]:
    """Look up the tag of each workload's image, whatever digest the image is pinned to."""
    queries = {
        spec.name: _DigestQuery(spec.image.partition("@")[0], spec.registry_auth) for spec in specs
    }
    resolver = _DigestResolver(state, resolve, unseal)
    results = await _resolve_all(resolver, list(queries.values()), RESOLVE_TIMEOUT_S)
    return {name: results[query] for name, query in queries.items()}


def _is_local_image_lost(spec: Workload, digest: str, state: State) -> bool:
    """Return True if the image existed only in the cluster's registry and is no longer stored."""
    return strip_cluster_registry_prefix(spec.image) != "" and digest not in state.images


def live_revision_image_digest(state: State, service: str) -> str:
    """Return the image digest of a service's live revision, or "" if it has none."""
    revision = state.live_revision(service)
    return revision.digest if revision else ""


def reusable_build_digest(spec: Workload, state: State, running: str) -> str:
    """Return the digest of an earlier build of the same inputs, or "" if it must be rebuilt.

    A rebuild is needed if the image is lost (as after a restore), or if no available node stores it
    and it is not the `running` digest.
    """
    repository, _, key = strip_cluster_registry_prefix(spec.image).partition(":")
    image = find_image(state.images, repository, key) or _find_kept_image(spec.image, state)
    if image is None or not (live_replica_nodes(state, image.nodes) or image.digest == running):
        return ""
    return image.digest


def _find_kept_image(name: str, state: State) -> PushedImage | None:
    """Return the image that a workload kept under a name that no build has tagged."""
    image = state.images.get(last_resolved_digests(state).get(name, ""))
    return image if image is not None and image.build_records else None


def last_resolved_digests(state: State) -> dict[str, str]:
    """Map each image of a stored revision or task to its most recently resolved digest."""
    latest: dict[str, tuple[int, str, int, str]] = {}
    for name, service in state.services.items():
        for revision in service.revisions:
            spec = state.specs.get(revision.spec_hash)
            if spec is not None:
                candidate = (revision.at_ms, name, revision.number, revision.digest)
                latest[spec.image] = max(latest.get(spec.image, candidate), candidate)
    for task in state.tasks.values():
        task_spec = state.task_specs[task.spec_hash]
        candidate = (task.at_ms, task.name, task.revision, task.digest)
        latest[task_spec.image] = max(latest.get(task_spec.image, candidate), candidate)
    return {image: candidate[3] for image, candidate in latest.items()}


async def assume_no_image_volumes(_image: str, _digest: str, _auth: str | None) -> tuple[str, ...]:
    """Return no volumes. This is the default if images cannot be inspected."""
    return ()


class ImageVolumeCache(msgspec.Struct, frozen=True):
    """Looks up and caches the `VOLUME` declarations of images.

    Agents report them for running images. Each other image is read only once, because registries
    count that as a pull.
    """

    read: ReadImageVolumes = assume_no_image_volumes
    agents: Callable[[], Iterable[AgentConnection]] = lambda: ()
    _cache: dict[str, tuple[str, ...]] = msgspec.field(default_factory=dict)

    async def volumes_by_service(
        self,
        images: Sequence[tuple[ServiceSpec, str]],
        state: State,
        unseal: UnsealSecret | None,
    ) -> dict[str, tuple[str, ...]]:
        """Map each service to the `VOLUME` directories that its image with that digest declares,
        omitting images that cannot be read in time.
        """
        if not images:
            return {}
        by_digest = self._cache | self.running_image_volumes(state)
        unread = {digest: spec for spec, digest in images if digest and digest not in by_digest}
        semaphore = asyncio.Semaphore(MAX_CONCURRENT_LOOKUPS)

        async def fetch(digest: str, spec: ServiceSpec) -> None:
            auth = _unseal_login(state, spec.registry_auth, unseal)
            async with semaphore:
                with contextlib.suppress(MillError):
                    if (volumes := await self.read(spec.image, digest, auth)) is not None:
                        self._cache[digest] = by_digest[digest] = volumes

        if unread:
            lookups = asyncio.gather(*(fetch(digest, spec) for digest, spec in unread.items()))
            await completes_within(VOLUME_LOOKUP_TIMEOUT_S, lookups)
        while len(self._cache) > MAX_CACHED_IMAGES:
            self._cache.pop(next(iter(self._cache)))
        return {spec.name: by_digest[digest] for spec, digest in images if digest in by_digest}

    def running_image_volumes(self, state: State) -> dict[str, tuple[str, ...]]:
        """Return the declared volumes of all running images, by digest."""
        return {
            alloc.digest: report.volumes
            for agent in self.agents()
            for report in agent.allocs.values()
            if report.phase == "running" and (alloc := state.allocations.get(report.alloc))
        }


class _DigestQuery(msgspec.Struct, frozen=True):
    image: str
    auth_secret: str


class DigestResult(msgspec.Struct):
    """The digest of a tag, or else the `reason`. See `ImagePullError` for the other fields."""

    digest: str = ""
    reason: str = ""
    hint: str = ""
    final: bool = False
    is_denied: bool = False
    mirror_notice: str = ""


class _DigestResolver(msgspec.Struct):
    """Runs the registry lookups of one deploy, with limited concurrency."""

    state: State
    resolve: ResolveDigest
    unseal: UnsealSecret | None
    semaphore: asyncio.Semaphore = msgspec.field(
        default_factory=lambda: asyncio.Semaphore(MAX_CONCURRENT_LOOKUPS)
    )

    async def lookup(self, query: _DigestQuery) -> DigestResult:
        auth = _unseal_login(self.state, query.auth_secret, self.unseal)
        async with self.semaphore:
            try:
                digest = await self.resolve(query.image, auth)
            except ImagePullError as error:
                return DigestResult(
                    reason=printable(error.reason),
                    hint=error.hint,
                    final=error.final,
                    is_denied=error.is_denied,
                )
            except MillError as error:
                return DigestResult(reason=printable(error.what), hint=error.hint, final=True)
        notice = digest.notice if isinstance(digest, MirroredDigest) else ""
        return DigestResult(digest=str(digest), mirror_notice=notice)


def _unseal_login(state: State, name: str, unseal: UnsealSecret | None) -> str | None:
    secret = state.secrets.get(name)
    return unseal(secret) if secret is not None and unseal else None


async def _resolve_all(
    resolver: _DigestResolver, queries: Sequence[_DigestQuery], timeout_s: float
) -> dict[_DigestQuery, DigestResult]:
    """Run each distinct query once. A query that exceeds `timeout_s` counts as an unreachable
    registry.
    """
    tasks = {query: asyncio.create_task(resolver.lookup(query)) for query in dict.fromkeys(queries)}
    if not tasks:
        return {}
    try:
        await asyncio.wait(tasks.values(), timeout=timeout_s)
        late = [query for query, task in tasks.items() if not task.done()]
        if late:
            log.warning(
                "images_not_resolved_in_time", images=[q.image for q in late[:10]], count=len(late)
            )
        return {
            query: task.result()
            if task.done()
            else DigestResult(reason=f"timed out after {timeout_s:g} s", hint="try again")
            for query, task in tasks.items()
        }
    finally:
        for task in tasks.values():
            task.cancel()
        await asyncio.gather(*tasks.values(), return_exceptions=True)

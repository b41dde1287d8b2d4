"""A read-only registry client: resolve tags to digests, and fetch manifests and blobs from any
offset.
"""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager
from typing import Protocol
from urllib.parse import urlsplit

import httpx
import msgspec

from reconciler.oci.image import (
    INDEX_MEDIA_TYPES,
    MANIFEST_MEDIA_TYPES,
    HostPlatform,
    ImageConfig,
    ImagePlatform,
    ImageRef,
    OciDescriptor,
    UnusableImageError,
    compute_digest,
    detect_host_platform,
    detect_media_type,
    is_digest,
    parse_image_config,
    parse_image_index,
    parse_image_manifest,
)
from reconciler.oci.registry_session import (
    CHUNK_BYTES,
    ImagePullError,
    PullNoticeCallback,
    RegistrySession,
    describe_http_error,
)

MAX_MANIFEST_BYTES = 4 << 20
"""The manifest size that the OCI specification requires registries to accept. Larger ones are
rejected.
"""

PULL_RETRY_BUDGET_S = 120.0
"""The total time that one pull may spend waiting for a registry's rate limit."""

RESOLVE_RETRY_BUDGET_S = 15.0
"""Shorter than for a pull, because a user is waiting for a deploy or plan."""

TAGS_PER_PAGE = 1_000
MAX_TAGS = 50_000


class _TagListResponse(msgspec.Struct):
    tags: tuple[str, ...] | None = None


class RawManifest(msgspec.Struct, frozen=True):
    """The exact bytes of a manifest or index, with the `digest` computed from them."""

    media_type: str
    digest: str
    body: bytes


class BlobStream(msgspec.Struct, frozen=True):
    """An open blob download: `chunks` of at most CHUNK_BYTES, starting at the requested offset."""

    chunks: AsyncIterator[bytes]


class ImageSource(Protocol):
    """The interface for reading an image's manifests and blobs, either from its registry or from
    other cluster nodes.
    """

    @property
    def image_reference(self) -> ImageRef: ...

    def make_pull_error(
        self, reason: str, *, final: bool = False, wait_s: float = 0.0
    ) -> ImagePullError: ...

    async def resolve_digest(self, reference: str) -> str:
        """Return the digest that a tag currently points to."""
        ...

    async def fetch_manifest(self, reference: str) -> RawManifest:
        """Fetch a manifest or index, and verify its digest."""
        ...

    async def fetch_small_blob(self, digest: str) -> bytes:
        """Fetch a whole config blob, and verify its digest."""
        ...

    def open_blob(self, digest: str, offset: int = 0) -> AbstractAsyncContextManager[BlobStream]:
        """Download a blob, starting at `offset`."""
        ...


async def resolve_image_digest(image: str, auth: str | None) -> str:
    """Return the digest of the manifest or index that `image` currently points to, for a deploy to
    pin.

    No registry is contacted if the reference includes a digest. Raises `ImagePullError`.
    """
    ref = ImageRef.parse(image)
    if ref.digest:
        return ref.digest
    async with RegistryClient(image, auth, retry_budget_s=RESOLVE_RETRY_BUDGET_S) as registry:
        return await registry.resolve_digest(ref.tag)


async def list_tags(image: str, auth: str | None) -> list[str]:
    """Return all tags of the image's repository. Raises `ImagePullError`."""
    async with RegistryClient(image, auth, retry_budget_s=RESOLVE_RETRY_BUDGET_S) as registry:
        return await registry.list_tags()


class RegistryClient:
    """A client for one image's repository, in its registry or at the URL `mirror`.

    `auth` is 'user:password', a token, or None.
    """

    def __init__(
        self,
        image: str,
        auth: str | None,
        *,
        retry_budget_s: float = PULL_RETRY_BUDGET_S,
        notify: PullNoticeCallback | None = None,
        mirror: str = "",
    ) -> None:
        self.image_reference = ImageRef.parse(image)
        self._session = RegistrySession(
            image, self.image_reference, auth, retry_budget_s, notify, mirror
        )
        self.make_pull_error = self._session.make_pull_error

    async def __aenter__(self) -> RegistryClient:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._session.close()

    async def resolve_digest(self, reference: str) -> str:
        """Return the digest that a tag currently points to. Tries HEAD first, which does not count
        against Docker Hub's pull limit.
        """
        digest = ""
        headers = {"Accept": ", ".join(INDEX_MEDIA_TYPES + MANIFEST_MEDIA_TYPES)}
        # A HEAD error has no body, and some registries reject every HEAD, so fall back to GET.
        try:
            async with self._session.open_authenticated_request(
                "HEAD", f"manifests/{reference}", headers
            ) as response:
                digest = response.headers.get("Docker-Content-Digest", "")
        except ImagePullError as error:
            if error.wait_s:
                raise
        if is_digest(digest):
            return digest
        return (await self.fetch_manifest(reference)).digest

    async def fetch_manifest(self, reference: str) -> RawManifest:
        """Fetch a manifest or index by tag or digest. A digest is verified against the content."""
        headers = {"Accept": ", ".join(INDEX_MEDIA_TYPES + MANIFEST_MEDIA_TYPES)}
        async with self._session.open_authenticated_request(
            "GET", f"manifests/{reference}", headers
        ) as response:
            body = await self._session.read_body(response, MAX_MANIFEST_BYTES)
            content_type = response.headers.get("Content-Type", "").partition(";")[0].strip()
        if content_type == "text/html":
            raise self.make_pull_error(
                f"{self.image_reference.registry} returned a web page instead of an image manifest",
                final=True,
                hint="use the host and port of the registry API",
            )
        self._verify_digest(reference, body)
        try:
            return RawManifest(
                media_type=detect_media_type(content_type, body),
                digest=compute_digest(body),
                body=body,
            )
        except UnusableImageError as error:
            raise self.make_pull_error(str(error), final=True) from error

    async def list_tags(self) -> list[str]:
        """Return all tags of the repository, following the registry's pagination."""
        tags: dict[str, None] = {}
        query = f"n={TAGS_PER_PAGE}"
        while query:
            async with self._session.open_authenticated_request(
                "GET", f"tags/list?{query}", {}
            ) as response:
                body = await self._session.read_body(response, MAX_MANIFEST_BYTES)
                next_query = urlsplit(response.links.get("next", {}).get("url", "")).query
            try:
                page = msgspec.json.decode(body, type=_TagListResponse).tags or ()
            except msgspec.MsgspecError as error:
                raise self.make_pull_error(
                    "the registry returned an invalid tag list", final=True
                ) from error
            if not set(page) - tags.keys():
                break  # some registries return the same page forever
            tags |= dict.fromkeys(page)
            if len(tags) > MAX_TAGS:
                raise self.make_pull_error(
                    f"the repository has more than {MAX_TAGS:,} tags", final=True
                )
            query = next_query
        return list(tags)

    async def fetch_small_blob(self, digest: str) -> bytes:
        """Fetch a whole config blob, and verify its digest."""
        async with self._session.open_authenticated_request(
            "GET", f"blobs/{digest}", {}
        ) as response:
            body = await self._session.read_body(response, MAX_MANIFEST_BYTES)
        self._verify_digest(digest, body)
        return body

    def _verify_digest(self, reference: str, body: bytes) -> None:
        actual = compute_digest(body, reference) if is_digest(reference) else reference
        if reference != actual:
            raise self.make_pull_error(
                f"digest mismatch: requested {reference}, but the registry returned {actual}"
            )

    @contextlib.asynccontextmanager
    async def open_blob(self, digest: str, offset: int = 0) -> AsyncIterator[BlobStream]:
        """Download a blob starting at `offset`, even if the registry does not support range
        requests.
        """
        headers = {"Range": f"bytes={offset}-"} if offset else {}
        # Transfer compression would invalidate the offsets.
        headers["Accept-Encoding"] = "identity"
        async with self._session.open_authenticated_request(
            "GET", f"blobs/{digest}", headers
        ) as response:
            skip = offset if response.status_code == httpx.codes.OK else 0
            yield BlobStream(chunks=self._iter_chunks(response, skip))

    async def _iter_chunks(self, response: httpx.Response, skip: int) -> AsyncIterator[bytes]:
        try:
            async for chunk in response.aiter_raw(CHUNK_BYTES):
                skipped = min(skip, len(chunk))
                skip -= skipped
                if skipped < len(chunk):
                    yield chunk[skipped:]
        except httpx.HTTPError as error:
            raise self.make_pull_error(
                f"the download was interrupted: {describe_http_error(error)}"
            ) from error


# -- selecting this machine's manifest from an index, even if the index omits platforms ------------

_MAX_INDEX_DEPTH = 4
_MAX_NESTED_MANIFESTS = 64
"""The limit on the nested manifests fetched for one image, so that a huge index cannot keep a node
busy.
"""

_REFERENCE_TYPE_ANNOTATION = "vnd.docker.reference.type"
"""Marks an index entry as metadata about another entry, such as an attestation, rather than an
image.
"""


class _IndexEntry(msgspec.Struct, frozen=True):
    descriptor: OciDescriptor
    built_for: ImagePlatform


async def fetch_image_config(origin: ImageSource, digest: str) -> ImageConfig:
    """Return the run configuration of the image at `digest` for this machine's platform, without
    pulling layers.
    """
    root_manifest = await origin.fetch_manifest(digest)
    chosen = await PlatformManifestSelector(origin, detect_host_platform()).select_manifest(
        root_manifest
    )
    config = parse_image_manifest(chosen.body).config
    return parse_image_config(await origin.fetch_small_blob(config.digest)).run


class PlatformManifestSelector:
    """Selects the manifest for a machine's platform from a multi-platform image index, and fetches
    nested manifests only as needed.
    """

    def __init__(self, registry: ImageSource, machine: HostPlatform) -> None:
        self._registry = registry
        self._machine = machine
        self._remaining_fetches = _MAX_NESTED_MANIFESTS
        self._seen_platforms: list[ImagePlatform] = []

    async def select_manifest(self, root_manifest: RawManifest) -> RawManifest:
        """Return the manifest that best matches the machine; the first one wins a tie. Raises
        `ImagePullError` if none matches.
        """
        if root_manifest.media_type not in INDEX_MEDIA_TYPES:
            return root_manifest
        best: tuple[int, OciDescriptor] | None = None
        async for entry in self._walk_index(root_manifest, _MAX_INDEX_DEPTH):
            self._seen_platforms.append(entry.built_for)
            rank = self._machine.rank_image_platform(entry.built_for)
            if rank is not None and (best is None or rank < best[0]):
                best = rank, entry.descriptor
        if best is None:
            available = ", ".join(dict.fromkeys(map(str, self._seen_platforms))) or "none"
            message = (
                f"no image for platform linux/{self._machine.architecture} (available: {available})"
            )
            raise self._registry.make_pull_error(message[:300], final=True)
        return await self._registry.fetch_manifest(best[1].digest)

    async def _walk_index(self, index: RawManifest, depth: int) -> AsyncIterator[_IndexEntry]:
        for descriptor in parse_image_index(index.body):
            if _REFERENCE_TYPE_ANNOTATION in (descriptor.annotations or {}):
                continue
            declared_platform = descriptor.platform or ImagePlatform()
            if descriptor.media_type in INDEX_MEDIA_TYPES:
                if depth > 1 and (
                    not declared_platform.architecture
                    or self._machine.rank_image_platform(declared_platform) is not None
                ):
                    async for entry in self._walk_index(
                        await self._fetch_nested(descriptor), depth - 1
                    ):
                        yield entry
            elif declared_platform.architecture:
                yield _IndexEntry(descriptor, declared_platform)
            else:
                yield _IndexEntry(descriptor, await self._read_platform(descriptor))

    async def _read_platform(self, descriptor: OciDescriptor) -> ImagePlatform:
        """Return the platform of an index entry that declares none, by reading its config."""
        manifest = await self._fetch_nested(descriptor)
        try:
            config = parse_image_manifest(manifest.body).config
            return parse_image_config(
                await self._registry.fetch_small_blob(config.digest)
            ).built_for
        except UnusableImageError:
            return ImagePlatform()

    async def _fetch_nested(self, descriptor: OciDescriptor) -> RawManifest:
        self._remaining_fetches -= 1
        if self._remaining_fetches < 0:
            raise self._registry.make_pull_error(
                f"the image index exceeds the limit of {_MAX_NESTED_MANIFESTS} nested manifests",
                final=True,
            )
        return await self._registry.fetch_manifest(descriptor.digest)

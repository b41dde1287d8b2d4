"""The cluster's image registry at `/v2/`, for Docker, podman, skopeo, buildah, crane and ko.

Implements the OCI Distribution Specification 1.1. Every node handles requests itself; the leader
only records what was pushed. Most errors are a 403 with a message, because clients show that
immediately, whereas they retry a 429 or 503 for a minute and then print only the status code.
"""

from __future__ import annotations

import re
from collections import OrderedDict
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping
from http import HTTPStatus
from urllib.parse import urlencode

import msgspec
import structlog
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response

from reconciler.api.server.auth import has_permission
from reconciler.api.server.endpoint_definitions import ServerContext
from reconciler.api.server.error_responses import ForbiddenError, UnauthorizedError
from reconciler.api.server.push_requests import (
    BASIC_AUTH_CHALLENGE,
    BasicAuthenticator,
    iter_body_chunks,
    read_first_chunk_before_responding,
)
from reconciler.api.server.responses import ClosingStreamingResponse
from reconciler.errors import Malformed, MillError, NotFound
from reconciler.executor.containerd.client import RuntimeNotFoundError
from reconciler.executor.containerd.content_store import UploadOffsetError
from reconciler.executor.storage.disk_space_guard import PushRejectedError
from reconciler.executor.storage.image_manifests import list_manifest_parts
from reconciler.executor.storage.image_push import ClusterImageRegistry
from reconciler.executor.storage.peer_image_source import NoImageReplicaError
from reconciler.fsm.images import (
    CLUSTER_REGISTRY_HOST,
    find_image,
    list_tags,
    oci_referrers_fallback_tag,
)
from reconciler.fsm.project_membership import make_image_repository_filter
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Token
from reconciler.fsm.token_scopes import UNLIMITED, advise_on_scopes, list_scopes
from reconciler.oci.build_context import CONTEXT_REPOSITORY_PREFIX
from reconciler.oci.image import (
    INDEX_MEDIA_TYPES,
    SHA256_PREFIX,
    UnusableImageError,
    compute_digest,
    detect_media_type,
    is_digest,
    is_valid_image_tag,
    is_valid_repository_name,
    parse_artifact_metadata,
)
from reconciler.oci.registry import MAX_MANIFEST_BYTES, RawManifest

log = structlog.get_logger()

REGISTRY_PATH_PREFIX = "/v2"
_API_VERSION_HEADERS = {"docker-distribution-api-version": "registry/2.0"}
_OCTET_STREAM = "application/octet-stream"

_REGISTRY_PATH_RE = re.compile(
    rf"{REGISTRY_PATH_PREFIX}/(?P<name>.+?)/(?:(?P<kind>manifests|blobs|tags|referrers)/(?P<what>[^/]+)"
    r"|blobs/uploads/(?P<upload>[^/]*))"
)


_NOT_FOUND_CODES = {
    "manifests": "MANIFEST_UNKNOWN",
    "blobs": "BLOB_UNKNOWN",
    "uploads": "BLOB_UPLOAD_UNKNOWN",
}

MAX_PENDING_BLOBS, MAX_CACHED_IMAGES = 10_000, 1_000
"""Limits on the remembered blobs that await their manifest, and on images whose blob lists are
cached.
"""


class RegistryServer:
    """A node's OCI registry server."""

    def __init__(self, server_context: ServerContext) -> None:
        self._server_context = server_context
        self._authenticator = BasicAuthenticator(server_context)
        self._blob_index = _RepositoryBlobIndex()

    async def handle_request(self, request: Request) -> Response | None:
        """Handle a request to the OCI image registry, converting errors to responses.

        Return None if the client disconnected.
        """
        try:
            return await self._respond(request)
        except ClientDisconnect:
            return None
        except UnauthorizedError as error:
            return _error_response(
                HTTPStatus.UNAUTHORIZED,
                "UNAUTHORIZED",
                error,
                {"www-authenticate": BASIC_AUTH_CHALLENGE},
            )
        except UploadOffsetError as error:
            return _error_response(
                HTTPStatus.REQUESTED_RANGE_NOT_SATISFIABLE,
                "BLOB_UPLOAD_INVALID",
                error,
                {"range": _format_range_header(error.offset)},
            )
        except (NotFound, RuntimeNotFoundError) as error:
            return _error_response(
                HTTPStatus.NOT_FOUND, _not_found_code(request.scope["path"]), error
            )
        except Malformed as error:
            return _error_response(HTTPStatus.BAD_REQUEST, "DIGEST_INVALID", error)
        except ForbiddenError as error:
            return _error_response(HTTPStatus.FORBIDDEN, "DENIED", error)
        except MillError as error:
            return _error_response(HTTPStatus.FORBIDDEN, "UNSUPPORTED", error)
        except Exception:
            log.exception("registry_failed", method=request.method, path=request.scope["path"])
            return _error_response(
                HTTPStatus.FORBIDDEN,
                "DENIED",
                MillError(
                    "internal server error", hint="search this node's log for registry_failed"
                ),
            )

    async def _respond(self, request: Request) -> Response:
        images = self._server_context.backend.images
        if images is None:
            raise NotFound(
                "cannot push or pull images: this node has no image registry",
                hint="use the address of another node",
            )
        token = await self._authenticator.authenticate(request)
        if not has_permission("images", token):
            raise ForbiddenError(
                f"a token of role {token.role} may not push or pull images",
                hint="use a token of role deploy",
            )
        path = request.scope["path"]
        if path.rstrip("/") == REGISTRY_PATH_PREFIX:
            return _ok_response()
        if path == f"{REGISTRY_PATH_PREFIX}/_catalog":
            return self._catalog(request, token)
        path_match = _REGISTRY_PATH_RE.fullmatch(path)
        if path_match is None:
            raise NotFound(f"image registry path {path[:200]} not found")
        repository = path_match["name"]
        _check_repository_access(images.ledger.state, token, repository)
        reference = path_match["what"] or path_match["upload"] or ""
        handler = _HANDLERS.get((path_match["kind"] or "uploads", request.method))
        if handler is None:
            return _error_response(
                HTTPStatus.METHOD_NOT_ALLOWED,
                "UNSUPPORTED",
                MillError(
                    f"method {request.method} is not allowed for this path",
                    hint="unused images are removed automatically",
                ),
            )
        return await handler(
            _RegistryRequest(request, token, images, repository, reference, self._blob_index)
        )

    def _catalog(self, request: Request, token: Token) -> Response:
        state = self._server_context.backend.ledger.state
        is_covered = make_image_repository_filter(state, list_scopes(token))
        repositories = {name.repository for image in state.images.values() for name in image.names}
        return _paginated_response(
            request,
            sorted(filter(is_covered, repositories)),
            lambda page: {"repositories": page},
        )


def describe_image_request_for_audit_log(request: Request) -> tuple[str, str] | None:
    """Return the description and image name to audit for an image push or delete, or None for other
    requests.

    Only manifest requests count, because blob uploads by themselves change no image.
    """
    path_match = _REGISTRY_PATH_RE.fullmatch(request.scope["path"])
    if request.method in ("GET", "HEAD") or path_match is None or path_match["kind"] != "manifests":
        return None
    action = "Push an image" if request.method == "PUT" else "Delete an image tag"
    return (
        action,
        f"{path_match['name']}{'@' if ':' in path_match['what'] else ':'}{path_match['what']}",
    )


class _RepositoryBlobIndex:
    """Tracks which blobs belong to a repository: those of its images, and those just uploaded to
    it.

    This is needed because containerd stores the blobs of all repositories and running containers
    together.
    """

    def __init__(self) -> None:
        self._uploaded: OrderedDict[tuple[str, str], None] = OrderedDict()
        self._digests_by_image: OrderedDict[str, frozenset[str]] = OrderedDict()

    def record_upload(self, repository: str, digest: str) -> None:
        """Record that a blob was uploaded to a repository, which proves that the client has its
        content.
        """
        self._uploaded[repository, digest] = None
        if len(self._uploaded) > MAX_PENDING_BLOBS:
            self._uploaded.popitem(last=False)

    async def has_blob(self, images: ClusterImageRegistry, repository: str, digest: str) -> bool:
        """Return True if the blob belongs to the repository."""
        if (repository, digest) in self._uploaded:
            return True
        for image in list(images.ledger.state.images.values()):
            if any(
                name.repository == repository for name in image.names
            ) and digest in await self._referenced_digests(images, repository, image.digest):
                return True
        return False

    async def _referenced_digests(
        self, images: ClusterImageRegistry, repository: str, image_digest: str
    ) -> frozenset[str]:
        cached = self._digests_by_image.get(image_digest)
        if cached is not None:
            return cached
        digests = {image_digest}
        pending = [image_digest]
        try:
            async with images.image_source_from_other_nodes(
                f"{CLUSTER_REGISTRY_HOST}/{repository}@{image_digest}", image_digest
            ) as reader:
                while pending:
                    parts = list_manifest_parts(await reader.fetch_manifest(pending.pop()))
                    pending += [descriptor.digest for descriptor in parts.manifests]
                    digests |= {
                        descriptor.digest for descriptor in (*parts.manifests, *parts.blobs)
                    }
        except MillError:
            return frozenset(digests)  # its nodes are unreachable: do not cache this
        self._digests_by_image[image_digest] = frozenset(digests)
        if len(self._digests_by_image) > MAX_CACHED_IMAGES:
            self._digests_by_image.popitem(last=False)
        return self._digests_by_image[image_digest]


class _RegistryRequest(msgspec.Struct, frozen=True):
    """An authorized registry request. `reference` is a tag, a digest or an upload ID."""

    request: Request
    token: Token
    images: ClusterImageRegistry
    repository: str
    reference: str
    blob_index: _RepositoryBlobIndex

    async def can_access_blob(self, digest: str, *, in_other_repository: bool = False) -> bool:
        """Return True if the caller may access a blob through this repository.

        The blob must belong to the repository if the token is limited to some services, or if the
        digest names an image `in_other_repository`.
        """
        is_limited = list_scopes(self.token) != UNLIMITED
        return not (is_limited or in_other_repository) or await self.blob_index.has_blob(
            self.images, self.repository, digest
        )

    @property
    def actor(self) -> str:
        return self.token.name or self.token.id

    def query_param(self, name: str) -> str:
        """Return a query parameter, or "" if it is absent."""
        return self.request.query_params.get(name, "")


# -- handlers --------------------------------------------------------------------------------------


async def _list_tags(ctx: _RegistryRequest) -> Response:
    images = ctx.images.ledger.state.images
    tag_names = list_tags(images, ctx.repository)
    if not tag_names and all(
        name.repository != ctx.repository for image in images.values() for name in image.names
    ):
        raise NotFound(f"image repository {ctx.repository} not found in the cluster's registry")
    return _paginated_response(
        ctx.request, tag_names, lambda page: {"name": ctx.repository, "tags": page}
    )


async def _list_referrers(ctx: _RegistryRequest) -> Response:
    """List the artifacts that refer to an image, such as signatures and SBOMs."""
    subject = ctx.reference
    artifact_type = ctx.query_param("artifactType")
    if not is_digest(subject):
        raise _invalid_digest_error(subject)
    images = ctx.images.ledger.state.images
    referrers = {
        image.digest: _ReferrerDescriptor.from_manifest(await _read_manifest(ctx, image.digest))
        for image in images.values()
        if image.subject == subject
        and any(name.repository == ctx.repository for name in image.names)
    }
    # Include the artifacts that were attached with the tag schema.
    listed = find_image(images, ctx.repository, oci_referrers_fallback_tag(subject))
    if (
        listed is not None
        and (index := await _read_manifest(ctx, listed.digest)).media_type in INDEX_MEDIA_TYPES
    ):
        earlier = msgspec.json.decode(index.body, type=_ReferrersIndex).manifests
        referrers = {entry.digest: entry for entry in earlier} | referrers
    rows = [
        entry
        for _, entry in sorted(referrers.items())
        if artifact_type in ("", entry.artifact_type)
    ]
    return _ok_response(
        msgspec.json.encode(_ReferrersIndex(rows)),
        {
            "content-type": INDEX_MEDIA_TYPES[0],
            **({"oci-filters-applied": "artifactType"} if artifact_type else {}),
        },
    )


async def _read_manifest(ctx: _RegistryRequest, digest: str) -> RawManifest:
    async with ctx.images.image_source_from_other_nodes(
        f"{CLUSTER_REGISTRY_HOST}/{ctx.repository}@{digest}", digest
    ) as reader:
        return await reader.fetch_manifest(digest)


class _ReferrerDescriptor(msgspec.Struct, frozen=True, rename="camel", omit_defaults=True):
    """A descriptor in the response of the referrers API."""

    digest: str
    size: int
    media_type: str = ""
    artifact_type: str | None = None
    annotations: dict[str, str] | None = None

    @classmethod
    def from_manifest(cls, manifest: RawManifest) -> _ReferrerDescriptor:
        metadata = parse_artifact_metadata(manifest.body)
        return cls(
            manifest.digest,
            len(manifest.body),
            manifest.media_type,
            metadata.effective_artifact_type,
            metadata.annotations,
        )


class _ReferrersIndex(msgspec.Struct, frozen=True, rename="camel"):
    manifests: list[_ReferrerDescriptor]
    schema_version: int = 2
    media_type: str = INDEX_MEDIA_TYPES[0]


async def _get_manifest(ctx: _RegistryRequest) -> Response:
    reference = ctx.reference
    images = ctx.images.ledger.state.images
    image = find_image(images, ctx.repository, reference)
    if image is None and not (
        is_digest(reference)
        and await ctx.can_access_blob(reference, in_other_repository=reference in images)
    ):
        raise NotFound(f"image {ctx.repository}:{reference} not found")
    digest = image.digest if image else reference
    is_get = ctx.request.method == "GET"
    try:
        manifest = await _read_manifest(ctx, digest)
    except NoImageReplicaError as error:
        # A pushing client checks with HEAD and uploads what is missing. A GET must not return 404
        # while the image's nodes are unreachable, or the client would replace the image.
        if is_get and image:
            raise
        raise NotFound(f"image manifest {digest} not found: {error.reason}") from error
    return _ok_response(
        manifest.body if is_get else b"",
        {
            "content-type": manifest.media_type,
            "content-length": str(len(manifest.body)),
            "docker-content-digest": digest,
            "etag": f'"{digest}"',
        },
    )


async def _put_manifest(ctx: _RegistryRequest) -> Response:
    body = bytearray()
    async for chunk in iter_body_chunks(ctx.request):
        body += chunk
        if len(body) > MAX_MANIFEST_BYTES:
            raise PushRejectedError(
                f"the image manifest exceeds the limit of {MAX_MANIFEST_BYTES >> 20} MiB"
            )
    manifest = _parse_uploaded_manifest(ctx.request.headers.get("content-type", ""), bytes(body))
    reference = ctx.reference
    if is_digest(reference) and reference != manifest.digest:
        raise Malformed(
            f"the uploaded manifest has digest {manifest.digest}, not {reference}",
            hint="push again",
        )
    if not is_digest(reference) and not is_valid_image_tag(reference):
        raise Malformed(
            f"cannot push the image: {reference[:80]!r} is neither a tag nor a digest",
            hint="use a tag such as v1, or a sha256: digest",
        )
    parts = list_manifest_parts(manifest)
    for part in (*parts.blobs, *parts.manifests):
        if not await ctx.can_access_blob(part.digest):
            raise PushRejectedError(
                f"layer {part.digest} of the image has not been uploaded", hint="push again"
            )
    await ctx.images.accept_push(ctx.repository, reference, manifest, ctx.actor)
    response = _created_response(
        f"{REGISTRY_PATH_PREFIX}/{ctx.repository}/manifests/{manifest.digest}", manifest.digest
    )
    subject = parse_artifact_metadata(manifest.body).subject_digest
    if subject:
        response.headers["oci-subject"] = subject  # otherwise clients use the tag schema
    return response


async def _delete_image_reference(ctx: _RegistryRequest) -> Response:
    """Remove a tag or digest from a repository.

    This must be supported: regctl overwrites a tag that it cannot delete with an empty image.
    """
    if find_image(ctx.images.ledger.state.images, ctx.repository, ctx.reference) is None:
        raise NotFound(f"image {ctx.repository}:{ctx.reference} not found")
    await ctx.images.remove_tag_or_digest(ctx.repository, ctx.reference, ctx.actor)
    return Response(None, HTTPStatus.ACCEPTED, _API_VERSION_HEADERS)


async def _get_blob(ctx: _RegistryRequest) -> Response:
    digest = _validate_digest(ctx.reference)
    if not await ctx.can_access_blob(digest):
        raise NotFound(f"image blob {digest} not found")
    size = await ctx.images.store.protect_blob_from_gc(ctx.repository, digest)
    headers = {"content-type": _OCTET_STREAM, "docker-content-digest": digest}
    if ctx.request.method == "HEAD":
        if size is None:
            raise NotFound(f"image blob {digest} not found")
        return _ok_response(b"", headers | {"content-length": str(size)})
    if size is not None:
        return ClosingStreamingResponse(
            ctx.images.store.read_blob(digest),
            HTTPStatus.OK,
            _API_VERSION_HEADERS | headers | {"content-length": str(size)},
        )
    try:
        stream = await read_first_chunk_before_responding(_stream_blob_from_peers(ctx, digest))
    except NoImageReplicaError as error:
        raise NotFound(f"image blob {digest} not found: {error.reason}") from error
    return ClosingStreamingResponse(stream, HTTPStatus.OK, _API_VERSION_HEADERS | headers)


async def _stream_blob_from_peers(ctx: _RegistryRequest, digest: str) -> AsyncGenerator[bytes]:
    async with (
        ctx.images.image_source_from_other_nodes(
            f"{CLUSTER_REGISTRY_HOST}/{ctx.repository}@{digest}", digest
        ) as reader,
        reader.open_blob(digest) as blob,
    ):
        async for chunk in blob.chunks:
            yield chunk


async def _start_upload(ctx: _RegistryRequest) -> Response:
    images = ctx.images
    repository = ctx.repository
    mount_digest = ctx.query_param("mount")
    if (
        mount_digest
        and await ctx.can_access_blob(_validate_digest(mount_digest))
        and await images.store.protect_blob_from_gc(repository, mount_digest) is not None
    ):
        return _created_response(
            f"{REGISTRY_PATH_PREFIX}/{repository}/blobs/{mount_digest}", mount_digest
        )
    await images.store.disk_guard.ensure_space()
    upload = images.store.start_upload()
    if ctx.query_param("digest"):
        return await _finish_upload(msgspec.structs.replace(ctx, reference=upload))
    return _upload_progress_response(repository, upload, 0)


async def _store_upload_body(ctx: _RegistryRequest) -> int:
    range_match = re.fullmatch(
        r"(?:bytes )?(\d{1,18})-\d+.*", ctx.request.headers.get("content-range", "")
    )
    return await ctx.images.store.append_upload(
        ctx.repository,
        ctx.reference,
        iter_body_chunks(ctx.request),
        int(range_match[1]) if range_match else None,
        _content_length(ctx.request),
    )


async def _upload_chunk(ctx: _RegistryRequest) -> Response:
    received_bytes = await _store_upload_body(ctx)
    return _upload_progress_response(ctx.repository, ctx.reference, received_bytes)


async def _finish_upload(ctx: _RegistryRequest) -> Response:
    digest = _validate_digest(ctx.query_param("digest"))
    store = ctx.images.store
    await _store_upload_body(ctx)
    await store.commit_upload(ctx.repository, ctx.reference, digest)
    ctx.blob_index.record_upload(ctx.repository, digest)
    return _created_response(f"{REGISTRY_PATH_PREFIX}/{ctx.repository}/blobs/{digest}", digest)


async def _upload_status(ctx: _RegistryRequest) -> Response:
    received_bytes = await ctx.images.store.upload_offset(ctx.reference)
    return _upload_progress_response(
        ctx.repository, ctx.reference, received_bytes, HTTPStatus.NO_CONTENT
    )


async def _cancel_upload(ctx: _RegistryRequest) -> Response:
    await ctx.images.store.cancel_upload(ctx.reference)
    return Response(None, HTTPStatus.NO_CONTENT, _API_VERSION_HEADERS)


_HANDLERS: Mapping[tuple[str, str], Callable[[_RegistryRequest], Awaitable[Response]]] = {
    ("tags", "GET"): _list_tags,
    ("referrers", "GET"): _list_referrers,
    ("manifests", "GET"): _get_manifest,
    ("manifests", "HEAD"): _get_manifest,
    ("manifests", "PUT"): _put_manifest,
    ("manifests", "DELETE"): _delete_image_reference,
    ("blobs", "GET"): _get_blob,
    ("blobs", "HEAD"): _get_blob,
    ("uploads", "POST"): _start_upload,
    ("uploads", "GET"): _upload_status,
    ("uploads", "PATCH"): _upload_chunk,
    ("uploads", "PUT"): _finish_upload,
    ("uploads", "DELETE"): _cancel_upload,
}


# -- helpers ---------------------------------------------------------------------------------------


def _check_repository_access(state: State, token: Token, repository: str) -> None:
    if not is_valid_repository_name(repository):
        raise PushRejectedError(
            f"invalid repository name {repository[:80]!r}",
            hint="use lowercase letters and digits, separated by . _ - or /",
        )
    scopes = list_scopes(token)
    is_covered = make_image_repository_filter(state, scopes)
    # Build contexts are exempt: only a client that has the content knows the name.
    if not is_covered(repository) and not repository.startswith(f"{CONTEXT_REPOSITORY_PREFIX}/"):
        raise ForbiddenError(
            f"this token has no access to the images of {repository}",
            hint=advise_on_scopes(scopes),
        )


def _parse_uploaded_manifest(content_type: str, body: bytes) -> RawManifest:
    """Parse an uploaded manifest. Raises `Declined` if its type is not supported."""
    try:
        media_type = detect_media_type(content_type.partition(";")[0].strip(), body)
        return RawManifest(media_type=media_type, digest=compute_digest(body), body=body)
    except UnusableImageError as error:
        raise PushRejectedError(f"unsupported image: {error}") from error


def _content_length(request: Request) -> int:
    text = request.headers.get("content-length", "")
    return int(text) if text.isdigit() and len(text) < 19 else 0


def _validate_digest(digest: str) -> str:
    if not digest.startswith(SHA256_PREFIX) or not is_digest(digest):
        raise _invalid_digest_error(digest)
    return digest


def _invalid_digest_error(text: str) -> Malformed:
    return Malformed(f"invalid digest {text[:80]!r}: expected sha256: and 64 hexadecimal digits")


def _ok_response(body: bytes = b"{}", headers: Mapping[str, str] | None = None) -> Response:
    return Response(
        body,
        HTTPStatus.OK,
        {"content-type": "application/json", **_API_VERSION_HEADERS, **(headers or {})},
    )


def _paginated_response(
    request: Request, names: list[str], build_body: Callable[[list[str]], object]
) -> Response:
    """Return up to `n` of the sorted names after `last`, with a link to the next page."""
    last = request.query_params.get("last", "")
    n = request.query_params.get("n", "")
    remaining = [name for name in names if name > last]
    page = remaining[: int(n)] if n.isdecimal() and len(n) < 10 else remaining
    next_query = (
        urlencode({"n": n, "last": page[-1]}) if page and len(page) < len(remaining) else ""
    )
    return _ok_response(
        msgspec.json.encode(build_body(page)),
        {"link": f'<{request.scope["path"]}?{next_query}>; rel="next"'} if next_query else {},
    )


def _created_response(location: str, digest: str) -> Response:
    return Response(
        None,
        HTTPStatus.CREATED,
        _API_VERSION_HEADERS | {"location": location, "docker-content-digest": digest},
    )


def _upload_progress_response(
    repository: str, upload: str, received_bytes: int, status: HTTPStatus = HTTPStatus.ACCEPTED
) -> Response:
    return Response(
        None,
        status,
        _API_VERSION_HEADERS
        | {
            "location": f"{REGISTRY_PATH_PREFIX}/{repository}/blobs/uploads/{upload}",
            "range": _format_range_header(received_bytes),
            "docker-upload-uuid": upload,
        },
    )


def _format_range_header(received_bytes: int) -> str:
    return f"0-{max(0, received_bytes - 1)}"


def _not_found_code(path: str) -> str:
    """Return the specification's "unknown" error code for a path; clients use it to tell what is
    missing.
    """
    path_match = _REGISTRY_PATH_RE.fullmatch(path)
    return (
        _NOT_FOUND_CODES.get(path_match["kind"] or "uploads", "NAME_UNKNOWN")
        if path_match
        else "NAME_UNKNOWN"
    )


def _error_response(
    status: HTTPStatus, code: str, error: MillError, headers: Mapping[str, str] | None = None
) -> Response:
    text = f"{error.what}; {error.hint}" if error.hint else error.what
    body = msgspec.json.encode({"errors": [{"code": code, "message": text}]})
    return Response(
        body,
        status,
        {"content-type": "application/json", **_API_VERSION_HEADERS, **(headers or {})},
    )

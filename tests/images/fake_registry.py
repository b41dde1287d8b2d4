"""An in-process registry with injectable faults, for testing failed pulls."""

from __future__ import annotations

import asyncio
import base64
import contextlib
import json
import secrets
import socket
import threading
from collections.abc import AsyncIterator, Iterator
from dataclasses import dataclass, field

from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse, RedirectResponse, Response, StreamingResponse
from starlette.routing import Route
from uvicorn.config import Config
from uvicorn.server import Server

from tests.images.build import BuiltTestImage

USER, PASSWORD = "robot", "pass:word"
_STOP_TIMEOUT_S = 30.0


@dataclass
class FakeHttpRegistry:
    """The contents and behaviour of a fake registry. Fields may be changed at any time.

    `url`: set once it is serving.
    `auth`: 'none', 'basic' or 'bearer'.
    `login`: the accepted credentials.
    `challenges`: WWW-Authenticate values that replace the default; `{url}` is filled in.
    `bad_auth_status`: the status for unknown credentials.
    `retry_after`: Retry-After values; each rejects one request.
    `blob_store_url`: if set, blob requests are redirected there.
    `tampered`: digests that are served with one byte changed.
    `truncate_at`: digests whose download aborts once, after this many bytes.
    `stalled`: digests whose download does not start until they are removed from this set.
    `statuses`: statuses for the next requests, by path suffix.
    `log`: the method, path and Range of each request.
    """

    auth: str = "none"
    ranges: bool = True
    login: str = f"{USER}:{PASSWORD}"
    challenges: tuple[str, ...] = ()
    bad_auth_status: int = 401
    retry_after: list[str] = field(default_factory=list)
    blob_store_url: str = ""
    url: str = ""
    tampered: set[str] = field(default_factory=set)
    truncate_at: dict[str, int] = field(default_factory=dict)
    stalled: set[str] = field(default_factory=set)
    statuses: dict[str, list[int]] = field(default_factory=dict)
    tokens: set[str] = field(default_factory=set)
    log: list[tuple[str, str, str]] = field(default_factory=list)
    authorizations: list[str] = field(default_factory=list)
    _blobs: dict[str, bytes] = field(default_factory=dict)
    _manifests: dict[str, tuple[str, bytes]] = field(default_factory=dict)

    @property
    def host(self) -> str:
        """The HOST:PORT prefix for image names."""
        return self.url.removeprefix("http://")

    def add_image(self, tag: str, image: BuiltTestImage) -> None:
        """Serve an image under `tag` and its digest, in every repository."""
        self._blobs |= image.blobs
        for digest, body in image.manifests.items():
            kind = "application/vnd.oci.image.manifest.v1+json"
            self.add_manifest(digest, str(json.loads(body).get("mediaType", kind)), body)
        for reference in (tag, image.digest):
            self._manifests[reference] = (image.media_type, image.manifest)

    def add_blob(self, digest: str, body: bytes) -> None:
        """Serve a blob under the given digest."""
        self._blobs[digest] = body

    def add_manifest(self, reference: str, media_type: str, body: bytes) -> None:
        """Serve a manifest or index under the given tag or digest."""
        self._manifests[reference] = (media_type, body)

    def requests_for(self, suffix: str) -> list[tuple[str, str]]:
        """Return the method and Range of each request whose path ends with `suffix`."""
        return [(method, range_) for method, path, range_ in self.log if path.endswith(suffix)]

    async def manifest(self, request: Request) -> Response:
        if rejection := self._rejection_for(request):
            return rejection
        reference = request.path_params["reference"]
        if reference not in self._manifests:
            return _error(404, "MANIFEST_UNKNOWN")
        media_type, body = self._manifests[reference]
        headers = {
            "Docker-Content-Digest": reference if ":" in reference else self._digest_of(body)
        }
        return Response(self._maybe_tamper(reference, body), media_type=media_type, headers=headers)

    async def blob(self, request: Request) -> Response:
        if rejection := self._rejection_for(request):
            return rejection
        digest = request.path_params["digest"]
        while digest in self.stalled and not await request.is_disconnected():
            await asyncio.sleep(0.1)
        if self.blob_store_url:
            return RedirectResponse(f"{self.blob_store_url}{request.url.path}?signed=1")
        if digest not in self._blobs:
            return _error(404, "BLOB_UNKNOWN")
        body, status = self._maybe_tamper(digest, self._blobs[digest]), 200
        range_header = request.headers.get("Range", "")
        if range_header and self.ranges:
            body, status = body[int(range_header.removeprefix("bytes=").rstrip("-")) :], 206
        length = self.truncate_at.pop(digest, len(body))
        headers = {"Content-Length": str(len(body))}
        return StreamingResponse(
            _stream_truncated(body, length), status_code=status, headers=headers
        )

    async def token(self, request: Request) -> Response:
        self.log.append(("GET", request.url.path, request.query_params.get("scope", "")))
        if request.headers.get("Authorization") != self._basic_auth_header():
            return _error(self.bad_auth_status, "UNAUTHORIZED")
        token = secrets.token_hex(8)
        self.tokens.add(token)
        return JSONResponse({"token": token})

    async def base(self, request: Request) -> Response:
        return self._rejection_for(request) or JSONResponse({})

    def _basic_auth_header(self) -> str:
        return "Basic " + base64.b64encode(self.login.encode()).decode()

    def _rejection_for(self, request: Request) -> Response | None:
        path = request.url.path
        self.log.append((request.method, path, request.headers.get("Range", "")))
        self.authorizations.append(request.headers.get("Authorization", ""))
        if self.retry_after:
            rejection = _error(429, "TOOMANYREQUESTS")
            rejection.headers["Retry-After"] = self.retry_after.pop(0)
            return rejection
        for suffix, statuses in self.statuses.items():
            if path.endswith(suffix) and statuses:
                return _error(statuses.pop(0), "DENIED")
        authorization = request.headers.get("Authorization", "")
        is_authorized = {
            "none": True,
            "basic": authorization == self._basic_auth_header(),
            "bearer": authorization.removeprefix("Bearer ") in self.tokens,
        }[self.auth]
        if is_authorized:
            return None
        default_challenges = {
            "basic": 'Basic realm="test"',
            "bearer": 'Bearer realm="{url}/token",service="test"',
        }
        rejection = _error(self.bad_auth_status if authorization else 401, "UNAUTHORIZED")
        for line in self.challenges or (default_challenges[self.auth],):
            rejection.headers.append("WWW-Authenticate", line.replace("{url}", self.url))
        return rejection

    def _maybe_tamper(self, reference: str, body: bytes) -> bytes:
        if reference not in self.tampered:
            return body
        return body[:-1] + bytes([body[-1] ^ 1])

    def _digest_of(self, body: bytes) -> str:
        return next(
            ref for ref, (_, stored) in self._manifests.items() if stored is body and ":" in ref
        )


class _FastStopServer(Server):
    """A uvicorn server that stops immediately, instead of after two 0.1 s polls."""

    def __init__(self, config: Config) -> None:
        super().__init__(config)
        self.stop_requested = threading.Event()

    async def main_loop(self) -> None:
        await asyncio.to_thread(self.stop_requested.wait)

    async def shutdown(self, sockets: list[socket.socket] | None = None) -> None:
        for server in self.servers:
            server.close()
        for connection in list(self.server_state.connections):
            connection.transport.abort()


@contextlib.contextmanager
def serve_fake_registry(**settings: object) -> Iterator[FakeHttpRegistry]:
    """Serve a registry on a free port of 127.0.0.1, in a thread, until the block ends."""
    registry = FakeHttpRegistry(**settings)
    name = "{name:path}"
    routes = [
        Route("/token", registry.token),
        Route("/v2/", registry.base),
        Route(f"/v2/{name}/manifests/{{reference}}", registry.manifest),
        Route(f"/v2/{name}/blobs/{{digest}}", registry.blob),
    ]
    with socket.socket() as listener:
        listener.bind(("127.0.0.1", 0))
        registry.url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        config = Config(Starlette(routes=routes), log_config=None, lifespan="off")
        server = _FastStopServer(config)
        listener.listen()  # a request that comes before the server accepts waits here
        thread = threading.Thread(target=server.run, kwargs={"sockets": [listener]})
        thread.start()
        try:
            yield registry
        finally:
            server.stop_requested.set()
            thread.join(_STOP_TIMEOUT_S)


async def _stream_truncated(body: bytes, length: int) -> AsyncIterator[bytes]:
    step = 16 << 10
    for start in range(0, length, step):
        yield body[start : min(start + step, length)]
    if length < len(body):
        raise ConnectionAbortedError("the download breaks off here")


def _error(status: int, code: str) -> Response:
    body = {"errors": [{"code": code, "message": "said the registry"}]}
    return JSONResponse(body, status_code=status)

"""A registry in this process that can be told to misbehave: the ways a pull may go wrong."""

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

from tests.images.build import Image

USER, PASSWORD = "robot", "pass:word"
_READY_S = 30.0


@dataclass
class ServedRegistry:
    """What it holds and how it behaves; `url` once it serves. Change it at any time.

    `auth` is 'none', 'basic' or 'bearer'; `login` is whom it knows, `challenges` are the lines it
    asks with instead of its own, `{url}` filled in, `stranger` is its answer to an Authorization
    that it does not know. `limits` are values of Retry-After, one a refused request. Blobs are at
    `store`, where one is named. `tampered` digests are answered with a byte changed,
    `cut` ones break off after so many bytes, once; `statuses` are answered to the next requests of
    a path's ending. `log` is what was asked: method, path, Range.
    """

    auth: str = "none"
    ranges: bool = True
    login: str = f"{USER}:{PASSWORD}"
    challenges: tuple[str, ...] = ()
    stranger: int = 401
    limits: list[str] = field(default_factory=list)
    store: str = ""
    url: str = ""
    tampered: set[str] = field(default_factory=set)
    cut: dict[str, int] = field(default_factory=dict)
    statuses: dict[str, list[int]] = field(default_factory=dict)
    tokens: set[str] = field(default_factory=set)
    log: list[tuple[str, str, str]] = field(default_factory=list)
    authorizations: list[str] = field(default_factory=list)
    _blobs: dict[str, bytes] = field(default_factory=dict)
    _manifests: dict[str, tuple[str, bytes]] = field(default_factory=dict)

    @property
    def host(self) -> str:
        """As an image's name begins."""
        return self.url.removeprefix("http://")

    def hold(self, tag: str, image: Image) -> None:
        """Have an image, under a tag and its digest, in every repository."""
        self._blobs |= image.blobs
        for digest, body in image.manifests.items():
            kind = "application/vnd.oci.image.manifest.v1+json"
            self.hold_manifest(digest, str(json.loads(body).get("mediaType", kind)), body)
        for reference in (tag, image.digest):
            self._manifests[reference] = (image.media_type, image.manifest)

    def hold_blob(self, digest: str, body: bytes) -> None:
        """Have one blob by a digest of the caller's."""
        self._blobs[digest] = body

    def hold_manifest(self, reference: str, media_type: str, body: bytes) -> None:
        """Have one manifest or index by a tag or digest of the caller's."""
        self._manifests[reference] = (media_type, body)

    def asked(self, ending: str) -> list[tuple[str, str]]:
        """Method and Range of each request for a path with that ending."""
        return [(method, range_) for method, path, range_ in self.log if path.endswith(ending)]

    async def manifest(self, request: Request) -> Response:
        if refused := self._refuse(request):
            return refused
        reference = request.path_params["reference"]
        if reference not in self._manifests:
            return _error(404, "MANIFEST_UNKNOWN")
        media_type, body = self._manifests[reference]
        headers = {"Docker-Content-Digest": reference if ":" in reference else self._pin(body)}
        return Response(self._maybe_tamper(reference, body), media_type=media_type, headers=headers)

    async def blob(self, request: Request) -> Response:
        if refused := self._refuse(request):
            return refused
        digest = request.path_params["digest"]
        if self.store:
            return RedirectResponse(f"{self.store}{request.url.path}?signed=1")
        if digest not in self._blobs:
            return _error(404, "BLOB_UNKNOWN")
        body, status = self._maybe_tamper(digest, self._blobs[digest]), 200
        wanted = request.headers.get("Range", "")
        if wanted and self.ranges:
            body, status = body[int(wanted.removeprefix("bytes=").rstrip("-")) :], 206
        cut = self.cut.pop(digest, len(body))
        headers = {"Content-Length": str(len(body))}
        return StreamingResponse(_until(body, cut), status_code=status, headers=headers)

    async def token(self, request: Request) -> Response:
        self.log.append(("GET", request.url.path, request.query_params.get("scope", "")))
        if request.headers.get("Authorization") != self._basic():
            return _error(self.stranger, "UNAUTHORIZED")
        token = secrets.token_hex(8)
        self.tokens.add(token)
        return JSONResponse({"token": token})

    async def base(self, request: Request) -> Response:
        return self._refuse(request) or JSONResponse({})

    def _basic(self) -> str:
        return "Basic " + base64.b64encode(self.login.encode()).decode()

    def _refuse(self, request: Request) -> Response | None:
        path = request.url.path
        self.log.append((request.method, path, request.headers.get("Range", "")))
        self.authorizations.append(request.headers.get("Authorization", ""))
        if self.limits:
            refused = _error(429, "TOOMANYREQUESTS")
            refused.headers["Retry-After"] = self.limits.pop(0)
            return refused
        for ending, statuses in self.statuses.items():
            if path.endswith(ending) and statuses:
                return _error(statuses.pop(0), "DENIED")
        given = request.headers.get("Authorization", "")
        known = {
            "none": True, "basic": given == self._basic(),
            "bearer": given.removeprefix("Bearer ") in self.tokens,
        }[self.auth]
        if known:
            return None
        own = {"basic": 'Basic realm="test"', "bearer": 'Bearer realm="{url}/token",service="test"'}
        refused = _error(self.stranger if given else 401, "UNAUTHORIZED")
        for line in self.challenges or (own[self.auth],):
            refused.headers.append("WWW-Authenticate", line.replace("{url}", self.url))
        return refused

    def _maybe_tamper(self, reference: str, body: bytes) -> bytes:
        if reference not in self.tampered:
            return body
        return body[:-1] + bytes([body[-1] ^ 1])

    def _pin(self, body: bytes) -> str:
        return next(
            ref for ref, (_, held) in self._manifests.items() if held is body and ":" in ref
        )


class _Server(Server):
    """Ends at once, where uvicorn's own takes two looks, a tenth of a second apart."""

    def __init__(self, config: Config) -> None:
        super().__init__(config)
        self.ended = threading.Event()

    async def main_loop(self) -> None:
        await asyncio.to_thread(self.ended.wait)

    async def shutdown(self, sockets: list[socket.socket] | None = None) -> None:
        for server in self.servers:
            server.close()
        for connection in list(self.server_state.connections):
            connection.transport.abort()


@contextlib.contextmanager
def served_registry(**settings: object) -> Iterator[ServedRegistry]:
    """Serve a registry on a free port of 127.0.0.1, in a thread, until the block ends."""
    registry = ServedRegistry(**settings)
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
        server = _Server(config)
        listener.listen()  # a request that comes before the server accepts waits here
        thread = threading.Thread(target=server.run, kwargs={"sockets": [listener]})
        thread.start()
        try:
            yield registry
        finally:
            server.ended.set()
            thread.join(_READY_S)


async def _until(body: bytes, cut: int) -> AsyncIterator[bytes]:
    step = 16 << 10
    for start in range(0, cut, step):
        yield body[start : min(start + step, cut)]
    if cut < len(body):
        raise ConnectionAbortedError("the download breaks off here")


def _error(status: int, code: str) -> Response:
    body = {"errors": [{"code": code, "message": "said the registry"}]}
    return JSONResponse(body, status_code=status)

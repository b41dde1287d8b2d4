"""An S3 server on 127.0.0.1 that serves a directory as a bucket, and can be slow, silent or full.

It has the subset of S3 that restic uses, and checks only the key's ID.
"""

from __future__ import annotations

import contextlib
import hashlib
import threading
import time
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import NamedTuple
from urllib.parse import parse_qs, unquote, urlsplit


class Refusal(NamedTuple):
    """An S3 error response."""

    status: int
    code: str
    message: str


NO_SUCH_KEY = Refusal(404, "NoSuchKey", "The specified key does not exist.")
OVER_QUOTA = Refusal(403, "QuotaExceeded", "The bucket's quota is exceeded.")
ACCESS_DENIED = Refusal(403, "AccessDenied", "Access Denied.")
UNAVAILABLE = Refusal(503, "ServiceUnavailable", "The service is unavailable.")
UNKNOWN_KEY = Refusal(
    403, "InvalidAccessKeyId", "The AWS Access Key Id you provided does not exist in our records."
)


class FaultyS3(ThreadingHTTPServer):
    """The server. `fault(method, key)` runs before each response; it may block, or refuse."""

    daemon_threads = True

    def __init__(self, directory: Path) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.directory = directory
        self.location = f"s3:http://127.0.0.1:{self.server_port}/backups"
        self.key, self.delay_s = "first:secret", 0.0
        self.fault: Callable[[str, str], Refusal | None] = lambda _method, _key: None
        self.has_stalled, self.may_answer = threading.Event(), threading.Event()

    def stall_uploads(self, method: str, key: str) -> None:
        """Act as a `fault` that answers no upload of a volume's data until `may_answer` is set."""
        if method == "PUT" and key.startswith("volumes/") and "/data/" in key:
            self.has_stalled.set()
            self.may_answer.wait()

    def handle_error(self, *_: object) -> None:
        """Ignore a client that was killed."""


@contextlib.contextmanager
def serve_s3(directory: Path) -> Iterator[FaultyS3]:
    """Serve the directory for the duration of the block."""
    with FaultyS3(directory) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.02,))
        thread.start()
        try:
            yield server
        finally:
            server.may_answer.set()
            server.shutdown()
            thread.join()


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    server: FaultyS3

    def _handle(self) -> None:
        url, body = urlsplit(self.path), self._read_body()
        key, query = unquote(url.path).lstrip("/").partition("/")[2], parse_qs(url.query, True)
        file = self.server.directory / key
        time.sleep(self.server.delay_s)
        if f"Credential={self.server.key.partition(':')[0]}/" not in self.headers["Authorization"]:
            return self._refuse(UNKNOWN_KEY)
        if refusal := self.server.fault(self.command, key):
            return self._refuse(refusal)
        if "location" in query:
            return self._respond(200, b"<LocationConstraint></LocationConstraint>")
        if not key:
            return self._respond(200, self._list(query.get("prefix", [""])[0]))
        if self.command == "PUT":
            file.parent.mkdir(parents=True, exist_ok=True)
            file.write_bytes(body)
            return self._respond(200, etag=hashlib.md5(body, usedforsecurity=False).hexdigest())
        if self.command == "DELETE":
            file.unlink(missing_ok=True)
            return self._respond(204)
        if not file.is_file():
            return self._refuse(NO_SUCH_KEY)
        first, _, last = self.headers.get("Range", "0-").removeprefix("bytes=").partition("-")
        data = file.read_bytes()[int(first) : int(last) + 1 if last else None]
        return self._respond(206 if "Range" in self.headers else 200, data)

    do_GET = do_HEAD = do_PUT = do_DELETE = _handle

    def _list(self, prefix: str) -> bytes:
        directory, rows = self.server.directory, ""
        for file in sorted((directory / prefix).rglob("*")):
            with contextlib.suppress(FileNotFoundError):
                if file.is_file():
                    key, size = file.relative_to(directory), file.stat().st_size
                    rows += f"<Contents><Key>{key}</Key><Size>{size}</Size></Contents>"
        return (
            f"<ListBucketResult><IsTruncated>false</IsTruncated>{rows}</ListBucketResult>".encode()
        )

    def _read_body(self) -> bytes:
        """Return the body without the chunk signatures that are sent over plain HTTP."""
        raw = self.rfile.read(int(self.headers.get("Content-Length") or 0))
        if "STREAMING" not in self.headers.get("X-Amz-Content-Sha256", ""):
            return raw
        chunks, start = [], 0
        while size := int(raw[start : raw.index(b";", start)], 16):
            start = raw.index(b"\r\n", start) + 2
            chunks.append(raw[start : start + size])
            start += size + 2
        return b"".join(chunks)

    def _refuse(self, refusal: Refusal) -> None:
        error = f"<Error><Code>{refusal.code}</Code><Message>{refusal.message}</Message></Error>"
        self._respond(refusal.status, error.encode())

    def _respond(self, status: int, body: bytes = b"", etag: str = "0") -> None:
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Last-Modified", "Wed, 21 Oct 2015 07:28:00 GMT")
        self.send_header("ETag", f'"{etag}"')
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        pass

"""Backups to S3 create a missing bucket and pass the configured options to the store."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qs, unquote, urlsplit

import pytest

from reconciler.executor.agent.backups import restic


class FakeS3Handler(BaseHTTPRequestHandler):
    """The subset of S3 that restic uses. Like the Garage store, it requires the region `garage`."""

    protocol_version = "HTTP/1.1"
    buckets: dict[str, dict[str, bytes]]

    def _handle(self) -> None:
        url = urlsplit(self.path)
        bucket, _, key = unquote(url.path).strip("/").partition("/")
        query = parse_qs(url.query, keep_blank_values=True)
        body = self._read_body()
        if "/garage/s3/" not in self.headers["Authorization"]:
            return self._respond(400, b"<Error><Code>AuthorizationHeaderMalformed</Code></Error>")
        if self.command == "PUT" and not key:
            self.buckets[bucket] = {}
            return self._respond(200)
        if bucket not in self.buckets:
            return self._respond(
                404,
                b"<Error><Code>NoSuchBucket</Code><Message>The specified bucket "
                b"does not exist</Message></Error>",
            )
        objects = self.buckets[bucket]
        if self.command == "PUT":
            objects[key] = body
            return self._respond(200)
        if self.command == "DELETE":
            objects.pop(key, None)
            return self._respond(204)
        if key in objects:
            return self._respond(200, objects[key])
        if key:
            return self._respond(
                404,
                b"<Error><Code>NoSuchKey</Code><Message>The specified key does "
                b"not exist.</Message></Error>",
            )
        prefix = query.get("prefix", [""])[0]
        return self._respond(
            200,
            "".join(
                (
                    "<ListBucketResult><IsTruncated>false</IsTruncated>",
                    *(
                        f"<Contents><Key>{object_key}</Key><Size>{len(data)}</Size></Contents>"
                        for object_key, data in sorted(objects.items())
                        if object_key.startswith(prefix)
                    ),
                    "</ListBucketResult>",
                )
            ).encode(),
        )

    do_GET = do_HEAD = do_PUT = do_DELETE = _handle

    def _read_body(self) -> bytes:
        """Return the request body without the chunk signatures that are sent over plain HTTP."""
        raw = self.rfile.read(int(self.headers.get("Content-Length") or 0))
        if "aws-chunked" not in self.headers.get(
            "Content-Encoding", ""
        ) and "STREAMING" not in self.headers.get("X-Amz-Content-Sha256", ""):
            return raw
        body = b""
        while size := int(raw.partition(b";")[0].partition(b"\r\n")[0], 16):
            raw = raw.partition(b"\r\n")[2]
            body, raw = body + raw[:size], raw[size + 2 :]
        return body

    def _respond(self, status: int, body: bytes = b"") -> None:
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Last-Modified", "Wed, 21 Oct 2015 07:28:00 GMT")
        self.send_header("ETag", '"x"')
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(body)

    def log_message(self, *_: object) -> None:
        pass


@pytest.fixture
def s3_server() -> Iterator[ThreadingHTTPServer]:
    handler = type("Own", (FakeS3Handler,), {"buckets": {}})
    server = ThreadingHTTPServer(("127.0.0.1", 0), handler)
    thread = threading.Thread(target=server.serve_forever)
    thread.start()
    try:
        yield server
    finally:
        server.shutdown()
        thread.join()
        server.server_close()


@pytest.mark.slow
@pytest.mark.programs("restic")
async def test_missing_bucket_is_created_in_configured_region(
    s3_server: ThreadingHTTPServer, tmp_path: Path
) -> None:
    repository = restic.ResticRepository(
        f"s3:http://127.0.0.1:{s3_server.server_port}/shop/mill",
        tmp_path,
        "a long password",
        "ID:SECRET\r\n region=garage\r\n",
    )
    with pytest.raises(restic.RepositoryNotFoundError, match="does not exist"):
        await restic.ensure_repository(repository, create=False)
    await restic.ensure_repository(repository)
    await restic.ensure_repository(repository, create=False)
    buckets = s3_server.RequestHandlerClass.buckets
    assert "mill/config" in buckets["shop"]

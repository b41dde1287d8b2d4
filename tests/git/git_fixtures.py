"""Real git repositories, and HTTP servers for them on loopback."""

from __future__ import annotations

import base64
import contextlib
import io
import json
import os
import socket
import subprocess
import threading
from collections.abc import Callable
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

from reconciler.git.reader.reader_messages import CommitManifests, GitTarget, PollResult, ReadRules
from reconciler.git.reader.remote_fetch import PackRequest, download_pack
from reconciler.git.reader.repository_poller import DEFAULT_READ_TIMEOUT_S, RepositoryPoller
from reconciler.git.repository_url import GitCredentials, parse_location

GIT_ENV = {
    "PATH": os.environ["PATH"],
    "HOME": "/nonexistent",
    "GIT_CONFIG_NOSYSTEM": "1",
    "GIT_CONFIG_GLOBAL": "/dev/null",
    "LC_ALL": "C.UTF-8",
    "GIT_AUTHOR_NAME": "Ada",
    "GIT_AUTHOR_EMAIL": "ada@example.com",
    "GIT_COMMITTER_NAME": "Ada",
    "GIT_COMMITTER_EMAIL": "ada@example.com",
}
WEB_MANIFEST = 'service "web" { image = "registry.example.com/web:v1" }\n'


async def poll_url(
    poller: RepositoryPoller,
    url: str,
    last: str = "",
    *,
    branch: str = "main",
    path: str = "/",
    credentials: GitCredentials | None = None,
    deadline_s: float = DEFAULT_READ_TIMEOUT_S,
    **rules: Any,
) -> PollResult:
    options = {"credentials": credentials, "deadline_s": deadline_s, "rules": ReadRules(**rules)}
    return await poller.poll(parse_location(url), branch, path, last, **options)


async def poll_for_commit(
    poller: RepositoryPoller, url: str, last: str = "", **kwargs: Any
) -> CommitManifests:
    """Poll a repository, assert that the result is a new commit, and return it."""
    result = await poll_url(poller, url, last, **kwargs)
    assert isinstance(result, CommitManifests), result
    return result


def count_objects_in_history_pack(target: GitTarget) -> int:
    """Request a branch's commits without their trees, and return the number of objects sent."""
    pack = io.BytesIO()
    download_pack(target, PackRequest([], b"tree:0", 100), pack.write)
    return int.from_bytes(pack.getvalue()[8:12])


def git(directory: Path, *arguments: str | bytes, text: bytes | None = None) -> str:
    """Run git and return its stripped output."""
    process = subprocess.run(
        ["git", *arguments],
        cwd=directory,
        env=GIT_ENV,
        input=text,
        capture_output=True,
        check=False,
        timeout=60,
    )
    assert process.returncode == 0, process.stderr.decode(errors="replace")
    return process.stdout.decode(errors="replace").strip()


class GitWorkTree:
    """A repository with a work tree, modified through the git program."""

    def __init__(self, directory: Path, object_format: str = "sha1") -> None:
        self.directory = directory
        directory.mkdir(parents=True)
        git(directory, "init", "-q", "-b", "main", f"--object-format={object_format}")
        with (directory / ".git" / "config").open("a") as config:
            # Otherwise each commit starts a needless maintenance process.
            config.write("[uploadpack]\nallowFilter = true\n[maintenance]\nauto = false\n")

    def commit(self, files: dict[str, str | bytes | None], message: str = "change") -> str:
        """Write the files, deleting those whose value is None, and commit everything. Return the
        commit id.
        """
        for name, text in files.items():
            path = self.directory / name
            if text is None:
                path.unlink()
                continue
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(text.encode() if isinstance(text, str) else text)
        return self.commit_all(message)

    def commit_all(self, message: str = "change") -> str:
        """Commit the work tree as it is and return the commit id."""
        git(self.directory, "add", "-A")
        git(self.directory, "commit", "-q", "--allow-empty", "-m", message)
        return self.head()

    def commit_tree(self, tree: str) -> str:
        """Point `main` at a new commit of a handcrafted tree, and return the commit id."""
        sha = git(self.directory, "commit-tree", "-m", "by hand", tree)
        git(self.directory, "update-ref", "refs/heads/main", sha)
        return sha

    def write_blob(self, data: bytes) -> str:
        """Store a blob and return its id."""
        return git(self.directory, "hash-object", "-w", "--stdin", text=data)

    def write_tree(self, *rows: tuple[str, str, str, bytes]) -> str:
        """Store a tree of (mode, type, id, name) rows without validating the names, and return its
        id.
        """
        text = b"".join(
            f"{mode} {kind} {sha}\t".encode() + name + b"\0" for mode, kind, sha, name in rows
        )
        return git(self.directory, "mktree", "-z", "--missing", text=text)

    def head(self) -> str:
        """Return the id of the checked-out commit."""
        return git(self.directory, "rev-parse", "HEAD")

    @property
    def url(self) -> str:
        """The repository's `file://` URL."""
        return f"file://{self.directory}"


def run_http_backend(root: Path, request: BaseHTTPRequestHandler, body: bytes) -> bytes:
    """Pass a request to the CGI program `git http-backend` and return its output."""
    path, _, query = request.path.partition("?")
    env = GIT_ENV | {
        "GIT_PROJECT_ROOT": str(root),
        "GIT_HTTP_EXPORT_ALL": "1",
        "PATH_INFO": path,
        "QUERY_STRING": query,
        "REQUEST_METHOD": request.command,
        "CONTENT_TYPE": request.headers.get("Content-Type", ""),
        "CONTENT_LENGTH": str(len(body)),
        "GIT_PROTOCOL": request.headers.get("Git-Protocol", ""),
        "HTTP_CONTENT_ENCODING": request.headers.get("Content-Encoding", ""),
    }
    return subprocess.run(
        ["git", "http-backend"], env=env, input=body, capture_output=True, check=False, timeout=120
    ).stdout


class GitServer:
    """A small HTTP server in front of `git http-backend`, which records its requests.

    Each of `retry_after_values` rejects one request with 429 and that Retry-After. While
    `stall_fetches` is set, a fetch receives one byte every 50 ms; `fetch_stalled` is set once such
    a fetch starts.
    """

    def __init__(self, root: Path, user_password: str | None = None) -> None:
        self.requests: list[str] = []
        self.lfs_objects: dict[str, bytes] = {}
        """The server's Git LFS objects, by SHA-256."""
        self.retry_after_values: list[str] = []
        self.sent_bytes = self.fetch_count = 0
        self.refuse: Callable[[str, bytes], tuple[int, bytes] | None] = lambda *_: None
        """Maps a request's Authorization header and body to the status and text of a refusal.
        With the status 200, the text is sent as an `ERR` packet."""
        self.pause_s = 0.0
        """The delay for each 64 KiB of a response."""
        self.only_v0 = False
        self.keep_alive = False
        self.connection_count = 0
        self.dropped_requests = 0
        """The number of upcoming requests whose connection is closed without a response."""
        self.redirects: dict[str, str] = {}
        """The new directory of each repository that has moved."""
        self.stall_fetches = threading.Event()
        self.fetch_stalled = threading.Event()
        self._closing = threading.Event()
        server = self

        class Handler(BaseHTTPRequestHandler):
            def setup(self) -> None:
                server.connection_count += 1
                if server.keep_alive:
                    self.protocol_version = "HTTP/1.1"
                super().setup()

            def do_GET(self) -> None:
                self._respond()

            def do_POST(self) -> None:
                self._respond()

            def log_message(self, *_: object) -> None:
                pass

            def _respond(self) -> None:
                server.requests.append(f"{self.command} {self.path}")
                if server.dropped_requests:
                    server.dropped_requests -= 1
                    self.close_connection = True
                    return
                if server.retry_after_values:
                    self.send_response(429)
                    self.send_header("Retry-After", server.retry_after_values.pop(0))
                    self.end_headers()
                    return
                if user_password is not None:
                    expected = "Basic " + base64.b64encode(user_password.encode()).decode()
                    if self.headers.get("Authorization") != expected:
                        self.send_response(401)
                        self.send_header("WWW-Authenticate", 'Basic realm="git"')
                        self.end_headers()
                        return
                body = self.rfile.read(int(self.headers.get("Content-Length") or 0))
                directory, _, rest = self.path[1:].partition("/")
                if directory in server.redirects:
                    self.send_response(301)
                    self.send_header("Location", f"/{server.redirects[directory]}/{rest}")
                    self.send_header("Content-Length", "0")
                    self.end_headers()
                    return
                if refusal := server.refuse(self.headers.get("Authorization", ""), body):
                    self._send_refusal(*refusal)
                    return
                if "/info/lfs/" in self.path:
                    self._serve_lfs(body)
                    return
                if server.stall_fetches.is_set() and b"command=fetch" in body:
                    self._stall()
                    return
                if server.only_v0:
                    del self.headers["Git-Protocol"]
                out = run_http_backend(root, self, body)
                head, _, content = out.partition(b"\r\n\r\n")
                fields = dict(line.split(": ", 1) for line in head.decode().splitlines())
                self.send_response(int(fields.pop("Status", "200 OK").split()[0]))
                for name, value in fields.items():
                    self.send_header(name, value)
                self.send_header("Content-Length", str(len(content)))
                self.end_headers()
                server.sent_bytes += len(content)
                server.fetch_count += b"want " in body
                with contextlib.suppress(BrokenPipeError, ConnectionResetError):
                    for offset in range(0, len(content), 1 << 16):
                        server._closing.wait(server.pause_s if offset else 0)
                        self.wfile.write(content[offset : offset + (1 << 16)])

            def _send_refusal(self, status: int, text: bytes) -> None:
                content_type = "text/plain"
                if status == 200:
                    content_type = "application/x-git-upload-pack-result"
                    text = b"%04xERR %s" % (len(text) + 8, text)
                self.send_response(status)
                self.send_header("Content-Type", content_type)
                self.send_header("Content-Length", str(len(text)))
                self.end_headers()
                self.wfile.write(text)

            def _serve_lfs(self, body: bytes) -> None:
                """Serve the git-lfs "Batch API" and "Basic transfers"."""
                base_path, _, oid = self.path.rpartition("/")
                if oid == "batch":
                    object_ids = [item["oid"] for item in json.loads(body)["objects"]]
                    url = f"http://{self.headers['Host']}{base_path}"
                    content = json.dumps(
                        {
                            "objects": [
                                {
                                    "oid": object_id,
                                    **(
                                        {"actions": {"download": {"href": f"{url}/{object_id}"}}}
                                        if object_id in server.lfs_objects
                                        else {
                                            "error": {
                                                "code": 404,
                                                "message": "Object does not exist",
                                            }
                                        }
                                    ),
                                }
                                for object_id in object_ids
                            ]
                        }
                    ).encode()
                else:
                    content = server.lfs_objects[oid]
                self.send_response(200)
                self.send_header("Content-Length", str(len(content)))
                self.end_headers()
                self.wfile.write(content)

            def _stall(self) -> None:
                self.send_response(200)
                self.send_header("Content-Type", "application/x-git-upload-pack-result")
                self.end_headers()
                server.fetch_stalled.set()
                with contextlib.suppress(BrokenPipeError, ConnectionResetError):
                    while not server._closing.wait(0.05):
                        self.wfile.write(b"e")

        self._http = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self._thread = threading.Thread(target=self._http.serve_forever, args=(0.05,))
        self._thread.start()

    def url(self, repository: GitWorkTree) -> str:
        """Return a repository's URL on this server."""
        return self.url_for_directory(repository.directory.name)

    def url_for_directory(self, directory: str) -> str:
        """Return the URL of the repository in a subdirectory of the server's root."""
        return f"http://127.0.0.1:{self._http.server_port}/{directory}"

    def close(self) -> None:
        """Stop serving."""
        self._closing.set()
        self._http.shutdown()
        self._http.server_close()
        self._thread.join()


class DrippingServer:
    """An HTTP server that responds with one byte every 50 ms, indefinitely."""

    def __init__(self) -> None:
        self._stop = threading.Event()
        self.connected = threading.Event()
        self._socket = socket.create_server(("127.0.0.1", 0))
        self._threads = [threading.Thread(target=self._accept)]
        self._threads[0].start()
        self.url = f"http://127.0.0.1:{self._socket.getsockname()[1]}/app.git"

    def _accept(self) -> None:
        while not self._stop.is_set():
            with contextlib.suppress(OSError):
                connection, _ = self._socket.accept()
                self.connected.set()
                thread = threading.Thread(target=self._drip, args=(connection,))
                self._threads.append(thread)
                thread.start()

    def _drip(self, connection: socket.socket) -> None:
        with connection, contextlib.suppress(OSError):
            connection.sendall(
                b"HTTP/1.1 200 OK\r\n"
                b"Content-Type: application/x-git-upload-pack-advertisement\r\n\r\n"
            )
            while not self._stop.wait(0.05):
                connection.sendall(b"e")  # "eeee" announces a packet of 61,166 bytes

    def close(self) -> None:
        """Stop the server and its connection threads."""
        self._stop.set()
        with contextlib.suppress(OSError):
            self._socket.shutdown(socket.SHUT_RDWR)
        self._socket.close()
        for thread in self._threads:
            thread.join()

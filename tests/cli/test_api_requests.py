"""Commands use declared calls and typed responses, and work with a newer server."""

from __future__ import annotations

import ast
import json
import re
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import httpx
import pytest

import reconciler.cli
from reconciler.api.client import Client
from tests.api.cluster import ApiTestCluster, complete_deploy
from tests.cli.conftest import CliRunner

pytestmark = pytest.mark.slow

SOURCES = sorted(Path(reconciler.cli.__file__).parent.rglob("*.py"))
UNTYPED_CODE_RE = re.compile(
    r"/v1/|\bgetattr\(|__getattr__|(dict|Mapping)\[str, Any\]|SimpleNamespace|\bcast\("
    r"|open_exec_session|build_path_and_query"
)
COMMANDS = (
    "git add app /srv/app",
    "git set app --branch trunk",
    "git gate app --approval",
    "git previews app --host *.preview.example.com",
    "git show app",
    "git list",
    "secret set key value",
    "secret list",
    "token create --role read",
    "token list",
    "status --check",
    "nodes",
    "label node-1 gpu",
    "services",
    "services web",
    "ps",
    "routes",
    "deploys",
    "deploy-show",
    "changes",
    "why web",
    "events",
    "alarms",
    "tasks",
    "images",
    "hotfix list",
    "folder list",
    "certificates",
    "ui set --host mill.example.com",
    "whoami",
)
ENUM_FIELDS = ("status", "outcome", "action", "kind", "role", "gate", "volumes")


def test_cli_has_no_api_paths_and_no_untyped_responses() -> None:
    assert [
        f"{file.name}:{number}: {line.strip()}"
        for file in SOURCES
        for number, line in enumerate(file.read_text().splitlines(), 1)
        if UNTYPED_CODE_RE.search(line)
    ] == []


def test_cli_uses_only_client_methods_that_have_a_signature() -> None:
    """The client's short methods for single endpoints accept any argument."""
    used = {
        node.attr
        for file in SOURCES
        for node in ast.walk(ast.parse(file.read_text()))
        if isinstance(node, ast.Attribute)
        and ast.unparse(node.value) in ("client", "api", "self._client")
    }
    assert "call" in used
    kinds = {name: type(vars(Client)[name]).__name__ for name in used}
    assert {name for name, kind in kinds.items() if kind not in ("function", "property")} == set()


@contextmanager
def rewriting_proxy(url: str, rewrite: Callable[[bytes], bytes]) -> Iterator[str]:
    """Yield the address of a server that passes requests to `url` and rewrites the responses."""
    upstream = httpx.Client(base_url=url, timeout=60, verify=False)

    class Handler(BaseHTTPRequestHandler):
        protocol_version = "HTTP/1.1"

        def forward(self) -> None:
            content = self.rfile.read(int(self.headers.get("content-length", 0)))
            response = upstream.request(
                self.command, self.path, content=content, headers=dict(self.headers)
            )
            body = rewrite(response.content) if response.is_success else response.content
            self.send_response_only(response.status_code)
            self.send_header("content-type", response.headers["content-type"])
            self.send_header("content-length", str(len(body)))
            self.send_header("connection", "close")
            self.end_headers()
            self.wfile.write(body)

        do_GET = do_POST = do_PUT = forward

    with upstream, ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            yield f"127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


def as_newer_release(body: bytes) -> bytes:
    """Add a field to each record, and replace each status and kind with an unknown one."""

    def extend(record: dict[str, object]) -> dict[str, object]:
        changed = {name: "novel" for name in ENUM_FIELDS if isinstance(record.get(name), str)}
        added = {"added_later": [1]} if record.keys() & {"index", "name", "id"} else {}
        return record | changed | added

    return json.dumps(json.loads(body, object_hook=extend)).encode()


async def test_commands_show_unknown_values_of_a_newer_server(
    mill: CliRunner, cluster: ApiTestCluster
) -> None:
    await complete_deploy(cluster)
    with rewriting_proxy(mill.address, as_newer_release) as mill.address:
        results = {line: await mill.run_async(*line.split()) for line in COMMANDS}
    assert {line: result.err for line, result in results.items() if result.code} == {}
    for line in ("status --check", "nodes", "ps", "deploys", "git list", "whoami"):
        assert "novel" in results[line].out, line


async def test_json_output_keeps_the_fields_of_a_newer_server(
    mill: CliRunner, cluster: ApiTestCluster
) -> None:
    await complete_deploy(cluster)
    mill.write("mill.mill", "service web")
    with rewriting_proxy(mill.address, as_newer_release) as mill.address:
        results = {
            line: await mill.run_async(*line.split(), "--json") for line in (*COMMANDS, "plan")
        }
    assert [line for line, result in results.items() if "added_later" not in result.out] == []


async def test_response_that_is_not_the_declared_type_is_an_error_with_a_hint(
    mill: CliRunner,
) -> None:
    url = mill.address
    for body in (b"<html></html>", b'{"index": 1, "nodes": 3}'):
        with rewriting_proxy(url, lambda _, body=body: body) as mill.address:
            result = await mill.run_async("nodes")
        assert (result.code, result.out) == (1, "")
        assert result.err.startswith("error: cannot read the response to GET /v1/nodes: ")
        assert "\nhint: " in result.err

"""The declarations of the API calls, and the layout of the server that serves them."""

from __future__ import annotations

import ast
import importlib
import pkgutil
import re
import subprocess
import sys
from graphlib import TopologicalSorter
from pathlib import Path

import pytest

from reconciler.api import calls, server
from reconciler.api.calls import BaseCall, RawCall, Route, backups, logs
from reconciler.api.calls.sources import ApproveCommit
from reconciler.api.calls.volumes import ListVolumes
from reconciler.api.server.app import CALLS
from reconciler.api.server.bind import bind
from reconciler.executor.rpc.messages import MAX_TAIL_LINES

SERVER = Path(server.__file__).parent
CALL_MODULES = [module.name for module in pkgutil.iter_modules(calls.__path__)]
SLOW_CALL_MODULES = {"certificates", "hotfixes", "join", "plans", "receipts", "task_runs"}
"""Their request or response types are stored records."""


def list_server_imports() -> dict[str, set[str]]:
    """Return the server modules that each server module imports, also inside functions."""
    files = {
        ".".join(file.relative_to(SERVER).with_suffix("").parts).removesuffix(".__init__"): file
        for file in SERVER.rglob("*.py")
    }
    imports: dict[str, set[str]] = {module: set() for module in files}
    for module, file in files.items():
        for node in ast.walk(ast.parse(file.read_text())):
            if isinstance(node, ast.ImportFrom) and str(node.module).startswith(server.__name__):
                for alias in node.names:
                    name = f"{node.module}.{alias.name}".removeprefix(f"{server.__name__}.")
                    imports[module].add(name if name in files else name.rpartition(".")[0])
    return imports


@pytest.mark.slow
def test_server_has_no_import_cycle():
    imports = list_server_imports()
    assert "bind" in imports["handlers.sources.gates"]
    TopologicalSorter(imports).prepare()  # raises CycleError, which names the cycle


@pytest.mark.slow
def test_handlers_are_imported_only_by_their_own_resource_and_the_app():
    assert [
        (module, imported)
        for module, imports in list_server_imports().items()
        for imported in imports
        if imported.startswith("handlers.")
        and module != "app"
        and module.split(".")[:2] != imported.split(".")[:2]
    ] == []


def test_every_declared_call_is_served_once():
    declared = [
        (call.route.method, call.route.path)
        for name in CALL_MODULES
        for call in vars(importlib.import_module(f"{calls.__name__}.{name}")).values()
        if isinstance(call, type) and issubclass(call, BaseCall) and hasattr(call, "route")
    ]
    assert sorted(declared) == sorted((endpoint.method, endpoint.path) for endpoint in CALLS)


def test_calls_are_imported_without_stored_records_or_asyncio():
    modules = [f"{calls.__name__}.{name}" for name in {*CALL_MODULES} - SLOW_CALL_MODULES]
    code = f"import sys, {', '.join(modules)}; print(*sys.modules)"
    loaded = subprocess.run([sys.executable, "-c", code], check=True, capture_output=True).stdout
    assert not {"reconciler.versioned_structs", "asyncio"} & {*loaded.decode().split()}


def test_call_whose_fields_do_not_match_its_path_cannot_be_bound():
    class ShowThing(RawCall, frozen=True):
        route = Route("GET", "/v1/things/{name}", role="read")
        id: str

    async def show_thing(_ctx, _call): ...

    with pytest.raises(TypeError, match="ShowThing do not match its route"):
        bind(ShowThing.handled_by(show_thing))


@pytest.mark.parametrize(
    ("call", "target"),
    [
        (ApproveCommit("a/b?c"), "/v1/sources/a%2Fb%3Fc/approve"),
        (ApproveCommit("web", commit="a&b=é"), "/v1/sources/web/approve?commit=a%26b%3D%C3%A9"),
        (backups.RestoreVolume("db"), "/v1/volumes/db/restore"),
        (backups.RestoreVolume("db", from_=""), "/v1/volumes/db/restore?from="),
        (ListVolumes(), "/v1/volumes"),
        (
            logs.SearchLogs(("a", "b"), follow=True, tail=0),
            "/v1/logs?name=a&name=b&follow=true&tail=0&stale=ok",
        ),
    ],
)
def test_request_has_escaped_parameters_and_is_stale_only_if_its_route_allows_it(call, target):
    assert call.to_http(stale=True).target == target


def test_declared_limits_equal_those_of_the_components_behind_them():
    assert logs.MAX_TAIL == MAX_TAIL_LINES


async def test_invalid_body_is_reported_after_scope_and_existence_and_writes_nothing(cluster, api):
    created = await api.post("/v1/tokens", json={"role": "deploy", "services": ["web"]})
    limited, invalid = cluster.client(token=created.json()["token"]), {"unknown": 1}
    index = cluster.nodes[0].state.index
    assert (await limited.post("/v1/services/db/scale", json=invalid)).status_code == 403
    assert (await api.put("/v1/sources/nowhere/gates", json=invalid)).status_code == 404
    for endpoint in CALLS:
        if endpoint.body_type is not None:
            path = re.sub(r"{\w+}", "web", endpoint.path)
            response = await api.request(endpoint.method, path, json=invalid)
            assert response.status_code in (404, 422), path
    assert cluster.nodes[0].state.index == index

"""Tests of `mill services`, `mill ps` and `mill routes`."""

from __future__ import annotations

import json

import pytest

from reconciler.language.spec import ListenPortSpec, Route, TrafficSplitShare
from tests.api.cluster import ApiTestCluster, complete_deploy
from tests.cli.conftest import CliRunner


async def test_ps_filters_by_service_and_rejects_an_unknown_one(
    mill: CliRunner, cluster: ApiTestCluster
) -> None:
    await complete_deploy(cluster, "service web\nservice api")
    assert [line.split()[1] for line in (await mill.run_async("ps", "web")).lines] == [
        "SERVICE",
        "web",
    ]
    rejected = await mill.run_async("ps", "web", "nosuch")
    assert (rejected.code, rejected.err.splitlines()[0]) == (5, "error: service nosuch not found")
    listing = json.loads((await mill.run_async("ps", "web", "--json")).out)
    assert [alloc["service"] for alloc in listing["allocations"]] == ["web"]
    assert "stopped" not in listing


async def test_ps_on_a_terminal_says_how_to_deploy_the_first_service(
    mill: CliRunner, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setenv("COLUMNS", "100")
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    assert "no services yet: deploy one with" in (await mill.run_async("ps")).out


async def test_service_details_show_routes_revisions_and_last_deploy(
    mill: CliRunner, cluster: ApiTestCluster
) -> None:
    cluster.nodes[0].deploys.routes["web"] = (Route(host="app.example.com", path="/"),)
    first, second = await complete_deploy(cluster), await complete_deploy(cluster)
    lines = (await mill.run_async("services", "web")).lines
    assert lines[:3] == [
        "web: registry.test/web:v1, 1 of 1 healthy",
        "  owner        manual",
        "  address      curl -H 'Host: app.example.com' http://127.0.0.1:4404/",
    ]
    assert lines[3].startswith(f"  last deploy  {second} (manual), ")
    assert lines[3].endswith(" ago: deployed")
    assert [(line.split()[0], line.split()[-1]) for line in lines[-2:]] == [
        ("2", second),
        ("1", first),
    ]
    assert (await mill.run_async("services", "nosuch")).code == 5
    assert (await mill.run_async("routes")).lines[1].split()[:3] == ["app.example.com", "/", "web"]


async def test_routes_show_redirects_maintenance_and_traffic_splits(
    mill: CliRunner, cluster: ApiTestCluster
) -> None:
    cluster.nodes[0].deploys.routes["web"] = (
        Route(host="a.example.com"),
        Route(host="b.example.com", redirect="example.com"),
        Route(host="c.example.com", maintenance="Back at noon"),
        Route(host="d.example.com", split=(TrafficSplitShare("next", 10),)),
    )
    await complete_deploy(cluster)
    headers, *rows = (await mill.run_async("routes")).lines
    column = headers.index("TRAFFIC")
    assert [row[column:].strip() for row in rows] == [
        "the service",
        "redirected to example.com",
        "the maintenance page",
        "10% to next",
    ]
    output = [
        {"redirect", "maintenance", "split"} & row.keys()
        for row in json.loads((await mill.run_async("routes", "--json")).out)["routes"]
    ]
    assert output == [set(), {"redirect"}, {"maintenance"}, {"split"}]


async def test_published_ports_are_listed_below_the_routes(
    mill: CliRunner, cluster: ApiTestCluster
) -> None:
    cluster.nodes[0].deploys.routes["web"] = (Route(host="*", path="/"),)
    cluster.nodes[0].deploys.listens["db"] = (ListenPortSpec(protocol="tcp", port=5432),)
    await complete_deploy(cluster, "service web\nservice db")
    lines = (await mill.run_async("routes")).lines
    assert [line.split() for line in lines[-2:]] == [
        ["PORT", "SERVICE", "ADDRESS"],
        ["5432/tcp", "db", "127.0.0.1:5432"],
    ]
    assert "  address      tcp://127.0.0.1:5432" in (await mill.run_async("services", "db")).lines

"""Tests of `mill why`: who changed a setting, and its earlier values."""

from __future__ import annotations

import json

import pytest

from reconciler.fsm.state_records import DeployTrigger
from tests.api.cluster import ApiTestCluster
from tests.cli.conftest import CliRunner
from tests.cli.deploy_history import (
    FIRST_MANIFEST,
    SECOND_MANIFEST,
    cluster_with_history,
    deploy_manifest,
)

__all__ = ["cluster_with_history"]


async def test_why_shows_author_location_and_previous_value_of_each_change(
    mill: CliRunner, cluster_with_history: ApiTestCluster
) -> None:
    lines = (await mill.run_async("why", "web")).lines
    assert [line.partition(" ago: ")[2] for line in lines if " ago: " in line] == [
        "carol, manually (d-35)",
        'Bob, "More at once" (shop@bbbbbbb, d-21)',
        'Alice, "Begin" (shop@aaaaaaa, d-7)',
    ]
    assert lines[1] == "  memory  256M → 512M"
    assert lines[4] == '  env.POOL  "10" → "20"  (web.mill:7)'
    first = {line.split()[0]: line.split()[-1] for line in lines[7:-3]}
    assert lines[-2] == "Other changes:"
    assert lines[-1].startswith("  Set secret token, ")
    assert first == {
        "image": "(web.mill:2)",
        "port": "(web.mill:3)",
        "route.shop.example.com/": "(web.mill:4)",
        "env.TOKEN": "(web.mill:7)",
        "secret.token": "(web.mill:7)",
        "volume.data": "(web.mill:9)",
    }


@pytest.mark.slow
async def test_why_accepts_an_allocation_a_host_or_a_volume(
    mill: CliRunner, cluster_with_history: ApiTestCluster
) -> None:
    async def fetch_settings(*args: str) -> dict[str, str]:
        rows = json.loads((await mill.run_async("why", *args, "--json")).out)["settings"]
        return {row["field"]: row["value"] for row in rows}

    assert await fetch_settings("shop.example.com") == {"route.shop.example.com/": "on"}
    assert await fetch_settings("data") == {"volume.data": "/data, size 1Gi"}
    assert await fetch_settings("web", "env") == {
        "env.POOL": '"20"',
        "env.TOKEN": '"${secret(token)}"',
    }
    assert await fetch_settings("web", "user") == {"user": ""}
    alloc = {
        allocation.revision: allocation.id
        for allocation in cluster_with_history.nodes[0].state.allocations.values()
    }
    assert await fetch_settings(alloc[1], "env.POOL") == {"env.POOL": '"10"'}
    assert (await mill.run_async("why", "nosuch")).code == 5
    assert "no setting nosuch" in (await mill.run_async("why", "web", "nosuch")).err


async def test_why_marks_a_setting_older_than_the_retained_revisions_as_inexact(
    mill: CliRunner, cluster_with_history: ApiTestCluster
) -> None:
    for number in range(4):
        await deploy_manifest(
            cluster_with_history,
            SECOND_MANIFEST.replace(b"v1", b"v%d" % number),
            DeployTrigger(author="dan"),
        )
    (
        cluster_with_history.nodes[0].sources.commits,
        cluster_with_history.nodes[0].sources.fetch_error,
    ) = {}, "it is away"
    lines = (await mill.run_async("why", "web", "env.POOL")).lines
    assert lines[0].startswith("web, since revision 3 or earlier; revision 3 was deployed ")
    assert lines[1:] == ['  env.POOL  "20"']
    image = json.loads((await mill.run_async("why", "web", "image", "--json")).out)["settings"][0]
    assert image["before"].startswith("registry.test/web:v2@")


async def test_why_shows_the_author_even_if_the_repository_is_unreachable(
    mill: CliRunner, cluster_with_history: ApiTestCluster
) -> None:
    (
        cluster_with_history.nodes[0].sources.commits,
        cluster_with_history.nodes[0].sources.fetch_error,
    ) = {}, "it is away"
    lines = (await mill.run_async("why", "web", "env.POOL")).lines
    assert "Bob" in lines[0]
    assert [lines[1], lines[-1]] == [
        '  env.POOL  "10" → "20"',
        "  line numbers unavailable: cannot read the repository of shop: it is away",
    ]


async def test_setting_history_includes_rollbacks(
    mill: CliRunner, cluster_with_history: ApiTestCluster
) -> None:
    await deploy_manifest(
        cluster_with_history, FIRST_MANIFEST, DeployTrigger(kind="rollback", author="dan")
    )
    await deploy_manifest(cluster_with_history, SECOND_MANIFEST, DeployTrigger(author="eve"))
    lines = (await mill.run_async("why", "web", "env.POOL")).lines
    assert [
        line.partition(" ago: ")[2].partition(",")[0] for line in lines if " ago: " in line
    ] == ["eve", "dan", "Bob", "Alice"]
    changes = (await mill.run_async("changes", "web", "-n", "2")).lines
    assert changes[2].endswith("Rolled back web")

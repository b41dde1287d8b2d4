"""`mill git set` and `mill git previews` change only the given settings."""

from __future__ import annotations

import json

from tests.api.cluster import ApiTestCluster
from tests.cli.conftest import CliRunner


async def test_git_set_changes_only_the_given_options(
    offline: CliRunner, two_node_cluster: ApiTestCluster
) -> None:
    offline.address = two_node_cluster.nodes[1].url
    await offline.run_async("git", "add", "app", "/srv/app", "--path", "deploy", "--privileged")
    changed = await offline.run_async("git", "set", "app", "--branch", "trunk", "--no-privileged")
    assert "follows trunk of /srv/app, path deploy" in changed.out, changed.err
    source = two_node_cluster.nodes[0].state.sources["app"]
    assert (source.branch, source.path, source.privileged) == ("trunk", "deploy", False)
    assert (await offline.run_async("git", "set", "app")).code == 2
    added = await offline.run_async("git", "add", "prod", "/srv/app", "--suspended")
    assert "to start deploying, run: mill git resume prod" in added.out, added.err
    assert two_node_cluster.nodes[0].state.sources["prod"].is_suspended


async def test_git_previews_changes_only_the_given_options(mill: CliRunner) -> None:
    await mill.run_async("git", "add", "app", "/srv/app")
    first = ("--host", "*.preview.example.com", "--branches", "fix/*", "--lifetime", "2d")
    before = json.loads((await mill.run_async("git", "previews", "app", *first, "--json")).out)
    after = json.loads((await mill.run_async("git", "previews", "app", "--max=3", "--json")).out)
    assert after["previews"] == before["previews"] | {"most": 3}


async def test_services_and_hosts_limit_a_source_until_they_are_cleared(
    mill: CliRunner, cluster: ApiTestCluster
) -> None:
    limits = ("--services", "*-photos,job", "--hosts", "photos.test")
    await mill.run_async("git", "add", "photos", "https://git.test/photos.git", *limits)
    source = cluster.nodes[0].state.sources["photos"]
    assert (source.services, source.hosts) == (("*-photos", "job"), ("photos.test",))
    await mill.run_async("git", "set", "photos", "--services", "", "--hosts", "a.test,tcp:22")
    source = cluster.nodes[0].state.sources["photos"]
    assert (source.services, source.hosts) == ((), ("a.test", "tcp:22"))

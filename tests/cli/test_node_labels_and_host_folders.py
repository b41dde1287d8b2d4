"""Tests of `mill label` and `mill folder`."""

from __future__ import annotations

from msgspec.structs import replace

from tests.api.cluster import ApiTestCluster, complete_deploy
from tests.cli.conftest import CliRunner


async def test_label_is_added_listed_and_removed(
    offline: CliRunner, two_node_cluster: ApiTestCluster
) -> None:
    offline.address = two_node_cluster.nodes[1].url
    added = await offline.run_async("label", "node-2", "gpu")
    assert (added.code, added.out) == (0, "  node-2: labels gpu\n"), added.err
    assert "gpu" in (await offline.run_async("nodes")).out
    assert (await offline.run_async("label", "node-2", "gpu", "--off")).out.endswith("no labels\n")
    for arguments, message in (
        (("node-2", "gpu", "--off"), "node-2 has no label gpu"),
        (("node-9", "gpu"), "node node-9 not found"),
        (("node-2", "a=b"), "invalid node label"),
    ):
        result = await offline.run_async("label", *arguments)
        assert result.code
        assert message in result.err


async def test_folder_is_validated_listed_and_removed(
    offline: CliRunner, two_node_cluster: ApiTestCluster
) -> None:
    offline.address = two_node_cluster.nodes[1].url
    options = ("--nodes", "node-1,node-2", "--for", "web")
    added = await offline.run_async("folder", "set", "media", "/mnt/nas/media/", *options)
    assert added.out == "  media: /mnt/nas/media on node-1, node-2, for web\n", added.err
    assert "/mnt/nas/media" in (await offline.run_async("folder", "list")).out
    leader = two_node_cluster.nodes[0]
    first = leader.state.folders["media"].registration
    await offline.run_async("folder", "set", "media", "/mnt/nas/media", *options)
    assert leader.state.folders["media"].registration > first, "the nodes learn its mount again"
    for arguments, message in (
        (("/var",), "overlaps the system directory"),
        (("/mnt/../etc",), "must not contain"),
        (("/mnt/a", "--mount", "/mnt/ab"), "is not inside the mount point"),
        (("/mnt/a", "--nodes", "node-9"), "node node-9 not found"),
    ):
        result = await offline.run_async("folder", "set", "media", *arguments, *options)
        assert result.code
        assert message in result.err
    assert (await offline.run_async("folder", "remove", "media")).code == 0
    assert "not found" in (await offline.run_async("folder", "remove", "media")).err


async def test_service_shows_why_no_node_matches_its_constraint(
    offline: CliRunner, two_node_cluster: ApiTestCluster
) -> None:
    offline.address = two_node_cluster.nodes[1].url
    await complete_deploy(two_node_cluster)
    assert "waiting" not in (await offline.run_async("services", "web")).out
    for machine, _, _ in two_node_cluster.log.nodes.values():
        specs = {key: replace(spec, nodes=("gpu",)) for key, spec in machine.state.specs.items()}
        machine.state = replace(machine.state, specs=specs, allocations={})
    shown = await offline.run_async("services", "web")
    assert "gpu" in shown.out.partition("  waiting  ")[2].splitlines()[0], shown.out

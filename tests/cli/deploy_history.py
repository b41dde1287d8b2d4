from __future__ import annotations

import pytest

from reconciler.fsm import commands as c
from reconciler.fsm.state_records import (
    DeployTrigger,
    PinnedSecretVersion,
    ReplicaSlot,
    ServiceChange,
    Source,
)
from reconciler.language.read import read_manifest
from reconciler.language.spec import encode_canonical_spec, spec_hash
from tests.api.cluster import ApiTestCluster

FIRST_MANIFEST = b"""service "web" {
  image = "registry.test/web:v1"
  port  = 80
  route "shop.example.com" {}
  env {
    POOL  = "10"
    TOKEN = "${secret(token)}"
  }
  volume "data" {
    path = "/data"
    size = "1Gi"
  }
}
"""
SECOND_MANIFEST = FIRST_MANIFEST.replace(b'"10"', b'"20"').replace(
    b"service", b"# More at once.\nservice", 1
)


@pytest.fixture
async def cluster_with_history(cluster: ApiTestCluster) -> ApiTestCluster:
    """Return a cluster that deployed two commits of a source, and then a manual memory increase."""
    node = cluster.nodes[0]
    await node.ledger.propose_command(c.SetSecret("token", b"n" * 12, b"s"))
    await node.ledger.propose_command(c.PutSource(Source(name="shop", url="file:///srv/shop")))
    node.sources.commits = {"a" * 40: FIRST_MANIFEST, "b" * 40: SECOND_MANIFEST}
    for (commit, text), author, subject in zip(
        node.sources.commits.items(), ("Alice", "Bob"), ("Begin", "More at once"), strict=True
    ):
        await deploy_manifest(
            cluster,
            text,
            DeployTrigger(kind="git", source="shop", commit=commit, author=author, subject=subject),
        )
    await deploy_manifest(
        cluster,
        SECOND_MANIFEST.replace(b"port", b'memory = "512M"\nport'),
        DeployTrigger(author="carol", token="t-carol"),
    )
    return cluster


async def deploy_manifest(cluster: ApiTestCluster, text: bytes, origin: DeployTrigger) -> str:
    deploys, propose = cluster.nodes[0].deploys, cluster.nodes[0].ledger.propose_command
    (spec,) = read_manifest({"web.mill": text}).require_valid().services
    live = cluster.nodes[0].state.services.get("web")
    number = live.live if live else 0
    await propose(c.StoreSpec(spec_hash(spec), 0, 1, encode_canonical_spec(spec)))
    deploy_id = await deploys.propose_deploy(
        (
            ServiceChange(
                service="web",
                action="update" if live else "create",
                spec_hash=spec_hash(spec),
                digest="sha256:" + "a" * 64,
                from_revision=number,
                to_revision=number + 1,
                secrets=(PinnedSecretVersion("token", 1),),
                owner="shop",
                slots=(ReplicaSlot("node-1"),),
            ),
        ),
        origin,
    )
    await deploys.schedule(deploy_id)
    await deploys.finish(deploy_id)
    return deploy_id

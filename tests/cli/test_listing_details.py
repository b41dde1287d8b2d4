"""Lists of secrets, changes, nodes and tokens have the same details in the CLI and the web UI."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from reconciler.fsm import commands as c
from reconciler.fsm.state_records import DeployTrigger, Source
from tests.api.cluster import ApiTestCluster
from tests.cli.conftest import CliRunner
from tests.cli.test_deploy_history import FIRST_MANIFEST, deploy_manifest
from tests.ui.conftest import sign_in


async def deploy_from_shop(cluster: ApiTestCluster) -> None:
    ledger = cluster.nodes[0].ledger
    await ledger.propose_command(c.PutSource(Source(name="shop", url="/srv/shop")))
    await ledger.propose_command(c.SetSecret("token", b"n" * 12, b"s"))
    origin = DeployTrigger(kind="git", source="shop", commit="a" * 40, author="Al", subject="Fix")
    await deploy_manifest(cluster, FIRST_MANIFEST, origin)


async def test_changes_name_their_source_and_services(
    mill: CliRunner, cluster: ApiTestCluster
) -> None:
    await deploy_from_shop(cluster)
    _, deploy, secret = (await mill.run_async("changes")).lines
    assert deploy.split()[-3:] == ["shop", "web", "Fix"]
    assert secret.split()[-5:] == ["-", "web", "Set", "secret", "token"]
    assert "Fix (shop)" in (await (await sign_in(cluster)).get("/events")).text


async def test_declared_secret_has_its_version_source_and_users(
    mill: CliRunner, cluster: ApiTestCluster
) -> None:
    await deploy_from_shop(cluster)
    secrets = cluster.nodes[0].state.secrets
    secrets["token"] = replace(secrets["token"], source="shop", file="secrets.yaml")
    name, version, _, *rest = (await mill.run_async("secret", "list", "-l")).lines[1].split()
    assert (name, version, rest) == ("token", "1", ["shop", "secrets.yaml", "web"])
    page = (await (await sign_in(cluster)).get("/settings/secrets")).text
    for cell in ('"Version">1<', '"Source">shop, ', '"Used by">web<', '"Changed"><time'):
        assert cell in page


async def test_node_that_this_leader_never_heard_from_was_last_seen_at_an_unknown_time(
    mill: CliRunner, cluster: ApiTestCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = cluster.nodes[0]
    monkeypatch.setattr(type(node.health), "last_seen", lambda *_: None)
    await node.ledger.propose_command(c.SetNodeStatus("node-1", "down"))
    assert "unknown" in (await mill.run_async("nodes")).lines[1]
    assert "last seen at an unknown time" in (await (await sign_in(cluster)).get("/nodes")).text


async def test_tokens_page_says_how_accurate_the_last_use_is(cluster: ApiTestCluster) -> None:
    await cluster.nodes[0].ledger.propose_command(c.RecordTokenUse(("t-admin",)))
    page = (await (await sign_in(cluster)).get("/settings/tokens")).text
    assert "or up to an hour later" in page

"""Details of secrets, changes, nodes, tokens, sources and restores in the CLI and the web UI."""

from __future__ import annotations

import os
from typing import cast

import pytest
from msgspec.structs import replace

from reconciler.executor.leader.volumes.backup_job_client import BackupJobClient
from reconciler.executor.leader.volumes.backup_operations import BackupOperations
from reconciler.fsm import commands as c
from reconciler.fsm.state_records import DeployTrigger, Source, Task
from reconciler.language.spec import Route, TaskSpec
from tests.api.cluster import CLUSTER_KEY, ApiTestCluster
from tests.cli.conftest import CliRunner
from tests.cli.deploy_history import FIRST_MANIFEST, deploy_manifest
from tests.ui.conftest import sign_in
from tests.ui.sample_cluster import SampleCluster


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


async def test_source_shows_that_a_guarded_route_is_open(
    mill: CliRunner, cluster: ApiTestCluster
) -> None:
    await deploy_from_shop(cluster)
    node = cluster.nodes[0]
    state, (deploy,) = node.state, node.state.deploys.values()
    route = Route(host="a.test", forward_auth="http://sso.mill/check")
    warning = "`forward_auth` of route a.test of web approves a request without credentials: …"
    state.services["web"] = replace(state.services["web"], owner="shop")
    state.specs[state.live_revision("web").spec_hash] = replace(
        state.live_spec("web"), routes=(route,)
    )
    state.deploys[deploy.id] = replace(deploy, warnings=(warning,))
    assert warning in (await mill.run_async("git", "show", "shop")).out


@pytest.mark.parametrize("error", ["", "the disk is full"])
async def test_only_a_successful_restore_ends_with_the_migration_command(
    cluster: ApiTestCluster, error: str
) -> None:
    await SampleCluster(cluster).populate()
    ledger = cluster.nodes[0].ledger
    node = ledger.state.volumes["db"].node
    await ledger.propose_command(c.BeginBackupJob(job="r", kind="restore", volume="db", node=node))
    await ledger.propose_command(c.EndBackupJob(job="r", volume="db", error=error))
    state = ledger.state
    state.task_specs["h"] = TaskSpec(name="schema", image="a", run="before", depends_on=("db",))
    state.tasks["schema"] = Task(
        name="schema", revision=1, spec_hash="h", digest="", at_ms=state.time_ms + 1
    )
    operations = BackupOperations(
        ledger, cast(BackupJobClient, None), "node-1", CLUSTER_KEY, os.urandom, lambda _: ""
    )
    steps = [step async for step in operations.follow_job("db", state.backups["db"].last)]
    assert steps[-2].message.endswith("mill run schema") == (not error)
    assert "mill run schema" in str((await cluster.client().get("/v1/volumes/db")).json())

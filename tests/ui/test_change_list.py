"""The web UI shows the list of changes."""

from __future__ import annotations

import os
from typing import cast

from msgspec.structs import replace

from reconciler.executor.leader.volumes.backup_job_client import BackupJobClient
from reconciler.executor.leader.volumes.backup_operations import BackupOperations
from reconciler.fsm import commands as c
from reconciler.fsm.state_records import (
    BackupSnapshot,
    BackupStore,
    DeployTrigger,
    Preview,
    PreviewSettings,
    Source,
)
from tests.api.cluster import CLUSTER_KEY, ApiTestCluster
from tests.cli.deploy_history import FIRST_MANIFEST, SECOND_MANIFEST, deploy_manifest
from tests.ui.conftest import sign_in
from tests.ui.sample_cluster import SEALED, SampleCluster


async def test_restore_is_listed_with_its_author_and_named_by_the_outage(
    cluster: ApiTestCluster,
) -> None:
    await SampleCluster(cluster).populate()
    ledger, browser = cluster.nodes[0].ledger, await sign_in(cluster)
    volume = ledger.state.volumes["db"]
    assert f"{volume.node} fails, db " in (await browser.get("/nodes")).text
    await ledger.propose_command(
        c.BeginBackupJob(job="r", kind="restore", volume="db", node=volume.node, by="dana")
    )
    await ledger.propose_command(c.EndBackupJob(job="r", volume="db"))
    for path in ("/", "/events"):
        assert "dana" in (await browser.get(path)).text.partition("Restored volume db")[2]
    volumes = (await browser.get("/volumes")).text
    assert "by dana" in volumes
    assert "last successful test restore" in volumes
    (alloc,) = ledger.state.active_allocs_of_service("db")
    await ledger.propose_command(
        c.SetAllocStatus(alloc=alloc.id, status="running", was="healthy", reason="503")
    )
    alarm = (await cluster.client().get("/v1/alarms")).json()["alarms"][0]
    assert (alarm["last_change"]["kind"], alarm["last_change"]["by"]) == ("restore", "dana")
    assert "<dt>Change</dt><dd>Restored volume db, " in (await browser.get("/")).text


async def test_secret_change_records_the_token_name(cluster: ApiTestCluster) -> None:
    token = await cluster.client().post("/v1/tokens", json={"role": "admin", "name": "ann"})
    await cluster.client().put(
        "/v1/secrets/key",
        json={"value": "x"},
        headers={"authorization": f"Bearer {token.json()['token']}"},
    )
    (change,) = (await cluster.client().get("/v1/changes?name=key")).json()["changes"]
    assert (change["summary"], change["by"]) == ("Set secret key", "ann")


async def test_restarted_service_keeps_its_commit(cluster: ApiTestCluster) -> None:
    await cluster.nodes[0].ledger.propose_command(c.SetSecret("token", b"n" * 12, b"s"))
    await deploy_manifest(
        cluster,
        FIRST_MANIFEST,
        DeployTrigger(
            kind="git", source="shop", commit="a" * 40, author="Alice", subject="Add prices"
        ),
    )
    await deploy_manifest(cluster, FIRST_MANIFEST, DeployTrigger(kind="restart", author="dev"))
    page = (await (await sign_in(cluster)).get("/services")).text
    assert "Add prices" in page
    assert "restarted by dev" in page


async def deploy_preview(cluster: ApiTestCluster) -> None:
    for command in (
        c.SetSecret("token", b"n" * 12, b"s"),
        c.PutSource(Source(name="app", url="/srv/app")),
        c.SetPreviews("app", PreviewSettings(host="p.example.com")),
        c.BeginPreview(
            Source(name="app-fix", url="/srv/app"),
            Preview(parent_source="app", ref="refs/heads/fix", slug="fix"),
        ),
    ):
        await cluster.nodes[0].ledger.propose_command(command)
    await deploy_manifest(
        cluster,
        FIRST_MANIFEST,
        DeployTrigger(kind="git", source="app-fix", commit="a" * 40, subject="Try a fix"),
    )


async def test_previews_are_hidden_until_requested(cluster: ApiTestCluster) -> None:
    await deploy_preview(cluster)
    browser = await sign_in(cluster)
    for path in ("/", "/deploys", "/events"):
        page = (await browser.get(path)).text
        assert "Try a fix" not in page, path
        assert f'href="{path}?previews=1">Show previews' in page
        assert "Try a fix" in (await browser.get(f"{path}?previews=1")).text, path
    async with browser.stream("GET", "/stream?page=/deploys&index=0&previews=1") as updates:
        async for line in updates.aiter_lines():
            assert line, "the first live update lacks the preview"
            if "Try a fix" in line:
                break


async def test_volume_of_preview_offers_no_backup_and_its_name_can_become_productions(
    cluster: ApiTestCluster,
) -> None:
    await deploy_preview(cluster)
    machine, _, _ = cluster.log.nodes["node-1"]
    volume = replace(machine.state.volumes["data"], preview="app-fix")
    machine.state = replace(machine.state, volumes={"data": volume})
    browser = await sign_in(cluster)
    page = (await browser.get("/volumes")).text
    assert "is deleted with it" in page
    assert ("all data" in page, "/volumes/data/backup" in page) == (False, False)
    assert "<span>preview</span>" in (await browser.get("/")).text
    await deploy_manifest(cluster, SECOND_MANIFEST, DeployTrigger())
    assert "<span>preview</span>" not in (await browser.get("/")).text


async def test_restore_warns_of_newer_secret_in_dialog_and_progress(
    cluster: ApiTestCluster,
) -> None:
    ledger = cluster.nodes[0].ledger
    await ledger.propose_command(c.SetSecret("token", b"n" * 12, b"old"))
    await deploy_manifest(cluster, FIRST_MANIFEST, DeployTrigger())
    await ledger.propose_command(
        c.BeginBackupJob(job="b", kind="backup", volume="data", node="node-1")
    )
    await ledger.propose_command(
        c.EndBackupJob(
            job="b",
            volume="data",
            snapshots=(BackupSnapshot(id="abc123", at_ms=ledger.state.time_ms),),
        )
    )
    cluster.clock.advance(60)
    await ledger.propose_command(c.SetSecret("token", b"m" * 12, b"new"))
    browser = await sign_in(cluster)
    assert "<form class=" not in (await browser.get("/volumes")).text, "each form needs a store"
    await ledger.propose_command(c.SetBackupStore(BackupStore(location="/b", password=SEALED)))
    page = (await browser.get("/volumes")).text
    assert "Warning: secret token was set at " in page
    await ledger.propose_command(
        c.BeginBackupJob(job="r", kind="restore", volume="data", node="node-1")
    )
    await ledger.propose_command(c.EndBackupJob(job="r", volume="data"))
    job = ledger.state.backups["data"].last
    assert job is not None
    operations = BackupOperations(
        ledger, cast(BackupJobClient, None), "node-1", CLUSTER_KEY, os.urandom, lambda _: ""
    )
    steps = [step async for step in operations.follow_job("data", job)]  # following needs no agents
    assert steps[1].message.startswith("warning: secret token was set at ")

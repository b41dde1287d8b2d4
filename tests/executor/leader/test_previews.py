"""A preview starts with restored data under any leader, and its deploy yields to production."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import pytest
from msgspec.structs import replace

from reconciler.errors import Unavailable, Unprocessable
from reconciler.executor.leader.admission.deploy_admission import DeployAdmission
from reconciler.executor.leader.admission.deploy_operations import DeployOperations
from reconciler.executor.leader.admission.manifest_parser_pool import ParserPool
from reconciler.executor.leader.previews import PreviewOperations, preview_namespace
from reconciler.executor.requests import DeployRequest
from reconciler.fsm import commands as c
from reconciler.fsm.state import State
from reconciler.fsm.state_records import (
    BackupSnapshot,
    BackupStore,
    DeployFailure,
    DeployTrigger,
    EncryptedText,
    Preview,
    PreviewSettings,
    Source,
)
from reconciler.ledger.replicated_state import Ledger
from reconciler.plan.releases.obstacle_effects import list_obstacles_of_deploy
from reconciler.versioned_structs import FORMAT
from tests.executor.admission_harness import PINNED, decrypt_secret
from tests.git.small_cluster import create_single_node_ledger

pytestmark = pytest.mark.asyncio(loop_scope="session")


async def resolve_unexpected(_name: str, _auth: str | None) -> str:
    raise AssertionError("all images are pinned")


async def ledger_with_two_previews(services: tuple[str, ...] = ()) -> Ledger:
    """Return a ledger with one node and the previews `a` and `b` of the source `app`."""
    ledger, _ = create_single_node_ledger()
    await ledger.propose_command(
        c.RegisterNode(
            name="node-1",
            number=1,
            api="",
            agent="",
            cpu_milli=4000,
            memory_bytes=8 << 30,
            format=FORMAT,
        )
    )
    await ledger.propose_command(c.PutSource(Source(name="app", url="/srv/app", services=services)))
    await ledger.propose_command(c.SetPreviews("app", PreviewSettings(host="p.example.com")))
    for slug in "ab":
        await ledger.propose_command(
            c.BeginPreview(
                Source(name=f"app-{slug}", url="/srv/app"),
                Preview(parent_source="app", ref=f"refs/heads/{slug}", slug=slug),
            )
        )
    return ledger


def preview_request(ledger: Ledger, slug: str) -> DeployRequest:
    name = f"app-{slug}"
    return DeployRequest(
        files=manifest_files("web"),
        owner=name,
        preview=preview_namespace(ledger.state, name),
        origin=DeployTrigger(kind="git", source=name, commit="1" * 40),
    )


def manifest_files(name: str) -> dict[str, bytes]:
    return {"a.mill": f'service "{name}" {{ image = "{PINNED}"; cpu = 0.25 }}'.encode()}


@pytest.mark.slow
async def test_preview_deploy_is_preempted_only_if_production_needs_capacity(
    reader: ParserPool,
) -> None:
    ledger = await ledger_with_two_previews()
    deploys = DeployOperations(
        ledger,
        DeployAdmission(ledger.read_linearizable, reader, resolve_unexpected, decrypt_secret),
        lambda: None,
    )
    first = await deploys.start(preview_request(ledger, "a"))
    second = await deploys.start(preview_request(ledger, "b"))
    third = await deploys.start(DeployRequest(files=manifest_files("shop"), key="k-1"))
    assert [item.id for item in ledger.state.running_deploys()] == [first, second, third]

    async with asyncio.timeout(60):
        (node,) = ledger.state.nodes.values()
        free_cores = (node.cpu_milli - 250) / 1000  # all capacity that `shop` leaves free
        large = {"a.mill": f'service "large" {{ image = "{PINNED}"; cpu = {free_cores} }}'.encode()}
        large_deploy = asyncio.create_task(deploys.start(DeployRequest(files=large)))
        for item in (first, second):
            await ledger.wait_until(
                lambda now, item=item: now.deploys[item].outcome == "rolling_back"
            )
            await ledger.propose_command(
                c.EndRollback(item, "rolled_back")
            )  # its containers have stopped
        last = await large_deploy
    assert [item.id for item in ledger.state.running_deploys()] == [third, last]
    assert list_obstacles_of_deploy(ledger.state, first)[0].kind == "outage"


DB = f"""service "db" {{
  image = "{PINNED}"
  volume "rows" {{ path = "/data"; size = "1G" }}
}}"""


async def ledger_with_backup(services: tuple[str, ...] = ()) -> Ledger:
    ledger = await ledger_with_two_previews(services)
    settings = PreviewSettings(host="p.example.com", auth="team", is_seeding_chosen=True)
    await ledger.propose_command(c.SetPreviews("app", settings))
    await ledger.propose_command(
        c.SetBackupStore(BackupStore(location="/mnt/x", password=EncryptedText(b"", b"")))
    )
    await ledger.propose_command(
        c.BeginBackupJob(job="b", kind="backup", volume="rows", node="node-1")
    )
    await ledger.propose_command(
        c.EndBackupJob(volume="rows", job="b", snapshots=(BackupSnapshot(id="s", at_ms=1),))
    )
    return ledger


@pytest.mark.slow
async def test_no_volume_is_restored_for_a_commit_that_is_refused(reader: ParserPool) -> None:
    ledger = await ledger_with_backup()
    admission = DeployAdmission(
        ledger.read_linearizable, reader, resolve_unexpected, decrypt_secret
    )
    deploys = DeployOperations(ledger, admission, lambda: None)
    failed = await deploys.start(preview_request(ledger, "a"))
    failure = DeployFailure(reason="exited with code 1", service="web-a")
    await ledger.propose_command(c.RollBackDeploy(failed, failure))
    await ledger.propose_command(c.EndRollback(failed, "rolled_back"))
    request = DeployRequest(
        files={**manifest_files("web"), "db.mill": DB.encode()},
        owner="app-a",
        origin=DeployTrigger(kind="git", source="app-a", commit="2" * 40),
    )

    def new_job_id() -> str:
        raise AssertionError("a restore has begun")

    with pytest.raises(Unprocessable, match="rolled back"):
        await PreviewOperations(ledger, deploys, reader, new_job_id, dict).start(request)


@pytest.mark.parametrize("reason", ["limited source", "settings of an earlier release"])
async def test_preview_restores_no_backup_that_nobody_gave_it(
    reader: ParserPool, reason: str
) -> None:
    ledger = await ledger_with_backup(services=("db",) if reason == "limited source" else ())
    if reason == "settings of an earlier release":
        settings = PreviewSettings(host="p.example.com", auth="team", seeds_volumes=True)
        await ledger.propose_command(c.SetPreviews("app", settings))
    admission = DeployAdmission(
        ledger.read_linearizable, reader, resolve_unexpected, decrypt_secret
    )
    deploys = DeployOperations(ledger, admission, lambda: None)
    request = replace(preview_request(ledger, "a"), files={"a.mill": DB.encode()})

    def new_job_id() -> str:
        raise AssertionError("a restore has begun")

    deploy = await PreviewOperations(ledger, deploys, reader, new_job_id, dict).start(request)
    assert [item.service for item in ledger.state.deploys[deploy].changes] == ["db-a"]


async def test_new_leader_waits_for_restore_started_by_previous_leader(reader: ParserPool) -> None:
    ledger = await ledger_with_backup()
    deploys = DeployOperations(
        ledger,
        DeployAdmission(ledger.read_linearizable, reader, resolve_unexpected, decrypt_secret),
        lambda: None,
    )
    names = iter(("first", "second", "third"))
    operations = PreviewOperations(ledger, deploys, reader, lambda: next(names), dict)
    request = DeployRequest(
        files={"a.mill": DB.encode()},
        owner="app-a",
        origin=DeployTrigger(kind="git", source="app-a", commit="1" * 40),
    )

    def is_job_running(job: str) -> Callable[[State], bool]:
        return lambda now: (
            "rows-a" in now.backups
            and (current := now.backups["rows-a"].job) is not None
            and current.id == job
        )

    async with asyncio.timeout(60):
        failing = asyncio.create_task(operations.start(request))
        await ledger.wait_until(is_job_running("first"))
        await ledger.propose_command(
            c.EndBackupJob(volume="rows-a", job="first", error="the store is away")
        )
        with pytest.raises(Unavailable, match="the store is away"):
            await failing

        deposed = asyncio.create_task(operations.start(request))
        await ledger.wait_until(is_job_running("second"))
        deposed.cancel()
        successor = asyncio.create_task(operations.start(request))
        assert not ledger.state.active_deploy, "nothing starts before its data is there"
        await ledger.propose_command(c.ActivateRestoredVolume("rows-a", "second", "line"))
        await ledger.propose_command(c.EndBackupJob(volume="rows-a", job="second"))
        deploy = await successor
    assert next(names) == "third", "nobody has begun another restore"
    assert [item.service for item in ledger.state.deploys[deploy].changes] == ["db-a"]
    assert ledger.state.volumes["rows-a"].preview == "app-a"

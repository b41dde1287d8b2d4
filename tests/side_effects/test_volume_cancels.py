"""`mill volume cancel` at each step of each kind of work, also while the leader is lost."""

from __future__ import annotations

import asyncio
import signal
from collections.abc import AsyncIterator, Callable
from typing import Any

import httpx
import pytest

from reconciler.api.calls.backups import (
    BackUpVolume,
    RestoreLostVolume,
    RestoreVolume,
    VerifyVolumeBackup,
)
from reconciler.api.calls.nodes import DrainNode
from reconciler.api.calls.volumes import MoveVolume
from reconciler.api.client import Client
from reconciler.executor.agent.volumes import FetchVolumeProgress
from reconciler.executor.rpc.messages import (
    BackupJobReport,
    CancelBackupJobRequest,
    VolumeRestoreRequest,
)
from tests.releases.cluster import ADMIN_TOKEN, PEERS, NodeProcess, send_request
from tests.side_effects.migrating_apps import HEALTH, WIKI, AppWorld, _MigratingRuntime

pytestmark = [pytest.mark.stored_data, pytest.mark.slow]

COPY_S, STOP_S = 30, 8
TWO_VOLUMES = WIKI.replace("upgrade { }", 'volume "files" { path = "/files"; size = "1Gi" }')
JOBS = {"backup": BackUpVolume, "verify": VerifyVolumeBackup, "restore": RestoreVolume}
leader_losses = pytest.mark.parametrize("loss", ["never", "before", "after"])


@pytest.fixture(autouse=True)
def stopped_jobs(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Slow down the simulated agents' work, and return the ids of the jobs that they stop."""
    stopped: list[str] = []
    run_job = _MigratingRuntime.run_backup_job
    stop = _MigratingRuntime.stop

    async def run_slow_job(self: Any, now_ms: Any, request: Any) -> AsyncIterator[Any]:
        if isinstance(request, CancelBackupJobRequest):
            await asyncio.sleep(0.5)
            stopped.append(request.job)
        elif isinstance(request, VolumeRestoreRequest) and not request.only_find:
            yield BackupJobReport(doing="1M of 9M restored")
            await asyncio.sleep(COPY_S)
        async for report in run_job(self, now_ms, request):
            yield report

    async def copy_slowly(self: Any, request: Any) -> AsyncIterator[FetchVolumeProgress]:
        await asyncio.sleep(COPY_S)
        self.runtime.volumes.add(request.into)
        yield FetchVolumeProgress(done=True)

    async def stop_slowly(self: Any, *arguments: Any, **options: Any) -> Any:
        await asyncio.sleep(STOP_S)
        return await stop(self, *arguments, **options)

    monkeypatch.setattr(_MigratingRuntime, "run_backup_job", run_slow_job)
    monkeypatch.setattr(_MigratingRuntime, "stop", stop_slowly)
    monkeypatch.setattr(NodeProcess, "_fetch_volume", copy_slowly)
    return stopped


def follow(apps: AppWorld, call: Any) -> list[Any]:
    """Make a call as from another terminal, and return the growing list of its steps."""
    steps: list[Any] = []

    async def collect() -> None:
        async with Client([f"http://{peer.api_address}" for peer in PEERS], ADMIN_TOKEN) as client:
            is_move = isinstance(call, MoveVolume)
            async for step in client.move_volume(call.name) if is_move else client.follow_job(call):
                steps.append(step)

    apps.cluster.loop.start_in(None, collect())
    apps.wait_until(lambda: steps)
    return steps


def wait_for_status(apps: AppWorld, text: str) -> None:
    for _ in range(60):
        if text in (status := apps.mill("status")):
            return
        apps.cluster.wait(2)
    raise AssertionError(status)


def cancel(apps: AppWorld, loss: str = "never") -> str:
    """Cancel the work on `pages`. The leader dies before that, or right after its log entry."""
    cluster = apps.cluster
    term = cluster.log.term

    async def kill_after_entry() -> None:
        ledger = cluster.processes[cluster.log.leader].node.ledger
        await ledger.wait_until(lambda state: "Cancellation" in f"{state.backups}{state.volumes}")
        await cluster.kill_leader(0)

    if loss == "before":
        cluster.loop.run(cluster.kill_leader(0))
        cluster.wait(2)
    elif loss == "after":
        cluster.loop.start_in(None, kill_after_entry())
    output = apps.mill("volume cancel pages")
    cluster.wait(2)
    assert cluster.log.term == term + (loss != "never")
    return output


def install_with_backup(apps: AppWorld) -> None:
    apps.install(WIKI)
    apps.add_note("before")
    apps.mill("volume backup pages")
    apps.add_note("after")


def list_places(apps: AppWorld) -> set[tuple[str, str]]:
    return {(record.node, record.folder) for record in apps.state.volumes.values()}


def post(apps: AppWorld, path: str, key: str) -> httpx.Response:
    headers = {"authorization": f"Bearer {ADMIN_TOKEN}", "idempotency-key": key}
    return send_request(
        apps.cluster, httpx.Request("POST", apps.cluster.leader_url + path, headers=headers)
    )


def record_during(
    apps: AppWorld, condition: Callable[[], object], method: str, path: str
) -> list[str]:
    """Send a request once a condition holds, and return the list that gets its response."""
    texts: list[str] = []

    async def send() -> None:
        headers = {"authorization": f"Bearer {ADMIN_TOKEN}"}
        request = httpx.Request(method, apps.cluster.leader_url + path, headers=headers)
        texts.append((await (await apps.cluster.network.send(request)).aread()).decode())

    apps.when(condition, send)
    return texts


@leader_losses
@pytest.mark.parametrize("kind", JOBS)
def test_cancelled_job_stops_on_its_agent_and_changes_nothing(
    apps: AppWorld, stopped_jobs: list[str], kind: str, loss: str
) -> None:
    install_with_backup(apps)
    allocs = apps.get_allocs()
    apps.disks.job_s = 20
    steps = follow(apps, JOBS[kind]("pages"))
    status = apps.mill("status")
    assert f"volume pages: {kind} for" in status
    assert "mill volume cancel pages" in status
    assert "cancelled; the data is unchanged" in cancel(apps, loss)
    assert set(stopped_jobs) == {apps.state.backups["pages"].last.id}
    apps.cluster.wait(2 * COPY_S)
    assert (steps[-1].phase, steps[-1].reason[:12]) == ("failed", "cancelled by")
    assert (apps.get_allocs(), apps.get_data().notes) == (allocs, ["before", "after"])
    assert apps.list_backups() == ["1 before"]
    assert "volume pages:" not in apps.mill("status --check")
    assert "fail" not in apps.mill("volume show pages")
    apps.mill(f"volume {kind} pages")


@leader_losses
def test_loaded_restore_that_waits_for_a_deploy_never_switches(apps: AppWorld, loss: str) -> None:
    install_with_backup(apps)
    follow(apps, RestoreVolume("pages"))
    apps.disks.pull_s = 2 * COPY_S
    apps.change("upgrade { }", "")
    apps.set_tag("2")
    apps.mill("deploy --detach")
    wait_for_status(apps, "waiting for the deploy")
    assert "restore cancelled" in cancel(apps, loss)
    apps.wait_until(lambda: apps.cluster.is_idle)
    apps.cluster.wait(10)
    assert apps.get_data().notes == ["before", "after"]


def test_cancel_is_refused_without_rights_and_after_the_switch(apps: AppWorld) -> None:
    install_with_backup(apps)
    assert "not found" in apps.admin.run("mill volume cancel typo").stderr
    steps = follow(apps, RestoreVolume("pages"))
    assert (
        "admin" in apps.create_user("ada", "--role deploy").run("mill volume cancel pages").stderr
    )
    apps.wait_until(lambda: apps.get_data().notes == ["before"])
    apps.cluster.loop.run(apps.cluster.kill_leader(0))
    assert "already switched" in apps.mill("volume cancel pages", 6)
    assert "mill volume cancel" not in apps.mill("status")
    apps.wait_until(lambda: steps[-1].phase == "done")
    places = list_places(apps)
    steps = follow(apps, MoveVolume("pages"))
    apps.wait_until(lambda: list_places(apps) != places)
    assert "already switched" in apps.mill("volume cancel pages", 6)
    apps.wait_until(lambda: steps[-1].phase == "done")


@pytest.mark.parametrize("command", ["volume restore pages", "volume move pages", "drain {node}"])
def test_ctrl_c_names_the_cancel_and_leaves_the_work_running(apps: AppWorld, command: str) -> None:
    install_with_backup(apps)
    places = list_places(apps)
    apps.cluster.loop.call_later(5, signal.default_int_handler, signal.SIGINT, None)
    output = apps.mill(command.format(node=apps.state.volumes["pages"].node), 130)
    assert "mill volume cancel" in output
    apps.wait_until(lambda: list_places(apps) != places)


def test_retried_cancel_spares_the_next_job(apps: AppWorld) -> None:
    install_with_backup(apps)
    for phase in ("failed", "done"):
        steps = follow(apps, RestoreVolume("pages"))
        assert post(apps, "/v1/volumes/pages/cancel", "same").is_success
        apps.cluster.wait(2 * COPY_S)
        assert steps[-1].phase == phase


def test_restore_on_a_dead_node_is_cancelled(apps: AppWorld) -> None:
    install_with_backup(apps)
    follow(apps, RestoreVolume("pages"))
    apps.cluster.power_off(apps.state.volumes["pages"].node)
    assert "cancelled" in cancel(apps)
    apps.wait_until(lambda: not apps.has_job(), 61)
    assert apps.get_data().notes == ["before", "after"]


@pytest.mark.parametrize("loss", ["never", "after"])
def test_held_volume_stays_held_until_a_user_restores_it(apps: AppWorld, loss: str) -> None:
    install_with_backup(apps)
    node = apps.state.volumes["pages"].node
    apps.cluster.power_off(node)
    apps.wait_until(lambda: apps.state.nodes[node].status == "down")
    follow(apps, RestoreLostVolume("pages"))
    apps.wait_until(apps.has_job)
    assert "stays held" in cancel(apps, loss)
    apps.cluster.wait(2 * COPY_S)
    assert (apps.get_tags(), apps.has_job()) == ({}, False)
    assert "held" in apps.mill("volume list")
    apps.mill("volume restore pages")
    assert apps.get_data().notes == ["before"]


def test_jobs_of_deploys_point_to_their_cancel_and_a_rollback_shows_its_restore(
    apps: AppWorld,
) -> None:
    apps.install(WIKI)
    refusals = record_during(apps, apps.has_job, "POST", "/v1/volumes/pages/cancel")
    apps.bump("2")
    assert f"mill cancel {apps.state.backups['pages'].last.deploy}" in refusals[0]
    apps.disks.job_s = 70
    late_s = apps.cluster.loop.time() + 90
    refusals = record_during(apps, apps.has_job, "POST", "/v1/volumes/pages/cancel")
    statuses = record_during(apps, lambda: apps.cluster.loop.time() > late_s, "GET", "/v1/status")
    assert "1M of 9M restored" in apps.mill("rollback wiki --with-data --yes")
    deploy = apps.state.backups["pages"].last.deploy
    assert f"mill cancel {deploy}" in refusals[0]
    assert f"rollback {deploy} is restoring volume pages from backup" in statuses[0]
    assert f'"cancel_command":"mill cancel {deploy}"' in statuses[0]
    assert "with a deadline" not in statuses[0]


@leader_losses
@pytest.mark.parametrize("step", ["pull", "stop", "first copy", "last copy"])
@pytest.mark.parametrize("command", ["move", "drain"])
def test_cancelled_move_leaves_all_volumes_and_restarts_only_when_repeated(
    apps: AppWorld, command: str, step: str, loss: str
) -> None:
    apps.install(TWO_VOLUMES)
    places = list_places(apps)
    allocs = apps.get_allocs()
    node = apps.state.volumes["pages"].node
    apps.disks.pull_s = 20 if step == "pull" else 0
    steps = follow(apps, MoveVolume("pages") if command == "move" else DrainNode(node))
    texts = {"pull": "pages: move", "stop": "stopping wiki"}
    wait_for_status(apps, texts.get(step, "0 of 1B copied"))
    apps.cluster.wait(COPY_S if step == "last copy" else 0)
    assert "move of files, pages cancelled" in cancel(apps, loss)
    apps.cluster.wait(700 if (step, loss) == ("stop", "never") else COPY_S)
    assert steps[-1].phase == "failed"
    assert "cancelled by" in steps[-1].reason
    assert (list_places(apps), apps.get_tags()) == (places, {"wiki": "1"})
    assert (apps.get_allocs() == allocs) is (step == "pull")
    status = apps.mill("status --check")
    assert "pages: move" not in status
    assert ("has not finished: the move" in status) is (command == "drain")
    assert apps.state.nodes[node].draining is (command == "drain")
    output = apps.mill("volume move pages" if command == "move" else f"drain {node}")
    assert output.startswith("  wiki stops for the copy of volume files (1B), volume pages (1B)\n")
    assert list_places(apps).isdisjoint(places)


def test_drain_moves_the_other_volumes_after_a_cancel(apps: AppWorld) -> None:
    volume = 'volume "rows" { path = "/data"; size = "1Gi" }'
    apps.install(f'{WIKI}service "db" {{ image = "registry.test/db:1"; {HEALTH}; {volume} }}')
    node = apps.state.volumes["pages"].node
    apps.mill(f"volume move rows {node}")
    steps = follow(apps, DrainNode(node))
    wait_for_status(apps, "stopping wiki")
    cancel(apps)
    apps.wait_until(lambda: steps[-1].phase == "failed")
    assert [name for name, item in apps.state.volumes.items() if item.node == node] == ["pages"]
    assert apps.get_tags() == {"wiki": "1", "db": "1"}
    follow(apps, DrainNode(node, shutdown="volumes=pages"))
    apps.cluster.wait(5)
    assert "pages: move" not in apps.mill("status")


def test_cancelled_seeding_of_a_preview_starts_again_only_on_request(apps: AppWorld) -> None:
    apps.install(WIKI, git=True)
    apps.mill("volume backup pages")
    apps.git("push", "-q", "origin", "HEAD:refs/heads/idea")
    apps.mill("secret set reviewers team:horse")
    apps.mill("git previews prod --host '*.preview.example.com' --volumes backup --auth reviewers")
    apps.cluster.wait(10)
    assert apps.has_job("pages-idea"), apps.mill("git show prod-idea")
    apps.mill("volume cancel pages-idea")
    with pytest.raises(TimeoutError):
        apps.wait_until(lambda: apps.has_job("pages-idea"), 400)
    (preview,) = apps.state.preview_sources
    assert f"mill git sync {preview} --retry" in apps.mill(f"git show {preview}")
    apps.mill(f"git sync {preview} --retry")
    apps.wait_until(lambda: "wiki-idea" in apps.list_running())

"""One damaged hosted repository cannot spoil a cluster backup, or its restore."""

from __future__ import annotations

import os
import random
from collections.abc import AsyncIterator
from pathlib import Path

import httpx
import pytest

from reconciler.alarms.alarm import Alarm
from reconciler.alarms.inputs import AlarmEvaluationInputs
from reconciler.alarms.volume_rules import evaluate_backup_alarms
from reconciler.executor.leader.backup_packs import PackFraming
from reconciler.executor.leader.cluster_backup import (
    create_backup,
    decrypt_backup,
    restore_repositories,
)
from reconciler.executor.storage import git_repository_store, hosted_git_repositories
from reconciler.fsm.backup_contents import MAX_CLUSTER_STATE_BYTES
from reconciler.git.reader.reader_fork_server import GitForkServer
from reconciler.versioned_structs import min_data_format_version_for
from tests.git.damaged_repositories import app, cluster, damage, find_copy
from tests.git.push_cluster import PushCluster, UserClone, init_clone
from tests.git.small_cluster import live_service_images
from tests.upgrade.record import PASSPHRASE as RECORDED_PASSPHRASE
from tests.upgrade.versions import ROOT

__all__ = ["app", "cluster"]  # the fixtures

pytestmark = pytest.mark.slow

PASSPHRASE = "a-long-passphrase"
HEADERS = {"mill-passphrase": PASSPHRASE}
on_one_node = pytest.mark.parametrize("cluster", [1], indirect=True)


@pytest.fixture
async def replacement(tmp_path: Path, fork_server: GitForkServer) -> AsyncIterator[PushCluster]:
    async with PushCluster(tmp_path / "new-nodes", 1, fork_server).serving() as running:
        yield running


async def back_up(cluster: PushCluster) -> bytes:
    response = await cluster.client().get("/v1/backup", headers=HEADERS)
    assert response.status_code == 200, response.text
    return response.content


async def list_saved_repositories(cluster: PushCluster) -> list[str]:
    framing = decrypt_backup(await back_up(cluster), PASSPHRASE).framing
    return list(framing.names if framing else ())


async def restore(cluster: PushCluster, backup: bytes) -> httpx.Response:
    return await cluster.client().post("/v1/restore", content=backup, headers=HEADERS)


def list_alarms(cluster: PushCluster) -> list[Alarm]:
    return list(evaluate_backup_alarms(cluster.state, AlarmEvaluationInputs(), 0))


def limit_git_file_size(directory: Path, monkeypatch: pytest.MonkeyPatch, signal: str) -> None:
    """Make git's writes fail, as on a full disk. It is killed, unless `signal` is ignored."""
    wrapper = directory / "bin" / "git"
    wrapper.parent.mkdir()
    wrapper.write_text(
        f"#!/bin/sh\ntrap '' {signal}\nulimit -c 0\nulimit -f 16\n"
        f'PATH="{os.environ["PATH"]}" exec git "$@"\n'
    )
    wrapper.chmod(0o755)
    monkeypatch.setitem(git_repository_store._GIT_ENV, "PATH", str(wrapper.parent))


@pytest.mark.parametrize("kind", ["flipped file", "missing main:notes", "missing main"])
async def test_backup_repairs_a_copy_that_was_intact_a_moment_ago(
    cluster: PushCluster,
    app: UserClone,
    replacement: PushCluster,
    kind: str,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(hosted_git_repositories, "VERIFY_PAUSE_FACTOR", 10**6)
    assert not await cluster.hosts["node-1"].repositories.repair(cluster.state.repositories["app"])
    await back_up(cluster)
    damage(find_copy(cluster), kind)
    response = await restore(replacement, await back_up(cluster))
    assert response.json()["warnings"] == []
    assert list_alarms(cluster) == []
    code, output = await app.git("clone", replacement.url("app"), "../restored")
    assert code == 0, output
    assert (app.directory.parent / "restored/notes").exists()


@pytest.mark.stored_data
@on_one_node
@pytest.mark.parametrize("written", ["without the repository", "with the damaged pack"])
async def test_restore_names_a_damaged_repository_and_brings_everything_else_back(
    cluster: PushCluster, app: UserClone, replacement: PushCluster, tmp_path: Path, written: str
) -> None:
    await cluster.add_hosted_source("blog")
    blog = await init_clone(tmp_path / "blog")
    head = await blog.commit(blog="ok")
    assert (await blog.git("push", cluster.url("blog"), "main"))[0] == 0
    damage(find_copy(cluster), "flipped file")
    backup = await back_up(cluster)
    if written == "with the damaged pack":
        framing = PackFraming(("app", "blog"), os.urandom(32))
        key = cluster.nodes[0].server.api.server_context.backend.cluster_key
        backup = create_backup(cluster.state, key, PASSPHRASE, os.urandom, framing)
        for name in framing.names:
            (pack,) = find_copy(cluster).parent.glob(f"{name}-*/objects/pack/*.pack")
            backup += pack.read_bytes() + framing.boundary

    response = await restore(replacement, backup)
    assert response.status_code == 200, response.text
    (warning,) = response.json()["warnings"]
    assert "git repository app was restored empty" in warning
    assert list(replacement.state.sources) == ["app", "blog"]
    assert live_service_images(replacement.state) == {"web": "ok", "blog": "ok"}
    assert head in (await blog.git("ls-remote", replacement.url("blog")))[1]
    assert await app.git("ls-remote", replacement.url("app")) == (0, "")
    code, output = await app.git("push", "-o", "nowait", replacement.url("app"), "main")
    assert code == 0, output
    assert list_alarms(replacement) == []


@on_one_node
@pytest.mark.parametrize("ignored_signal", ["XFSZ", "USR1"])
async def test_restore_fails_if_git_cannot_write_an_intact_repository(
    cluster: PushCluster,
    app: UserClone,
    replacement: PushCluster,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    ignored_signal: str,
) -> None:
    backup = await back_up(cluster)
    with monkeypatch.context() as patch:
        limit_git_file_size(tmp_path, patch, ignored_signal)
        assert "git index-pack" in (await restore(replacement, backup)).text
    assert not replacement.state.sources
    assert (await restore(replacement, backup)).json()["warnings"] == []


@on_one_node
async def test_backup_keeps_a_repository_that_the_disk_has_no_room_to_verify(
    cluster: PushCluster, app: UserClone, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    limit_git_file_size(tmp_path, monkeypatch, "XFSZ")
    assert await list_saved_repositories(cluster) == ["app"]
    assert list_alarms(cluster) == []
    assert not list(find_copy(cluster).parent.glob("*.new"))


@on_one_node
@pytest.mark.parametrize("kind", ["flipped file", "deleted"])
async def test_commands_in_the_alarm_end_it_and_the_next_backup_has_the_commits(
    cluster: PushCluster, app: UserClone, tmp_path: Path, kind: str
) -> None:
    cluster.log_in(tmp_path)
    damage(find_copy(cluster), kind)
    assert await list_saved_repositories(cluster) == []
    (alarm,) = list_alarms(cluster)
    assert "lacks git repository app" in alarm.summary
    assert min_data_format_version_for(cluster.state.repositories).format <= 20

    await app.follow_advice(alarm.summary.partition("and push again: ")[2])
    assert (await app.git("push", "mill", "main"))[0] == 0
    assert await list_saved_repositories(cluster) == ["app-2"]
    assert list_alarms(cluster) == []


async def test_alarm_lasts_until_a_backup_has_the_repository(
    cluster: PushCluster, app: UserClone
) -> None:
    damage(find_copy(cluster), "flipped file")
    await cluster.hosts["node-2"].close()
    assert await list_saved_repositories(cluster) == []
    await cluster.hosts["node-2"].open(lambda: cluster.state.nodes)
    await app.commit(api="ok")
    assert (await app.git("push", cluster.url("app", node=1), "main"))[0] == 0
    (alarm,) = list_alarms(cluster)
    assert "mill nodes" in alarm.summary
    assert await list_saved_repositories(cluster) == ["app"]
    assert list_alarms(cluster) == []


async def test_repository_larger_than_the_state_may_be_is_restored_from_a_followers_file(
    cluster: PushCluster, app: UserClone, replacement: PushCluster
) -> None:
    content = random.Random(1).randbytes(MAX_CLUSTER_STATE_BYTES + 1)
    await app.git("checkout", "-b", "assets")
    (app.directory / "large").write_bytes(content)
    head = await app.commit(web="ok")
    assert (await app.git("-c", "pack.compression=0", "push", cluster.url("app"), "assets"))[0] == 0
    backup = (await cluster.client(1).get("/v1/backup", headers=HEADERS)).content
    assert content[1000:1100] not in backup
    assert "it ends before git repository app" in (await restore(replacement, backup[:-99])).text
    assert (await restore(replacement, backup)).json()["warnings"] == []
    assert head in (await app.git("ls-remote", replacement.url("app")))[1]


@pytest.mark.stored_data
@on_one_node
async def test_backup_of_an_earlier_version_restores_its_repositories(cluster: PushCluster) -> None:
    data = (ROOT / "tests/upgrade/0.22.0/backup").read_bytes()
    backup = decrypt_backup(data, RECORDED_PASSPHRASE)
    restored = await restore_repositories(backup, cluster.hosts["node-1"].repositories)
    assert backup.packs
    for name in backup.packs:
        record = restored.contents.repositories[name]
        assert (record.refs, record.nodes) == (backup.contents.repositories[name].refs, ("node-1",))

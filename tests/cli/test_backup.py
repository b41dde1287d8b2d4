"""Tests of `mill backup`, `mill restore` and `mill status --at`."""

from __future__ import annotations

import json

import pytest

from reconciler.api.calls.backups import DownloadClusterBackup
from reconciler.api.client import Client
from tests.api.cluster import TOKENS, ApiTestCluster, complete_deploy
from tests.api.conftest import empty_cluster, fast_key_derivation
from tests.cli.conftest import CliRunner

__all__ = ["empty_cluster", "fast_key_derivation"]
pytestmark = pytest.mark.stored_data

PASSPHRASE = b"correct horse battery\n"


async def test_backup_is_written_and_restores_only_into_an_empty_cluster(
    mill: CliRunner, cluster: ApiTestCluster, empty_cluster: ApiTestCluster
) -> None:
    await mill.run_async("secret", "set", "db", "hunter2")
    await complete_deploy(cluster, "service web db")
    index = cluster.nodes[0].state.index
    backup = await mill.run_async(
        "backup", "b.mill-backup", "--passphrase-file", "-", stdin=PASSPHRASE
    )
    file = mill.work_dir / "b.mill-backup"
    assert backup.code == 0, backup.err
    assert backup.out.startswith(f"  mill-test at index {index}: b.mill-backup (")
    assert file.stat().st_mode & 0o777 == 0o600
    assert [path.name for path in mill.work_dir.iterdir()] == ["b.mill-backup"]
    nonempty_restore = await mill.run_async(
        "restore", str(file), "--passphrase-file", "-", stdin=PASSPHRASE
    )
    assert nonempty_restore.code == 6
    assert "service web" in nonempty_restore.err
    mill.address = empty_cluster.nodes[0].url
    mill.write("pass", PASSPHRASE.decode())
    restored = await mill.run_async("restore", str(file), "--passphrase-file", "pass")
    assert restored.code == 0, restored.err
    assert (
        restored.out == f"  mill-test restored as of index {index}, 2023-11-14T22:13:20.000Z: "
        "1 service, 1 secret, 0 sources\n"
    )
    assert (await mill.run_async("secret", "get", "db")).out == "hunter2\n"
    assert "mill restore --finish" in restored.err
    assert "mill restore --finish" in (await mill.run_async("status")).out
    for _ in range(2):
        assert (await mill.run_async("restore", "--finish")).code == 0
    assert "restore" not in (await mill.run_async("status")).out
    mill.address = cluster.nodes[0].url
    assert (await mill.run_async("restore", "--finish")).code == 6, "it was never restored"


async def test_backup_without_a_terminal_uses_the_users_key_file(
    mill: CliRunner,
    cluster: ApiTestCluster,
    empty_cluster: ApiTestCluster,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    await mill.run_async("secret", "set", "db", "hunter2")
    backup = await mill.run_async("backup", "b")
    key = mill.work_dir.parent / "home" / ".config" / "mill" / "backup.key"
    assert backup.code == 0, backup.err
    assert f"created the backup key {key}: keep a copy elsewhere" in backup.err
    assert key.stat().st_mode & 0o777 == 0o600
    assert "backup.key" not in (await mill.run_async("backup", "b")).err  # warns only once
    assert b"hunter2" not in (mill.work_dir / "b").read_bytes()
    mill.address = empty_cluster.nodes[0].url
    monkeypatch.setenv("HOME", str(mill.work_dir))
    without_key = await mill.run_async("restore", "b")
    assert (without_key.code, "backup.key" in without_key.err) == (2, True)
    monkeypatch.setenv("HOME", str(mill.work_dir.parent / "home"))
    restored = await mill.run_async("restore", "b")
    assert restored.code == 0, restored.err
    assert (await mill.run_async("secret", "get", "db")).out == "hunter2\n"


async def test_backup_json_reports_file_size_cluster_and_index(
    mill: CliRunner, cluster: ApiTestCluster
) -> None:
    backup = await mill.run_async(
        "backup", "b", "--json", "--passphrase-file", "-", stdin=PASSPHRASE
    )
    document = json.loads(backup.out)
    assert document == {
        "file": "b",
        "bytes": (mill.work_dir / "b").stat().st_size,
        "cluster": "mill-test",
        "index": cluster.nodes[0].state.index,
    }


async def test_backup_overwrites_an_older_backup_but_no_other_file(
    mill: CliRunner, cluster: ApiTestCluster
) -> None:
    mill.write("web.mill", "service")
    rejected = await mill.run_async(
        "backup", "web.mill", "--passphrase-file", "-", stdin=PASSPHRASE
    )
    assert rejected.code == 6
    assert (mill.work_dir / "web.mill").read_text() == "service"
    for _ in range(2):
        backup = await mill.run_async("backup", "b", "--passphrase-file", "-", stdin=PASSPHRASE)
        assert backup.code == 0


async def test_invalid_backup_or_restore_input_fails_and_leaves_no_file(
    mill: CliRunner, cluster: ApiTestCluster
) -> None:
    mill.write("notes", "no backup")
    for arguments, stdin, code, expected_error in (
        (("backup", "b", "--passphrase-file", "-"), b"short\n", 2, "use 12 to"),
        (("backup", "b", "--passphrase-file", "nowhere"), b"", 5, "nowhere"),
        (("backup", "no/where/b", "--passphrase-file", "-"), PASSPHRASE, 2, "no/where/b"),
        (("restore", "nowhere"), b"", 5, "nowhere"),
        (("restore", "notes"), b"", 2, "not a cluster backup"),
        (("restore", "notes", "--passphrase-file", "-"), PASSPHRASE, 2, "not a cluster backup"),
    ):
        result = await mill.run_async(*arguments, stdin=stdin)
        assert (result.code, expected_error in result.err) == (code, True), (arguments, result.err)
    assert [path.name for path in mill.work_dir.iterdir()] == ["notes"]


async def test_status_at_a_log_index_shows_the_past_state(
    mill: CliRunner, cluster: ApiTestCluster
) -> None:
    await complete_deploy(cluster, "service web")
    index = cluster.nodes[0].state.index
    await complete_deploy(cluster, "service api")
    past = await mill.run_async("status", "--at", str(index))
    assert past.code == 0, past.err
    assert past.lines[0] == f"mill-test: 1 node, as of 2023-11-14T22:13:20.000Z, index {index}"
    assert "web" in past.out
    assert "api" not in past.out
    assert json.loads((await mill.run_async("status", "--at", "1", "--json")).out)["services"] == []
    assert (await mill.run_async("status", "--at", "99999")).code == 2
    cluster.log.compact()
    compacted = await mill.run_async("status", "--at", str(index - 1))
    assert compacted.code == 5
    assert "next available index" in compacted.err


WINDOWS_FILES = {
    "CRLF": b"correct horse battery\r\n",
    "CR": b"correct horse battery\r",
    "mark": b"\xef\xbb\xbfcorrect horse battery\n",
    "UTF-16": "correct horse battery\r\n".encode("utf-16"),
}


@pytest.mark.parametrize("saved", WINDOWS_FILES)
async def test_backup_with_a_windows_passphrase_file_opens_with_the_plain_words(
    mill: CliRunner, empty_cluster: ApiTestCluster, saved: str
) -> None:
    backup = await mill.run_async(
        "backup", "b", "--passphrase-file", "-", stdin=WINDOWS_FILES[saved]
    )
    assert backup.code == 0, backup.err
    mill.address = empty_cluster.nodes[0].url
    restored = await mill.run_async("restore", "b", "--passphrase-file", "-", stdin=PASSPHRASE)
    assert restored.code == 0, restored.err


@pytest.mark.parametrize(
    ("saved", "passphrase", "is_key_file"),
    [
        (WINDOWS_FILES["CRLF"], "correct horse battery\r", False),
        (WINDOWS_FILES["mark"], "\ufeffcorrect horse battery", False),
        (WINDOWS_FILES["mark"], "\ufeffcorrect horse battery", True),
        (WINDOWS_FILES["UTF-16"], "correct horse battery", True),
        (b"eleven word\r\n", "eleven word\r", False),
        (b"a\0 looks like UTF-16.", "a\0 looks like UTF-16.", False),
    ],
)
async def test_earlier_backup_opens_with_the_file_that_made_it(
    mill: CliRunner,
    cluster: ApiTestCluster,
    empty_cluster: ApiTestCluster,
    saved: bytes,
    passphrase: str,
    is_key_file: bool,
) -> None:
    async with Client([cluster.nodes[0].url], TOKENS["admin"]) as client:
        (mill.work_dir / "b").write_bytes(await client.download(DownloadClusterBackup(passphrase)))
    key = mill.work_dir.parent / "home" / ".config" / "mill" / "backup.key"
    key.parent.mkdir(parents=True, exist_ok=True)
    key.write_bytes(saved)
    mill.address = empty_cluster.nodes[0].url
    wrong = await mill.run_async(
        "restore", "b", "--passphrase-file", "-", stdin=b"some other words\r\n"
    )
    assert (wrong.code, wrong.err.count("wrong passphrase")) == (2, 1)
    options = () if is_key_file else ("--passphrase-file", str(key))
    restored = await mill.run_async("restore", "b", *options)
    assert restored.code == 0, restored.err
    assert "passphrase" not in restored.err

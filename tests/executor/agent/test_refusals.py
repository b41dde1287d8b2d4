"""The agent refuses damaged dumps, the wrong backup store, and unsafe files and volumes."""

from __future__ import annotations

import gzip
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from msgspec.structs import replace

from reconciler.errors import MillError, Unprocessable
from reconciler.executor.agent.backups import postgres_load
from reconciler.executor.agent.backups.dump_stream import DumpStream
from reconciler.executor.agent.container_runtime import resolve_container_files, select_init_program
from reconciler.executor.agent.volumes import VolumeMounts
from reconciler.executor.checkout_listings import unpack_listing
from reconciler.executor.rpc.exec_session_frames import decode_frame
from reconciler.executor.rpc.messages import (
    ContainerFile,
    ContainerMount,
    EncryptedSecret,
    OpenBackupStoreRequest,
)
from tests.executor.agent.backup_node import BackupTestNode

DUMP = gzip.compress(b"insert into orders values (1);\n", mtime=0)
MOUNT = ContainerMount(name="data", path="/data", folder="data.1")


async def stream(data: bytes) -> AsyncIterator[bytes]:
    yield data


@pytest.mark.parametrize(
    ("data", "reason"),
    [(DUMP[:-12], "incomplete"), (DUMP + DUMP[:12], "incomplete"), (DUMP[:-8] + bytes(8), "check")],
    ids=["truncated", "second-member-truncated", "wrong-checksum"],
)
async def test_damaged_compressed_dump_is_an_error(data: bytes, reason: str) -> None:
    with pytest.raises(Unprocessable, match=f"cannot decompress the backup: .*{reason}"):
        async for _ in DumpStream(data[:4], stream(data[4:])).read_decompressed():
            pass


async def test_dump_whose_list_of_roles_does_not_end_is_an_error(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(postgres_load, "MAX_PREAMBLE_BYTES", 100)
    with pytest.raises(Unprocessable, match="its list of roles does not end"):
        await postgres_load._read_preamble(stream(b"CREATE ROLE ada;\n" * 10))


def test_file_with_a_secret_is_not_decrypted_without_a_tmpfs(tmp_path: Path) -> None:
    file = ContainerFile(path="/etc/key", mode="0400", content=(EncryptedSecret("key", b"", b""),))
    with pytest.raises(MillError, match="has no tmpfs"):
        resolve_container_files((file,), tmp_path, None, lambda _part: pytest.fail("decrypted"))


async def test_empty_mount_point_of_the_backup_store_is_not_written_to(tmp_path: Path) -> None:
    node = BackupTestNode(tmp_path)
    node.store.mkdir(exist_ok=True)
    place = replace(node.backup_location(), marked=True)
    try:
        report = await node.run_job(OpenBackupStoreRequest(term=1, job="a", place=place, new=True))
    finally:
        await node.jobs.close()
    assert "is not the configured backup store" in report.error
    assert not list(node.store.iterdir())


async def test_volume_whose_directory_is_missing_does_not_start_empty(tmp_path: Path) -> None:
    mounts = VolumeMounts(tmp_path)
    with pytest.raises(MillError, match="the data of volume data is not on this machine"):
        await mounts.reserve_for_container("db-1", (MOUNT,))
    assert not (tmp_path / MOUNT.folder).exists()


async def test_volume_is_not_locked_for_a_copy_until_its_container_releases_it(
    tmp_path: Path,
) -> None:
    (tmp_path / MOUNT.folder).mkdir()
    mounts = VolumeMounts(tmp_path)
    await mounts.reserve_for_container("db-1", (MOUNT,))
    with (
        pytest.raises(MillError, match="still in use by db-1"),
        mounts.lock_volume(MOUNT.folder, "copy"),
    ):
        pass
    mounts.release_for_container("db-1")
    with mounts.lock_volume(MOUNT.folder, "copy") as path:
        assert path == tmp_path / MOUNT.folder


def test_missing_init_program_is_an_error_only_if_the_manifest_requires_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    assert select_init_program(("node",), required=False) == ""
    with pytest.raises(MillError, match="requires tini-static, which is not installed"):
        select_init_program(("node",), required=True)


async def test_volume_whose_directory_is_missing_is_not_backed_up(tmp_path: Path) -> None:
    node = BackupTestNode(tmp_path)
    node.init_repositories("volumes/db")
    try:
        assert "volume data is not on this node" in (await node.back_up("one")).error
    finally:
        await node.jobs.close()
    assert not list(node.store.glob("volumes/db/snapshots/*"))


@pytest.mark.parametrize(
    ("frame", "message"),
    [(b"", "unknown channel"), (b"\4", "unknown channel"), (b"\3{}", "invalid control frame")],
)
def test_invalid_exec_frame_is_rejected(frame: bytes, message: str) -> None:
    with pytest.raises(MillError, match=message):
        decode_frame(frame)


def test_invalid_checkout_listing_is_rejected() -> None:
    with pytest.raises(MillError, match="cannot read the listing of a build context"):
        unpack_listing(b"not compressed")

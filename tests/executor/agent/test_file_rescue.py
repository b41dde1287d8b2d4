"""Which of a container's files are rescued, and for how long."""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import subprocess
import tempfile
from pathlib import Path
from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from reconciler.executor.agent.rescue_store import RescueStore
from reconciler.executor.agent.volumes import NodeVolumeManager, VolumeMounts, measure_disk_usage
from reconciler.executor.containerd import written_files
from reconciler.executor.containerd.rescue_record import RESCUE_RETENTION_MS, Rescue
from tests.executor.rescues import read_files, rescue_files, write_files
from tests.support.requirements import require_privileges
from tests.support.wait import wait_until

pytestmark = pytest.mark.stored_data


def make_files(names: str, text: str = "written") -> dict[str, str]:
    return dict.fromkeys(names.split(), text)


@pytest.mark.parametrize(
    ("image", "written", "path", "new_path"),
    [
        ("", "app/uploads/2027/01/a.jpg", "/app/uploads", ""),
        ("", "app/blog/page.html", "/app/blog", ""),
        ("app/storage/.keep", "app/storage/ab/cd/key", "/app/storage", ""),
        ("app/public/app.js", "app/public/uploads/a.jpg", "/app/public/uploads", ""),
        ("app/public/logo.png", "app/public/uploads/a.jpg", "/app/public/uploads", ""),
        ("app/uploads/default.png", "app/uploads/17/a.jpg", "/app/uploads", ""),
        ("app/data/notes.json", "app/data/notes.json", "/app/data", ""),
        ("", "var/lib/shop/orders", "/var/lib/shop", ""),
        ("", "root/.shop/orders", "/root/.shop", ""),
        ("", "app/db.sqlite3", "/app", "/data"),
        ("data/tool.py", "app/db.sqlite3", "/app", "/data-2"),
        ("", "app/dist/worker.js", "/app/dist", "/data-dist"),
        ("", "app/uploads/a.js app/uploads/b.pdf", "/app/uploads", ""),
        ("app/files/.htaccess", "app/files/a.pdf", "/app/files", ""),
        ("", "app/uploads/1/homework.py app/uploads/2/a.pdf", "/app/uploads", ""),
        ("", "app/up/a/a.py " + " ".join(f"app/up/{n}/a.pdf" for n in "bcdef"), "/app/up", ""),
        ("", "app/dist/v1/a.js", "/app/dist/v1", "/data-v1"),
        ("", "dump.rdb", "/", "/data"),
        ("app/db/migrate/1.rb", "app/db/shop.sqlite3", "/app/db", "/data-db"),
        ("app/prisma/schema.prisma", "app/prisma/dev.db", "/app/prisma", "/data-prisma"),
        ("opt/shop/server", "opt/shop/orders", "/opt/shop", "/data-shop"),
        ("app/lib/patched.py", "app/lib/patched.py", "/app/lib", "/data-lib"),
        ("", " ".join(f"app/{user}/a.jpg" for user in range(30)), "/app", "/data"),
        ("", 'app/"${x}\udcff/a.jpg', "/app", "/data"),
    ],
)
def test_data_is_kept_and_no_volume_would_cover_code(
    tmp_path: Path, image: str, written: str, path: str, new_path: str
) -> None:
    (rescue,) = rescue_files(tmp_path, tmp_path, make_files(written), image=make_files(image, "1"))
    assert (rescue.path, rescue.new_path, rescue.failure) == (path, new_path, "")
    kept = read_files(tmp_path / rescue.id / "data")
    assert {Path(path, name) for name in kept} == {Path("/", name) for name in written.split()}


def test_disposable_files_mounts_and_files_of_a_start_leave_no_rescue(tmp_path: Path) -> None:
    written = make_files(
        "tmp/a var/tmp/a run/a app/tmp/a app/log/a app/logs/a app/error.log app/out.log.1 "
        "app/__pycache__/a.pyc root/.cache/pip/a root/.npm/a app/.next/server/app/page.html "
        "var/cache/nginx/a root/.bash_history root/.python_history root/.psql_history "
        "root/.node_repl_history root/.lesshst app/server.pid app/celerybeat-schedule-wal "
        "usr/bin/curl app/scratch/a"
    )
    assert not rescue_files(
        tmp_path,
        tmp_path,
        written,
        at_start=make_files("app/static/a.css app/empty.db"),
        at_restart=make_files("etc/nginx/site.conf"),
        mounts=["/app/scratch"],
    )


def test_directory_that_counts_is_kept_with_its_earlier_and_disposable_files(
    tmp_path: Path,
) -> None:
    earlier = make_files("app/files/key app/files/cache/a app/files/a.log app/shop.db app/key")
    rescues = rescue_files(
        tmp_path, tmp_path, make_files("app/files/a app/shop.db-wal"), at_start=earlier
    )
    assert {item.path: read_files(tmp_path / item.id / "data") for item in rescues} == {
        "/app/files": make_files("key cache/a a.log a"),
        "/app": make_files("shop.db shop.db-wal key"),
    }


def test_database_counts_although_a_restart_wrote_to_it_last(tmp_path: Path) -> None:
    database = {"app/store": "SQLite format 3\0"}
    (rescue,) = rescue_files(tmp_path, tmp_path, database, at_restart=database)
    assert rescue.names == ("store",)


def test_no_volume_is_advised_over_generated_code_or_an_empty_workdir(tmp_path: Path) -> None:
    rescues = rescue_files(
        tmp_path,
        tmp_path,
        make_files("site/uploads/a data/travel-log/a"),
        at_start=make_files("site/index.php"),
        workdir="/data/travel-log",
    )
    assert {item.path: item.new_path for item in rescues} == {
        "/site/uploads": "",
        "/data/travel-log": "/data-2",
    }


def test_no_volume_is_advised_over_code_that_was_compiled_beside_assets(tmp_path: Path) -> None:
    written = make_files("app/build/js/a.js app/build/fonts/a.ttf app/build/media/a.png")
    assert "/app/build" not in {item.path for item in rescue_files(tmp_path, tmp_path, written)}


@pytest.mark.parametrize(
    ("at_start", "modified_at"),
    [("", None), ("", 1), ("app/uploads/a.html", None)],
    ids=["new", "unpacked", "overwritten"],
)
def test_upload_counts_although_a_restart_changed_its_mode(
    tmp_path: Path, at_start: str, modified_at: int | None
) -> None:
    (rescue,) = rescue_files(
        tmp_path,
        tmp_path,
        make_files("app/uploads/a.html"),
        at_start=make_files(f"app/static/a.png {at_start}"),
        on_restart=lambda file: file.chmod(0o600),
        modified_at=modified_at,
    )
    assert (rescue.path, rescue.new_path) == ("/app/uploads", "")


def test_file_of_the_start_counts_once_the_healthy_service_has_renamed_it(tmp_path: Path) -> None:
    (rescue,) = rescue_files(
        tmp_path,
        tmp_path,
        {},
        at_start=make_files("app/uploads/incoming.pdf"),
        while_healthy=lambda file: file.rename(file.with_name("invoice.pdf")),
    )
    assert rescue.path == "/app/uploads"


@pytest.mark.parametrize("modified_at", [1, 2**33])
def test_files_that_a_restart_unpacks_leave_no_rescue(tmp_path: Path, modified_at: int) -> None:
    assert not rescue_files(
        tmp_path,
        tmp_path,
        {},
        at_restart=make_files("app/static/a.png"),
        on_restart=lambda file: os.utime(file, (modified_at, modified_at)),
    )


QUOTA = "rescues may use at most a quarter of the node's disk"
SHORT = "the node's disk is short of space"


@pytest.mark.parametrize(
    ("sizes", "disposable", "in_use", "free", "missing", "deleted", "reason"),
    [
        ((50, 100, 100), "bc", "", 700, 0, "", ""),
        ((51, 100, 100), "bc", "", 700, 0, "b", QUOTA),
        ((51, 100, 100), "c", "", 700, 0, "c", QUOTA),
        ((51, 100, 100), "", "", 700, 0, "a", QUOTA),
        ((51, 100, 100), "c", "c", 700, 0, "", ""),
        ((100, 200, 10), "c", "", 600, 0, "ac", QUOTA),
        ((1, 1, 300), "", "", 600, 0, "c", QUOTA),
        ((0, 200, 100), "", "", 600, 0, "b", QUOTA),
        ((4, 4, 4), "c", "", 150, 0, "c", SHORT),
        ((4, 4, 4), "c", "", 50, 0, "abc", SHORT),
        ((4, 4, 4), "c", "", 700, 4, "c", f"{SHORT} for a new image or push"),
    ],
)
async def test_disposable_rescues_make_room_before_the_oldest_and_get_the_real_reason(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    sizes: tuple[int, ...],
    disposable: str,
    in_use: str,
    free: int,
    missing: int,
    deleted: str,
    reason: str,
) -> None:
    """The rescues are `a` to `c`, oldest first, on a disk of 1000 bytes."""

    async def measure(directory: Path) -> int:
        return len(read_files(directory)["file"])

    store = RescueStore(tmp_path / "rescues", measure, lambda: None)
    store.is_disposable = lambda rescue: rescue.path[-1] in disposable
    ids = {}
    await store.prune()
    for number, name in enumerate("abc"):
        (rescue,) = rescue_files(tmp_path, store.directory, {f"{name}/file": "x" * sizes[number]})
        store.add([replace(rescue, since_ms=rescue.since_ms + number)])
        ids[name] = rescue.id
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(total=1000, free=free))
    with store.read(ids[in_use]) if in_use else contextlib.nullcontext():
        await store.prune(missing)
    failures = {rescue.path[-1]: rescue.failure for rescue in store.reports if rescue.failure}
    assert failures == dict.fromkeys(deleted, reason)
    for name, rescue_id in ids.items():
        assert (store.directory / rescue_id / "data").exists() != (name in deleted)


@pytest.mark.parametrize(("model_bytes", "reason"), [(150_000, SHORT), (300_000, QUOTA)])
def test_model_that_fills_the_disk_does_not_prevent_the_rescue_of_an_upload(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, model_bytes: int, reason: str
) -> None:
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(total=10**6, free=90_000))
    files = {"app/models/a": "x" * model_bytes, "app/uploads/a": "1"}
    failures = {item.path: item.failure for item in rescue_files(tmp_path, tmp_path, files)}
    assert failures == {"/app/models": reason, "/app/uploads": ""}


def test_links_are_not_followed(tmp_path: Path) -> None:
    write_files(tmp_path / "host", {"a.db": "host"})
    links = {"app/uploads": tmp_path / "host", "app/a.db": tmp_path / "host/a.db"}
    assert not rescue_files(tmp_path, tmp_path, links)
    assert read_files(tmp_path / "host") == {"a.db": "host"}


@pytest.mark.parametrize(
    ("setting", "limit"),
    [
        ("MAX_SEARCHED_ENTRIES", 12),
        ("MAX_LISTED_NAMES", 3),
        ("MAX_SUBDIRECTORIES", 1),
        ("MAX_DEPTH", 3),
        ("SEARCH_TIMEOUT_S", 0),
    ],
)
def test_search_that_reaches_a_limit_loses_no_data_and_takes_no_mount(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, setting: str, limit: int
) -> None:
    patterns = ("app/uploads/{}", "app/{}.json", "var/lib/shop/{}/order")
    files = {pattern.format(number): "1" for pattern in patterns for number in range(20)}
    monkeypatch.setattr(written_files, setting, limit)
    ignored = make_files("tmp/a var/lib/db/rows")
    rescues = rescue_files(tmp_path, tmp_path, files | ignored, mounts=["/var/lib/db"])
    assert list_rescued_paths(tmp_path, rescues) == {*files}
    assert rescues[-1].is_search_incomplete


def list_rescued_paths(directory: Path, rescues: list[Rescue]) -> set[str]:
    return {
        str(Path(rescue.path[1:], name))
        for rescue in rescues
        for name in read_files(directory / rescue.id / "data")
    }


def test_directories_beyond_the_limit_of_rescues_are_kept_together(tmp_path: Path) -> None:
    files = {f"srv/{number}/notes": "1" for number in range(25)}
    image = {f"srv/{number}/main.py": "code" for number in range(25)}
    rescues = rescue_files(tmp_path, tmp_path, files, image=image)
    assert (len(rescues), list_rescued_paths(tmp_path, rescues)) == (21, {*files})


def test_large_directory_with_data_is_one_ordinary_rescue(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(written_files, "MAX_SEARCHED_ENTRIES", 10)
    files = {f"app/uploads/{number}": "1" for number in range(20)}
    (rescue,) = rescue_files(tmp_path, tmp_path, files)
    assert list_rescued_paths(tmp_path, [rescue]) == {*files}


def test_database_in_the_working_directory_is_one_rescue(tmp_path: Path) -> None:
    files = make_files("db/PG_VERSION db/base/1 db/global/2")
    (rescue,) = rescue_files(tmp_path, tmp_path, files, image={"db/base/.keep": ""}, workdir="/db")
    assert list_rescued_paths(tmp_path, [rescue]) == {*files}


@pytest.mark.parametrize(
    ("rescues", "evicted"),
    [
        ("a/x.db:5 b/x.db:90 b/x.db:80 b/x.db:80", [2]),
        ("a/x:150 b/x:60 b/x:60", [1]),
        ("a/x:150 b/x.db:60 b/x.db:60", [2]),
        ("a/x:20 a/x:20 b/x:110 b/x:110", [2]),
        ("a/x:100 b/x:160", [1]),
        ("a/x.db:160 b/x:100", [1]),
    ],
)
async def test_service_that_has_most_makes_room_and_an_only_rescue_goes_last(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, rescues: str, evicted: list[int]
) -> None:
    """Each rescue is `SERVICE/FILE:BYTES`, oldest first. Together, they may have 250 bytes."""

    async def measure(directory: Path) -> int:
        return sum(map(len, read_files(directory).values()))

    store = RescueStore(tmp_path / "rescues", measure, lambda: None)
    await store.prune()
    ids = []
    for number, text in enumerate(rescues.split()):
        path, size = text.split(":")
        (rescue,) = rescue_files(tmp_path, store.directory, {path: "x" * int(size)})
        store.add([replace(rescue, service=path[0], since_ms=rescue.since_ms + number)])
        ids.append(rescue.id)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(total=1000, free=700))
    await store.prune()
    assert [ids.index(rescue.id) for rescue in store.reports if rescue.failure] == evicted


def test_files_are_not_copied_to_another_mount(tmp_path: Path) -> None:
    with tempfile.TemporaryDirectory(dir="/dev/shm") as other:
        (rescue,) = rescue_files(tmp_path, Path(other), make_files("app/uploads/a"))
        assert "different mounts" in rescue.failure
        assert list(read_files(Path(other))) == [f"{rescue.id}/about.json"]


async def test_rescue_survives_a_restart_and_expires_after_a_week(tmp_path: Path) -> None:
    (rescue,) = rescue_files(tmp_path, tmp_path / "rescues", make_files("app/uploads/a"))
    store = RescueStore(tmp_path / "rescues", measure_disk_usage, lambda: None)
    await store.prune()
    assert [item.id for item in store.reports] == [rescue.id]
    store.add([replace(rescue, since_ms=rescue.since_ms - RESCUE_RETENTION_MS - 60_000)])
    await store.prune()
    assert not store.reports
    assert not read_files(store.directory)


@pytest.mark.parametrize(
    ("is_disposable", "free", "kept"),
    [
        (False, 700, ["/db", "/up"]),
        (True, 700, ["/up"]),
        (False, 150, ["/db", "/up"]),
        (False, 98, ["/db"]),
        (False, 50, []),
    ],
)
async def test_rescued_database_does_not_expire_and_goes_last(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_disposable: bool, free: int, kept: list[str]
) -> None:
    async def measure(directory: Path) -> int:
        return sum(map(len, read_files(directory).values()))

    store = RescueStore(tmp_path / "rescues", measure, lambda: None)
    store.is_disposable = lambda rescue: is_disposable and rescue.path == "/db"
    (database,) = rescue_files(tmp_path, store.directory, {"db/a.sqlite3": "x" * 100})
    rescue_files(tmp_path, store.directory, {"up/a": "1234"})
    await store.prune()
    store.add([replace(database, since_ms=database.since_ms - 9 * RESCUE_RETENTION_MS)])
    disk = SimpleNamespace(total=1000, free=free)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: disk)
    disk.free += await store.prune()
    await store.prune()
    assert sorted(rescue.path for rescue in store.reports if not rescue.failure) == kept
    assert any(rescue.path == "/db" for rescue in store.reports) != is_disposable


async def test_short_disk_frees_replaceable_space_before_a_database(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = NodeVolumeManager(VolumeMounts(tmp_path / "volumes"), None, lambda: None)
    rescue_files(tmp_path, node.rescues.directory, make_files("db/a.sqlite3"))
    about = '{"service": "db", "path": "/data", "since_ms": 1}'
    write_files(node.orphans.directory, {"db.1/data/rows": "1", "db.1/about.json": about})
    disk = SimpleNamespace(total=10**10, free=1)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: disk)

    async def free_space() -> None:
        disk.free = 10**9

    node.free_replaceable_space = free_space
    async with asyncio.TaskGroup() as group:
        loop = group.create_task(node.measure_and_clean_up_periodically())
        await wait_until(lambda: node.orphans.reports and node.rescues.reports)
        loop.cancel()
    assert not node.rescues.reports[0].failure


async def test_short_disk_deletes_a_rescue_instead_of_older_volume_data(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = NodeVolumeManager(VolumeMounts(tmp_path / "volumes"), None, lambda: None)
    (rescue,) = rescue_files(tmp_path, node.rescues.directory, make_files("app/uploads/a"))
    about = f'{{"service": "db", "path": "/data", "since_ms": {rescue.since_ms - 1000}}}'
    write_files(node.orphans.directory, {"db.1/data/rows": "1", "db.1/about.json": about})
    data = node.rescues.directory / rescue.id / "data"
    monkeypatch.setattr(
        shutil, "disk_usage", lambda _: SimpleNamespace(total=10**10, free=10**9 - data.exists())
    )
    async with asyncio.TaskGroup() as group:
        loop = group.create_task(node.measure_and_clean_up_periodically())
        await wait_until(lambda: node.orphans.reports)
        loop.cancel()
    assert "short of space" in node.rescues.reports[0].failure


@pytest.mark.parametrize(
    ("sessions", "other_files", "are_kept"), [(300, 500, True), (600, 0, False), (300, 1400, False)]
)
async def test_many_small_files_leave_inodes_free_and_spare_an_older_upload(
    tmp_path: Path, sessions: int, other_files: int, are_kept: bool
) -> None:
    require_privileges()
    options = "size=1g,nr_inodes=2000"
    mount = ["mount", "-t", "tmpfs", "-o", options, "tmpfs", str(tmp_path)]
    await asyncio.to_thread(subprocess.run, mount, check=True)
    try:
        store = RescueStore(tmp_path / "rescues", measure_disk_usage, lambda: None)
        (upload,) = rescue_files(tmp_path, store.directory, make_files("app/uploads/a"))
        files = {f"app/sessions/{number}": "1" for number in range(sessions)}
        (large,) = rescue_files(tmp_path, store.directory, files)
        write_files(tmp_path / "volume", {str(number): "" for number in range(other_files)})
        await store.prune()
        assert (store.directory / large.id / "data").exists() == are_kept
        assert any(item.failure for item in store.reports) != are_kept
        assert read_files(store.directory / upload.id / "data") == {"a": "written"}
        if are_kept:
            store.is_disposable = lambda rescue: rescue.path == "/app/thumbs"
            files = {f"app/thumbs/{number}": "1" for number in range(250)}
            store.add(rescue_files(tmp_path, store.directory, files))
            await store.prune()
            (evicted,) = (item for item in store.reports if item.failure)
            assert evicted.path == "/app/thumbs"
            assert "inodes" in evicted.failure
    finally:
        await asyncio.to_thread(subprocess.run, ["umount", "--lazy", str(tmp_path)], check=True)


def test_working_directory_inside_a_database_loses_no_upload(tmp_path: Path) -> None:
    files = make_files("db/PG_VERSION db/base/1 db/app/uploads/a.jpg")
    rescues = rescue_files(tmp_path, tmp_path, files, workdir="/db/app")
    assert list_rescued_paths(tmp_path, rescues) == {*files}

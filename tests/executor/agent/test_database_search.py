"""The search of a running container finds its databases, and never leaves its layer."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path, PurePosixPath

import pytest

from reconciler.executor.containerd import written_files
from reconciler.executor.containerd.database_formats import identify_database_file
from reconciler.executor.containerd.rescue_record import WrittenDatabase
from reconciler.executor.containerd.written_files import WrittenFileSearch
from tests.executor.rescues import rescue_files, write_files

pytestmark = pytest.mark.stored_data

SQLITE = "SQLite format 3\0rows"


class HealthySinceAlways(list[int]):
    """Calls `meanwhile` once, when the search has listed a file but has not yet opened it."""

    def __init__(self, meanwhile: Callable[[], object]) -> None:
        super().__init__([0])
        self._calls = [meanwhile]

    def __getitem__(self, index: int) -> int:
        while self._calls:
            self._calls.pop()()
        return 0


def search(
    directory: Path, meanwhile: Callable[[], object] = tuple, opened: str = ""
) -> list[WrittenDatabase]:
    write_files(directory / "image", {"app/main.py": "code"})
    layers = [directory / "top", directory / "image"]
    mounts = {PurePosixPath("/mounted")}
    changes = HealthySinceAlways(meanwhile)
    open_files = list(map(PurePosixPath, opened.split()))
    workdir = PurePosixPath("/app")
    return WrittenFileSearch(layers, workdir, mounts, changes, open_files).find_databases()


def test_search_finds_only_files_with_the_header_that_a_rescue_would_keep(tmp_path: Path) -> None:
    ignored = dict.fromkeys(("tmp/a.db", "app/cache/a.db", "mounted/a.db"), SQLITE)
    ignored |= {f"root/{top}/nssdb/cert9.db": SQLITE for top in (".pki", ".local/share/pki")}
    others = {"app/dump.rdb": "REDIS", "app/thumbs.db": "other", "app/empty.sqlite3": ""}
    databases = dict.fromkeys(("app/notes", "app/storage/shop/orders.sqlite3"), SQLITE)
    write_files(tmp_path / "top", ignored | others | databases)
    assert search(tmp_path) == [
        WrittenDatabase(path="/app/notes", directory="/app", new_path="/data"),
        WrittenDatabase(path="/app/storage/shop/orders.sqlite3", directory="/app/storage"),
    ]
    assert (tmp_path / "top/app/notes").read_text() == SQLITE


LAYOUTS = {
    "PostgreSQL": "PG_VERSION base/1/PG_VERSION base/1/1259",
    "MariaDB": "ibdata1 aria_log_control",
    "MySQL": "ibdata1 app/orders.ibd",
    "MongoDB": "WiredTiger collection-0.wt",
    "LevelDB": "MANIFEST-000002 000003.log",
    "LMDB": "lock.mdb data.mdb",
    "Redis": "appendonly.aof.manifest appendonly.aof.1.incr.aof",
    "Lucene": "segments_1a _0.cfs",
    "Elasticsearch": "node.lock _state/segments_3 indices/a/0/translog/translog-2.tlog",
    "ClickHouse": "preprocessed_configs/config.xml store/f97/a/all_1_1_0/data.bin",
    "RabbitMQ": "nodes_running_at_shutdown msg_stores/vhosts/a/queues/b/0.qs",
    "Prometheus": "queries.active wal/00000000",
}
"""The files of each database that is a directory. A client's write changes only the last."""


@pytest.mark.parametrize(("kind", "layout"), LAYOUTS.items())
def test_each_database_directory_is_found_and_rescued_once_it_has_been_written_to(
    tmp_path: Path, kind: str, layout: str
) -> None:
    files = {f"srv/state/main/{name}": "rows" for name in layout.split()}
    write_files(tmp_path / "top", files)
    assert search(tmp_path) == [
        WrittenDatabase(path="/srv/state/main", directory="/srv", kind=kind)
    ]
    written = dict([files.popitem()])
    (rescue,) = rescue_files(tmp_path, tmp_path, written, at_start=files)
    assert rescue.has_database
    assert not rescue_files(tmp_path, tmp_path, {}, at_start=files | written)


@pytest.mark.parametrize(
    ("kind", "header"),
    [
        ("DuckDB", b"checksumDUCK@\0\0\0"),
        ("Redis", b"REDIS0012\xfa"),
        ("Redis", b"VALKEY080\xfa"),
        ("H2", b"H:2,block:3,"),
        ("Bolt", bytes(16) + b"\xed\xda\x0c\xed"),
        ("", b"REDIS2024 was a conference"),
    ],
)
def test_header_shows_the_kind_of_database(tmp_path: Path, kind: str, header: bytes) -> None:
    (tmp_path / "file").write_bytes(header)
    assert identify_database_file(tmp_path / "file") == kind


def test_readers_of_an_index_from_the_image_leave_no_rescue(tmp_path: Path) -> None:
    image = {"app/index/data.mdb": "rows"}
    assert not rescue_files(tmp_path, tmp_path, {"app/index/lock.mdb": "readers"}, image=image)


@pytest.mark.parametrize(
    "sessions", ["app/sessions/{n}", "aaa/{n}", "app/sessions/{n}/a", "app/{n}", "app/data/x/{n}"]
)
@pytest.mark.parametrize("name", ["orders", "orders.db"])
def test_many_files_hide_no_database(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, sessions: str, name: str
) -> None:
    monkeypatch.setattr(written_files, "MAX_SEARCHED_ENTRIES", 30)
    path = f"app/data/x/{name}"
    write_files(tmp_path / "top", {sessions.format(n=n): "1" for n in range(300)} | {path: SQLITE})
    is_among_them = path == sessions.format(n="orders")
    databases = search(tmp_path, opened=f"/{path} /usr/lib/libc.so" if is_among_them else "")
    assert [database.path for database in databases] == [f"/{path}"]


def test_directory_that_becomes_a_link_during_the_search_is_not_followed(tmp_path: Path) -> None:
    write_files(tmp_path / "host", {"app/secret": SQLITE, "app/files/secret": SQLITE})
    write_files(tmp_path / "top", {"app/secret": "text", "app/files/secret": "text"})

    def replace_directory() -> None:
        (tmp_path / "top/app").rename(tmp_path / "moved")
        (tmp_path / "top/app").symlink_to(tmp_path / "host/app")

    assert search(tmp_path, replace_directory) == []


def test_files_that_vanish_during_the_search_hide_no_database(tmp_path: Path) -> None:
    scratch = {f"app/part-{number}": "text" for number in range(20)}
    write_files(tmp_path / "top", {**scratch, "app/notes": SQLITE})
    databases = search(tmp_path, lambda: [(tmp_path / "top" / name).unlink() for name in scratch])
    assert [database.path for database in databases] == ["/app/notes"]


def test_link_or_pipe_in_a_files_place_is_not_opened(tmp_path: Path) -> None:
    write_files(tmp_path, {"secret": SQLITE, "link": tmp_path / "secret"})
    os.mkfifo(tmp_path / "pipe")
    assert [bool(identify_database_file(tmp_path / n)) for n in ("secret", "link", "pipe")] == [
        True,
        False,
        False,
    ]

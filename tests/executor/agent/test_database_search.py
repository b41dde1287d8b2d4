"""The search of a running container finds its SQLite files, and never leaves its layer."""

from __future__ import annotations

import os
from collections.abc import Callable
from pathlib import Path, PurePosixPath

import pytest

from reconciler.executor.containerd.database_formats import identify_database_file
from reconciler.executor.containerd.rescue_record import WrittenDatabase
from reconciler.executor.containerd.written_files import WrittenFileSearch
from tests.executor.rescues import write_files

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


def search(directory: Path, meanwhile: Callable[[], object] = tuple) -> list[WrittenDatabase]:
    write_files(directory / "image", {"app/main.py": "code"})
    layers = [directory / "top", directory / "image"]
    mounts = {PurePosixPath("/mounted")}
    changes = HealthySinceAlways(meanwhile)
    return WrittenFileSearch(layers, PurePosixPath("/app"), mounts, changes).find_sqlite_databases()


def test_search_finds_only_files_with_the_header_that_a_rescue_would_keep(tmp_path: Path) -> None:
    ignored = dict.fromkeys(("tmp/a.db", "app/cache/a.db", "mounted/a.db"), SQLITE)
    others = {"app/dump.rdb": "REDIS", "app/thumbs.db": "other", "app/empty.sqlite3": ""}
    databases = dict.fromkeys(("app/notes", "app/storage/shop/orders.sqlite3"), SQLITE)
    write_files(tmp_path / "top", ignored | others | databases)
    assert search(tmp_path) == [
        WrittenDatabase(path="/app/notes", directory="/app", new_path="/data"),
        WrittenDatabase(path="/app/storage/shop/orders.sqlite3", directory="/app/storage"),
    ]
    assert (tmp_path / "top/app/notes").read_text() == SQLITE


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

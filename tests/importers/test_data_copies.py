"""The importers' recipe for an embedded database replaces a volume only with a whole copy."""

from __future__ import annotations

import contextlib
import re
import shlex
import shutil
import sqlite3
import subprocess
from pathlib import Path

import pytest

from reconciler.importers.compose.data_copies import advise_on_copying
from tests.cli.conftest import CliRunner, offline
from tests.docs.pages import read_page

__all__ = ["offline"]

COMPOSE = "services:\n  web: {image: notes, %s}\nvolumes: {data: {}}\n"
KAMAL = "service: shop\nimage: me/shop\nservers: [192.0.2.1]\nvolumes: [%s]\n"


def read_files(directory: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in directory.iterdir() if path.is_file()}


@pytest.mark.parametrize(
    ("name", "text", "has_recipe"),
    [
        ("compose.yml", COMPOSE % "volumes: ['./data:/data']", True),
        ("compose.yml", COMPOSE % "volumes: ['data:/data'], environment: {DB: /data/a.db}", True),
        ("compose.yml", COMPOSE % "volumes: ['data:/db:ro'], environment: {DB: /db/a.db}", False),
        ("compose.yml", COMPOSE % "volumes: ['data:/data']", False),
        ("compose.yml", COMPOSE % "volumes: ['./uploads:/app/uploads']", False),
        ("compose.yml", COMPOSE % "volumes: ['./data:/data', 'data:/data/inner']", False),
        ("config/deploy.yml", KAMAL % "'shop_storage:/rails/storage'", True),
        ("config/deploy.yml", KAMAL % "'/var/lib/shop:/data'", True),
    ],
)
def test_volume_that_may_hold_a_database_gets_the_recipe(
    offline: CliRunner, name: str, text: str, has_recipe: bool
) -> None:
    (offline.work_dir / "config").mkdir()
    offline.write("config/database.yml", "production:\n  database: storage/production.sqlite3\n")
    offline.write(name, text)
    result = offline("import", name, "-o", "app.mill")
    assert result.code == 0, result.err
    manifest = (offline.work_dir / "app.mill").read_text()
    assert ("--volumes --entrypoint sh" in manifest) == has_recipe, manifest


def test_guide_has_the_same_commands() -> None:
    advice = advise_on_copying("web-shop", "data", "/data", replicas=1, can_replace=True)
    assert advice.partition("instead:")[2].replace("\n  ", "\n") in read_page(
        "docs/guides/import.md"
    )


@pytest.mark.parametrize("uses_busybox", [False, True])
def test_volume_is_replaced_only_by_a_whole_copy_with_its_wal(
    tmp_path: Path, uses_busybox: bool
) -> None:
    source, volume, programs = (tmp_path / name for name in ("old data", "the volume", "bin"))
    for directory in (source, volume, programs):
        directory.mkdir()
    for name in ("sh", "tar", "gzip", "rm", "mkdir", "cp"):
        (programs / name).symlink_to(shutil.which("busybox" if uses_busybox else name))
    for name in ("app.db", "app.db-wal", "other.db-wal", ".lock"):
        (volume / name).write_text("earlier")
    before = read_files(volume)
    advice = advise_on_copying("web", "~/old data", str(volume), replicas=1, can_replace=True)
    (script,) = shlex.split(re.search(r" -ec (.*) < ", advice)[1])

    def run(command: str, stdin: bytes = b"") -> int:
        env = {"PATH": str(programs), "HOME": str(tmp_path)}
        argv = [programs / "sh", "-ec", command]
        return subprocess.run(argv, input=stdin, cwd=tmp_path, env=env, check=False).returncode

    with contextlib.closing(sqlite3.connect(source / "app.db")) as old:
        old.executescript("pragma journal_mode=wal; create table notes as select randomblob(99999)")
        assert run(re.search(r"  (tar .*) &&", advice)[1]) == 0
        expected = read_files(source)
    archive = (tmp_path / "mill-copy.tgz").read_bytes()
    for size in range(0, len(archive) - 1000, len(archive) // 8):
        assert run(script, archive[:size]) != 0
        assert read_files(volume) == before
    assert run(script, archive) == 0
    assert read_files(volume) == expected
    assert sorted(path.name for path in volume.iterdir()) == ["app.db", "app.db-shm", "app.db-wal"]

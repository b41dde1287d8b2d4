"""Wiping a node's data directory keeps only the users' data."""

import os
import subprocess
from pathlib import Path

import pytest

from reconciler.machine.teardown import wipe_data_dir
from tests.docs.pages import ROOT
from tests.executor.rescues import read_files, write_files


@pytest.mark.parametrize(
    ("volume", "remaining"),
    [
        ("data.3f9a1c02/rows", ["volumes/data.3f9a1c02/rows"]),
        ("data.3f9a1c02.gone/rows", []),
        ("data.3f9a1c02.begun/rows", []),
        (".restoring/rows", []),
    ],
)
def test_wiping_data_directory_keeps_only_volume_data(
    tmp_path: Path, volume: str, remaining: list[str]
) -> None:
    node = tmp_path / "mill"
    for name in ("node.json", "log/journal", f"volumes/{volume}"):
        (node / name).parent.mkdir(parents=True, exist_ok=True)
        (node / name).write_text("")
    volume_dirs = wipe_data_dir(node, "node.json")
    assert [str(path.relative_to(node)) for path in node.rglob("*") if path.is_file()] == remaining
    assert volume_dirs == [node / path.rpartition("/")[0] for path in remaining]
    assert node.exists() is bool(remaining)


NODE_FILES = "node.json log/journal audit/1 logs/keys/1 rescues/.health/web-1"
USER_FILES = [
    "volumes/db.1/rows",
    "rescues/web.1/about.json rescues/web.1/data/a.pdf",
    "left/db.2/about.json left/db.2/data/rows",
    "store/cluster/keys/1 store/cluster/snapshots/1 store/images/data/1",
    "my/store/volumes/db/keys/1 my/store/volumes/db/snapshots/1",
    "",
]


@pytest.mark.parametrize("kept", USER_FILES)
def test_wipe_spares_each_kind_of_user_data_also_if_repeated(tmp_path: Path, kept: str) -> None:
    for _ in range(2):
        write_files(tmp_path, dict.fromkeys(f"{NODE_FILES} {kept}".split(), ""))
        assert len(wipe_data_dir(tmp_path, "node.json")) == bool(kept)
        assert set(read_files(tmp_path)) == set(kept.split())


def test_wipe_keeps_no_record_without_data(tmp_path: Path) -> None:
    write_files(tmp_path, {"rescues/web.1/about.json": "", "left/db.2.gone/data/rows": ""})
    (tmp_path / "rescues/web.1/data").mkdir()
    assert not wipe_data_dir(tmp_path)
    assert not tmp_path.exists()


@pytest.mark.parametrize("kept", USER_FILES)
def test_purge_of_the_package_spares_each_kind_of_user_data(tmp_path: Path, kept: str) -> None:
    script = (ROOT / "debian/postrm").read_text()
    for directory in ("/var/lib/", "/usr/lib/", "/etc/", "/run/"):
        script = script.replace(directory, f"{tmp_path}/")
    write_files(tmp_path / "mill", dict.fromkeys(f"{NODE_FILES} {kept}".split(), ""))
    environment = {**os.environ, "MILL_PURGE": "data"}
    subprocess.run(["sh", "-c", script, "postrm", "purge"], env=environment, check=True)
    assert set(read_files(tmp_path / "mill")) == set(kept.split())
    assert (tmp_path / "mill").exists() == bool(kept)

"""Copying files through a tar stream, both in normal use and with malicious archives."""

from __future__ import annotations

import io
import os
import stat
import tarfile
from pathlib import Path

import pytest

from reconciler.util.tarstream import TarStreamError, extract_tar_stream, pack_to_tar_stream

KINDS = {
    "file": tarfile.REGTYPE,
    "folder": tarfile.DIRTYPE,
    "link": tarfile.SYMTYPE,
    "hard": tarfile.LNKTYPE,
    "device": tarfile.CHRTYPE,
}


def copy_via_tar(source: Path | str, target: Path | str) -> None:
    """Copy `source` to `target` the way `mill cp` does."""
    raw = io.BytesIO()
    pack_to_tar_stream(str(source), raw)
    raw.seek(0)
    extract_tar_stream(raw, str(target))


def make_tar(*entries: tuple[str, str, str]) -> io.BytesIO:
    """Build a tar archive from (kind, name, content or link target) tuples."""
    raw = io.BytesIO()
    with tarfile.open(fileobj=raw, mode="w") as archive:
        for kind, name, text in entries:
            entry = tarfile.TarInfo(name)
            entry.type = KINDS[kind]
            entry.mode = 0o4777
            if kind == "file":
                entry.size = len(text)
            else:
                entry.linkname = text
            archive.addfile(entry, io.BytesIO(text.encode()))
    raw.seek(0)
    return raw


@pytest.fixture
def app(tmp_path: Path) -> Path:
    """Return a directory with various modes, an unusual file name, a hard link and a symlink."""
    app_dir = tmp_path / "app"
    (app_dir / "bin").mkdir(parents=True)
    (app_dir / "bin/run").write_text("#!/bin/sh\n")
    (app_dir / "bin/run").chmod(0o751)
    (app_dir / "closed").mkdir()
    (app_dir / "closed/ü b\n").write_bytes(bytes(range(256)))
    (app_dir / "closed").chmod(0o500)
    os.link(app_dir / "bin/run", app_dir / "bin/same")
    (app_dir / "latest").symlink_to("bin/run")
    return app_dir


def test_directory_copy_preserves_modes_times_and_links(app: Path, tmp_path: Path) -> None:
    os.utime(app / "bin/run", (1_000_000_000, 1_000_000_000))
    copy_via_tar(app, tmp_path / "new")
    new = tmp_path / "new"
    info = (new / "bin/run").stat()
    assert (stat.S_IMODE(info.st_mode), info.st_mtime, info.st_nlink) == (0o751, 1e9, 2)
    assert stat.S_IMODE((new / "closed").stat().st_mode) == 0o500
    assert (new / "closed/ü b\n").read_bytes() == bytes(range(256))
    assert (new / "latest").readlink() == Path("bin/run")


def test_destination_rules_match_cp(app: Path, tmp_path: Path) -> None:
    target_dir = tmp_path / "there"
    target_dir.mkdir()
    copy_via_tar(app, target_dir)
    assert (target_dir / "app/bin/run").exists()
    copy_via_tar(f"{app}/.", target_dir)
    assert (target_dir / "bin/run").exists()
    copy_via_tar(app / "bin/run", target_dir / "other")
    assert (target_dir / "other").read_text() == "#!/bin/sh\n"
    copy_via_tar(app / "latest", f"{target_dir}/")
    assert (target_dir / "latest").read_text() == "#!/bin/sh\n", "a link that is named is followed"
    for target, message in (
        (target_dir / "no/where", "directory .* not found"),
        (f"{target_dir}/none/", "directory .* not found"),
        (target_dir / "other/x", "directory .* not found"),
    ):
        with pytest.raises(TarStreamError, match=message):
            copy_via_tar(app / "bin/run", target)
    with pytest.raises(TarStreamError, match="is not a directory"):
        copy_via_tar(app, target_dir / "other")
    with pytest.raises(TarStreamError, match="no such file or directory"):
        copy_via_tar(app / "none", target_dir)


def test_existing_file_is_replaced_completely(app: Path, tmp_path: Path) -> None:
    (tmp_path / "real").write_text("old and longer than the new one")
    (tmp_path / "conf").symlink_to("real")
    copy_via_tar(app / "bin/run", tmp_path / "conf")
    assert (tmp_path / "conf").is_symlink()
    assert (tmp_path / "real").read_text() == "#!/bin/sh\n"
    assert not list(tmp_path.glob(".mill-*"))


@pytest.mark.parametrize(
    "entries",
    [
        [("file", "../out", "x")],
        [("file", "a/../../out", "x")],
        [("link", "a", ".."), ("file", "a/out", "x"), ("file", "a/../out", "x")],
        [("folder", "a", ""), ("hard", "a/b", "../../secret")],
        [("hard", "b", "link")],
        [("device", "null", "")],
        [],
    ],
)
def test_unsafe_or_empty_archive_is_rejected(
    entries: list[tuple[str, str, str]], tmp_path: Path
) -> None:
    (tmp_path / "secret").write_text("mine")
    inside = tmp_path / "deep/inside"
    inside.mkdir(parents=True)
    (inside / "link").symlink_to("../../secret")
    with pytest.raises(TarStreamError):
        extract_tar_stream(make_tar(*entries), str(inside))
    assert not (tmp_path / "deep/out").exists()
    assert (tmp_path / "secret").read_text() == "mine"


def test_extraction_never_writes_through_symlinks(tmp_path: Path) -> None:
    inside = tmp_path / "inside"
    inside.mkdir()
    (tmp_path / "secret").write_text("mine")
    extract_tar_stream(
        make_tar(("link", "a", "../secret"), ("file", "/a", "theirs"), ("link", "b", "../secret")),
        str(inside),
    )
    assert (inside / "b").is_symlink()
    extract_tar_stream(make_tar(("file", "b", "theirs")), str(inside))
    assert (inside / "b").read_text() == "theirs"
    assert not stat.S_IMODE((inside / "b").stat().st_mode) & stat.S_ISUID
    assert (tmp_path / "secret").read_text() == "mine"
    (inside / "folder").symlink_to(tmp_path)
    with pytest.raises(TarStreamError, match="is not a directory"):
        extract_tar_stream(make_tar(("file", "folder/secret", "theirs")), str(inside))


def test_truncated_archive_is_rejected_and_leaves_no_partial_file(tmp_path: Path) -> None:
    complete = make_tar(("file", "a", "x" * 100_000)).getvalue()
    with pytest.raises(TarStreamError, match="incomplete or invalid"):
        extract_tar_stream(io.BytesIO(complete[:50_000]), str(tmp_path))
    assert not list(tmp_path.iterdir())
    with pytest.raises(TarStreamError, match="incomplete or invalid"):
        extract_tar_stream(io.BytesIO(b"no tar at all" * 100), str(tmp_path))


def test_file_does_not_replace_a_directory(tmp_path: Path) -> None:
    (tmp_path / "data").mkdir()
    with pytest.raises(TarStreamError, match="cannot copy a file over a directory"):
        extract_tar_stream(make_tar(("file", "data", "text")), str(tmp_path))
    assert (tmp_path / "data").is_dir()


def test_second_entry_does_not_overwrite_the_first(tmp_path: Path) -> None:
    with pytest.raises(TarStreamError, match="cannot copy multiple entries"):
        extract_tar_stream(make_tar(("file", "a", "1"), ("file", "b", "2")), str(tmp_path / "copy"))
    assert (tmp_path / "copy").read_text() == "1"

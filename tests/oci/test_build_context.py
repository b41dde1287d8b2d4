"""A build context is unpacked exactly as it was packed, or rejected."""

from __future__ import annotations

import io
import os
import tarfile
import zlib
from pathlib import Path

import pytest

from reconciler.errors import Unprocessable
from reconciler.git import local_build_context
from reconciler.git.local_build_context import LocalBuildContext
from reconciler.oci.build_context import BuildContextChangedError
from tests.git.git_fixtures import git
from tests.oci.unpack_context import unpack_context


def write_files(root: Path, files: dict[str, str]) -> Path:
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    return root


def test_files_ignored_by_git_or_docker_are_not_sent(tmp_path: Path) -> None:
    app = write_files(
        tmp_path / "shop/app",
        {
            "Dockerfile": "",
            ".env": "PASSWORD=x",
            ".dockerignore": "notes\n",
            "notes/a": "",
            "src/a.py": "",
            "src/.gitignore": "*.log\n",
            "src/a.log": "",
            "app.mill": "",
        },
    )
    git(tmp_path / "shop", "init", "-q")
    (tmp_path / "shop/.gitignore").write_text(".env\n")
    assert [entry.path for entry in LocalBuildContext(app, ["Dockerfile"]).entries] == [
        ".dockerignore",
        "Dockerfile",
        "src/.gitignore",
        "src/a.py",
    ]


def test_path_reincluded_by_dockerignore_is_sent_although_git_ignores_it(tmp_path: Path) -> None:
    app = write_files(
        tmp_path,
        {
            "Dockerfile": "",
            ".gitignore": "dist/\n.env\nsecret\n",
            "dist/js/a.js": "",
            ".env": "x",
            ".dockerignore": "*\n!dist\n!src\n",
            "src/a.py": "",
            "src/secret": "x",
        },
    )
    git(app, "init", "-q")
    assert [entry.path for entry in LocalBuildContext(app, ["Dockerfile"]).entries] == [
        "Dockerfile",
        "dist/js/a.js",
        "src/a.py",
    ]


def test_directory_ignored_by_an_enclosing_repository_is_still_sent(tmp_path: Path) -> None:
    git(tmp_path, "init", "-q")
    (tmp_path / ".gitignore").write_text("*\n")
    app = write_files(tmp_path / "app", {"Dockerfile": "", "a.py": ""})
    assert len(LocalBuildContext(app, ["Dockerfile"]).entries) == 2


def test_unusual_names_modes_and_symlinks_survive_packing(tmp_path: Path) -> None:
    app = write_files(tmp_path / "app", {"Dockerfile": "", "ä ö/" + "n" * 150: "x", "run": "#!"})
    (app / "run").chmod(0o755)
    os.symlink("../outside", app / "link")
    (app / os.fsdecode(b"latin-\xe9")).write_text("y")
    context = LocalBuildContext(app, ["Dockerfile"])
    out = tmp_path / "out"
    out.mkdir()
    unpack_context(b"".join(context.stream_chunks()), out, context.content_hash)
    assert LocalBuildContext(out, ["Dockerfile"]).entries == context.entries
    assert (out / "run").stat().st_mtime > 1e9, "web servers tell versions apart by it"


def test_context_that_does_not_match_its_hash_is_rejected(tmp_path: Path) -> None:
    app = write_files(tmp_path / "app", {"Dockerfile": "", "a": "1"})
    archive = b"".join(LocalBuildContext(app, ["Dockerfile"]).stream_chunks())
    tar = io.BytesIO()
    with tarfile.open(fileobj=tar, mode="w") as out:
        out.addfile(tarfile.TarInfo("../outside"))
    for number, data in enumerate((archive, archive[:40], zlib.compress(tar.getvalue(), wbits=31))):
        out_dir = tmp_path / str(number)
        out_dir.mkdir()
        with pytest.raises(BuildContextChangedError):
            unpack_context(data, out_dir, "0" * 64)
    assert not (tmp_path / "outside").exists()


def test_oversized_context_error_lists_its_largest_entries(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(local_build_context, "MAX_CONTEXT_BYTES", 1_000)
    app = write_files(tmp_path / "app", {"Dockerfile": "", "data/rows": "x" * 2_000, "a": "x"})
    with pytest.raises(Unprocessable, match=r"Largest entries: data \(2K\)"):
        LocalBuildContext(app, ["Dockerfile"])

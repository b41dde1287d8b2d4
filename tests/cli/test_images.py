"""Tests of how `mill push` handles image archives, names and container engines."""

from __future__ import annotations

import json
from contextlib import closing
from pathlib import Path

import pytest

from reconciler.cli.commands.images import (
    ImageArchive,
    InvalidImageArchiveError,
    SavedImage,
    is_saved_image_path,
    parse_image_name,
    read_saved_image,
)
from reconciler.cli.main import run_command_line
from reconciler.errors import Malformed
from tests.cli.image_archives import LAYERS, write_docker_archive
from tests.images.build import digest_of


def read_image_at(path: Path, requested_name: str = "") -> SavedImage:
    with closing(ImageArchive(path)) as files:
        return read_saved_image(files, requested_name)


def test_docker_archive_yields_the_image_name_and_layer_digests(tmp_path: Path) -> None:
    saved = read_image_at(write_docker_archive(tmp_path / "one.tar", ["web:v1"]))
    assert saved.name == "web:v1"
    assert [blob.diff_id for blob in saved.blobs] == [digest_of(layer) for layer in LAYERS]
    assert saved.config


def test_archive_with_several_images_requires_a_name(tmp_path: Path) -> None:
    path = write_docker_archive(tmp_path / "two.tar", ["web:v1", "web:v2"])
    assert read_image_at(path, "web:v2").name == "web:v2"
    with pytest.raises(InvalidImageArchiveError, match="several images: web:v1, web:v2"):
        read_image_at(path)


@pytest.mark.parametrize("data", [b"", b"no tar at all", b"PK\x03\x04" + b"x" * 2000])
def test_file_that_is_not_a_tar_is_rejected(tmp_path: Path, data: bytes) -> None:
    path = tmp_path / "odd"
    path.write_bytes(data)
    with pytest.raises(InvalidImageArchiveError):
        read_image_at(path)


def test_truncated_archive_is_rejected(tmp_path: Path) -> None:
    path = write_docker_archive(tmp_path / "cut.tar", ["web:v1"])
    path.write_bytes(path.read_bytes()[:1500])
    with pytest.raises(InvalidImageArchiveError):
        read_image_at(path)


def test_archive_with_a_missing_layer_is_rejected(tmp_path: Path) -> None:
    with pytest.raises(InvalidImageArchiveError, match="1 layers, but its config lists 2"):
        read_image_at(write_docker_archive(tmp_path / "less.tar", ["web:v1"], LAYERS[:1]))


def test_oci_directory_that_refers_to_an_outside_file_is_rejected(tmp_path: Path) -> None:
    (tmp_path / "index.json").write_text(
        json.dumps({"manifests": [{"digest": "../../etc:passwd", "size": 1}]})
    )
    with pytest.raises(InvalidImageArchiveError, match="outside"):
        read_image_at(tmp_path)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("web", ("web", "latest")),
        ("web:v1", ("web", "v1")),
        ("team/web:v1", ("team/web", "v1")),
        ("registry.example.com:5000/team/web:v1", ("team/web", "v1")),
        ("localhost/web:v1", ("web", "v1")),
        ("images.mill/web:v1", ("web", "v1")),
    ],
)
def test_cluster_image_name_drops_the_registry_prefix(text: str, expected: tuple[str, str]) -> None:
    assert parse_image_name(text, "web.tar") == expected


@pytest.mark.parametrize("text", ["", "WEB", "web:", "a b", "../x"])
def test_invalid_image_name_is_rejected(text: str) -> None:
    with pytest.raises(Malformed):
        parse_image_name(text, "web.tar")


def test_project_directory_or_executable_is_not_mistaken_for_a_saved_image(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "web").mkdir()
    (tmp_path / "api").write_bytes(b"\x7fELF" + b"\0" * 2000)
    write_docker_archive(tmp_path / "saved", ["web:v1"])
    assert [
        name for name in ("web", "api", "saved", "./web", "gone.tar") if is_saved_image_path(name)
    ] == ["saved", "./web"]


def test_failed_image_export_reports_the_engines_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    docker = tmp_path / "docker"
    docker.write_text("#!/bin/sh\necho 'No such image: web:v9' >&2\nexit 1\n")
    docker.chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:/bin")
    assert run_command_line(["push", "web:v9"]) == 2
    assert "cannot export image web:v9: docker: No such image: web:v9" in capsys.readouterr().err


def test_push_without_a_container_engine_suggests_docker_save(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    assert run_command_line(["push", "web:v9"]) == 5
    assert "docker save web:v9 -o image.tar" in capsys.readouterr().err

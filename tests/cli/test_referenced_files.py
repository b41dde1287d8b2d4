"""Commands read the files that manifests refer to, and no others."""

from __future__ import annotations

import json
import os

import pytest

from reconciler.cli.commands import manifests
from reconciler.cli.output import ManifestRejectedError
from tests.cli.conftest import CliRunner

WEB_MANIFEST = """service "web" {
  image    = "a"
  env_file = "app.env"
  file "/etc/app.conf" { from = "conf/app.conf" }
}
"""


def test_referenced_files_resolve_relative_to_the_manifest(offline: CliRunner) -> None:
    for directory in ("", "deploy/"):
        for name, text in (
            ("web.mill", WEB_MANIFEST),
            ("app.env", "A=1\r\n"),
            ("conf/app.conf", "listen"),
        ):
            (offline.work_dir / directory / name).parent.mkdir(parents=True, exist_ok=True)
            offline.write(directory + name, text)
    assert offline("validate").out == "  valid: 2 services in 2 files\n"
    assert offline("validate", "deploy").out == "  valid: 1 service in 1 file\n"
    hashes = [
        json.loads(offline("validate", path, "--json").out)["services"]
        for path in ("web.mill", "deploy/web.mill")
    ]
    assert hashes[0] == hashes[1] != []
    offline.write("deploy/conf/app.conf", "other")
    assert json.loads(offline("validate", "deploy", "--json").out)["services"] != hashes[0]


def test_missing_or_invalid_referenced_file_is_reported_with_its_line(offline: CliRunner) -> None:
    (offline.work_dir / "conf").mkdir()
    offline.write("web.mill", WEB_MANIFEST)
    offline.write("conf/ap.conf", "")
    offline.write("app.env", "A=1\nHOME\n")
    result = offline("validate")
    assert result.code == 2
    assert result.err.splitlines() == [
        "error: file `conf/app.conf` not found",
        "  at web.mill:4:33",
        '  4 |   file "/etc/app.conf" { from = "conf/app.conf" }',
        "    |                                 ^",
        "hint: did you mean `conf/ap.conf`?",
        "",
        "error: `HOME` has no value",
        "  at app.env:2:1",
        "  2 | HOME",
        "    | ^",
        "hint: write NAME=VALUE; values are not inherited from the host environment",
    ]


def test_symlink_to_outside_the_manifest_directory_is_rejected(
    offline: CliRunner, monkeypatch: pytest.MonkeyPatch
) -> None:
    (offline.work_dir / "deploy/conf").mkdir(parents=True)
    offline.write("secret", "x")
    os.symlink("../../secret", offline.work_dir / "deploy/conf/app.conf")
    offline.write("deploy/app.env", "")
    offline.write("deploy/web.mill", WEB_MANIFEST)
    assert "is a symlink to a path outside" in offline("validate", "deploy").err
    monkeypatch.chdir(offline.work_dir)
    with pytest.raises(ManifestRejectedError):
        manifests.load_files_for_deploy_request(["deploy"], {})


def test_binary_referenced_file_is_sent_as_bytes(
    offline: CliRunner, monkeypatch: pytest.MonkeyPatch
) -> None:
    (offline.work_dir / "conf").mkdir()
    offline.write("web.mill", WEB_MANIFEST)
    offline.write("app.env", "A=1")
    (offline.work_dir / "conf/app.conf").write_bytes(b"\xff\x00")
    monkeypatch.chdir(offline.work_dir)
    assert manifests.load_files_for_deploy_request([], {}) == {
        "web.mill": WEB_MANIFEST,
        "app.env": "A=1",
        "conf/app.conf": b"\xff\x00",
    }

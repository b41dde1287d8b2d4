"""All that `mill new` prints and writes is stored, so that a changed default shows in a diff."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from reconciler.language.read import read_manifest
from tests.importers.helpers import generate, read_generated_manifest
from tests.importers.update_snapshots import PROJECT_NAMES, SNAPSHOT_DIR, render_snapshot


@pytest.mark.parametrize("name", PROJECT_NAMES)
def test_project_gets_its_snapshot_and_a_valid_manifest(name: str, tmp_path: Path) -> None:
    directory = tmp_path / "shop"
    expected = (SNAPSHOT_DIR / f"{name}.snapshot").read_text()
    hint = "if this change is intended, run: .venv/bin/python -m tests.importers.update_snapshots"
    assert render_snapshot(name, directory) == expected, hint
    read_manifest({"app.mill": (directory / "app.mill").read_bytes()}).require_valid()


@pytest.mark.parametrize("name", PROJECT_NAMES)
def test_second_run_with_force_gives_the_same_result(name: str, tmp_path: Path) -> None:
    results = [render_snapshot(name, tmp_path / "shop", "--force") for _ in range(2)]
    assert len({re.sub(r"  wrote .*", "", result) for result in results}) == 1


def test_second_run_with_more_options_gives_the_result_of_a_first_run(tmp_path: Path) -> None:
    files = {
        "requirements.txt": "flask\npsycopg",
        "app.py": "app = Flask(__name__)\nsqlite3.connect('a.db')\nimport sqlite3",
        ".dockerignore": "venv",
        ".env": "A=b",
    }
    generate(tmp_path / "second/shop", files)
    results = []
    for directory in (tmp_path / "first/shop", tmp_path / "second/shop"):
        generate(directory, files, "--force", "--databases", "--tls")
        results.append({path.name: path.read_text() for path in directory.iterdir()})
    assert results[0] == results[1]


def test_edited_dockerfile_is_kept_and_its_port_stays_a_default(tmp_path: Path) -> None:
    render_snapshot("express-fixed-port", tmp_path)
    edited = (tmp_path / "Dockerfile").read_text() + "USER node\n"
    generate(tmp_path, {"Dockerfile": edited}, "--force")
    assert (tmp_path / "Dockerfile").read_text() == edited
    assert read_generated_manifest(tmp_path).services[0].port == 5000

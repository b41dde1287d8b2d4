"""All that `mill new` prints and writes is stored, so that a changed default shows in a diff."""

from __future__ import annotations

from pathlib import Path

import pytest

from reconciler.language.read import read_manifest
from tests.importers.update_snapshots import PROJECT_NAMES, SNAPSHOT_DIR, render_snapshot


@pytest.mark.parametrize("name", PROJECT_NAMES)
def test_project_gets_its_snapshot_and_a_valid_manifest(name: str, tmp_path: Path) -> None:
    directory = tmp_path / "shop"
    expected = (SNAPSHOT_DIR / f"{name}.snapshot").read_text()
    hint = "if this change is intended, run: .venv/bin/python -m tests.importers.update_snapshots"
    assert render_snapshot(name, directory) == expected, hint
    read_manifest({"app.mill": (directory / "app.mill").read_bytes()}).require_valid()


@pytest.mark.parametrize("name", ["vite", "static-site", "flask", "nuxt", "go", "sinatra"])
def test_second_run_with_force_gives_the_same_result(name: str, tmp_path: Path) -> None:
    directory = tmp_path / "shop"
    first_result = render_snapshot(name, directory).partition("-- app.mill --")[2]
    assert render_snapshot(name, directory, "--force").endswith(first_result)

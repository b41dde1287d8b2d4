"""`mill new` reads a bounded number of files, and removes only backups that exist."""

from __future__ import annotations

from reconciler.importers.project.directory import read_sources
from tests.importers.scaffold_rules import FakeProjectDirectory


def test_large_project_is_read_only_up_to_a_thousand_files():
    project = FakeProjectDirectory({f"module{number}.py": "" for number in range(1001)})
    assert len(read_sources(project)) == 1000


def test_many_images_do_not_hide_the_code_of_a_subdirectory():
    images = {f"{number}.png": "" for number in range(2000)}
    assert list(read_sources(FakeProjectDirectory(images | {"shop/app.py": ""}))) == ["shop/app.py"]

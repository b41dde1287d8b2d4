"""`mill new` reads a bounded number of files, and removes only backups that exist."""

from __future__ import annotations

import pytest

from reconciler.importers.manifest_writer import ManifestOutputBlock
from reconciler.importers.project.databases import create_backup_block, omit_queue_backup
from reconciler.importers.project.directory import read_sources
from tests.importers.scaffold_rules import FakeProjectDirectory, pip


def test_large_project_is_read_only_up_to_a_thousand_files():
    project = FakeProjectDirectory({f"module{number}.py": "" for number in range(1001)})
    assert len(read_sources(project)) == 1000


def test_many_images_do_not_hide_the_code_of_a_subdirectory():
    images = {f"{number}.png": "" for number in range(2000)}
    assert list(read_sources(FakeProjectDirectory(images | {"shop/app.py": ""}))) == ["shop/app.py"]


@pytest.mark.parametrize(("has_backup", "attributes"), [(True, {"backup": False}), (False, {})])
def test_volume_of_a_queue_is_changed_only_if_it_has_a_backup(has_backup, attributes):
    volume = ManifestOutputBlock("volume", blocks=[create_backup_block()] if has_backup else [])
    redis = ManifestOutputBlock("service", attributes={"port": 6379}, blocks=[volume])
    omit_queue_backup(redis, FakeProjectDirectory(pip("rq")))
    assert (volume.attributes, volume.blocks) == (attributes, [])


def test_queue_keeps_its_build_arguments():
    arguments = ManifestOutputBlock("args", attributes={"VERSION": "8"})
    build = ManifestOutputBlock("build", blocks=[arguments])
    redis = ManifestOutputBlock("service", attributes={"port": 6379}, blocks=[build])
    omit_queue_backup(redis, FakeProjectDirectory(pip("rq")))
    assert (build.attributes, build.blocks) == ({}, [arguments])

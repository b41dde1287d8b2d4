"""Tests of reading and rewriting a service's `upgrade` block."""

from __future__ import annotations

import pytest

from reconciler.language.preview_rewriting import PreviewNamespace, rewrite_for_preview
from reconciler.language.project_rewriting import rewrite_for_project
from reconciler.language.read import ManifestReadResult, required_data_format
from reconciler.language.spec import can_update_without_replacing_containers
from tests.language.manifests import read_texts


def read_app(block: str, top: str = "") -> ManifestReadResult:
    return read_texts(
        f"""{top}
service "app" {{
  image = "app:1"
  volume "files" {{ path = "/a"; size = "1G"; backup {{ keep = 7 }} }}
  volume "cache" {{ path = "/b"; size = "1G" }}
  volume "scratch" {{ path = "/c"; ephemeral = true }}
  {block}
}}
service "db" {{ image = "db:1"; volume "rows" {{ path = "/a"; size = "1G" }} }}
"""
    )


@pytest.mark.parametrize(
    ("block", "volumes"),
    [
        ("", ()),
        ("upgrade { }", ("files",)),
        ("upgrade { backup = [] }", ()),
        ('upgrade { backup = ["rows", "cache"] }', ("cache", "rows")),
    ],
)
def test_block_selects_the_volumes_to_back_up(block: str, volumes: tuple[str, ...]) -> None:
    assert read_app(block).require_valid().services[0].upgrade_volume_names == volumes


@pytest.mark.parametrize("name", ["db", "scratch", "row"])
def test_name_that_is_no_persistent_volume_is_rejected(name: str) -> None:
    (problem,) = read_app(f'upgrade {{ backup = ["{name}"] }}').problems
    assert f"`{name}`, which is not a persistent volume" in problem.message


def test_added_block_keeps_the_containers_and_needs_format_17() -> None:
    old, new = (read_app(block).require_valid().services[0] for block in ("", "upgrade { }"))
    assert can_update_without_replacing_containers(old, new)
    assert required_data_format(new) == (17, "upgrade")
    assert required_data_format(old).format < 17


def test_project_renames_the_listed_volumes() -> None:
    top = 'project = "p"\nglobal_volumes = ["rows"]'
    reading = rewrite_for_project(read_app('upgrade { backup = ["files", "rows"] }', top))
    assert reading.manifest.services[0].upgrade_volume_names == ("files-p", "rows")


def test_preview_keeps_the_block_but_backs_up_nothing() -> None:
    namespace = PreviewNamespace(
        name="shop-x", parent_source="shop", slug="x", ref="x", domain="example.com"
    )
    preview = rewrite_for_preview(read_app('upgrade { backup = ["rows"] }'), namespace)
    app = preview.reading.manifest.services[0]
    assert app.upgrade is not None
    assert app.upgrade_volume_names == ()

"""Reading the `folder` block."""

from __future__ import annotations

import pytest

from reconciler.versioned_structs import min_data_format_version_for
from tests.language.helpers import read_as_preview, services_by_name
from tests.language.manifests import read_texts


@pytest.mark.parametrize(
    ("other", "message"),
    [
        ('folder "a" { path = "/b" }', "duplicate folder `a`"),
        ('folder "b" { path = "/a" }', "is mounted twice"),
        ('tmpfs = ["/a/tmp"]', "inside folder `a`"),
        ('folder "b" { }', "path"),
    ],
)
def test_conflicting_folder_is_rejected(other: str, message: str) -> None:
    reading = read_texts(f'service "s" {{ image = "a"; folder "a" {{ path = "/a" }}; {other} }}')
    assert [message in problem.message for problem in reading.problems] == [True]


def test_preview_keeps_its_nodes_and_gets_no_folder() -> None:
    text = 'service "s" { image = "a"; nodes = ["gpu"]; folder "a" { path = "/a" } }'
    (spec,) = services_by_name(read_as_preview(text)).values()
    assert (spec.nodes, spec.folders) == (("gpu",), ())


@pytest.mark.parametrize("setting", ['nodes = ["gpu"]', 'folder "a" { path = "/a" }'])
def test_placement_setting_requires_format_6(setting: str) -> None:
    (spec,) = read_texts(f'service "s" {{ image = "a"; {setting} }}').manifest.services
    assert min_data_format_version_for(spec).format == 6

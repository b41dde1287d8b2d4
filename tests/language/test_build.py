"""Tests for the `build` block, whose image name depends only on the build inputs."""

from __future__ import annotations

import pytest

from reconciler.language.read import ManifestReadResult, read_manifest
from reconciler.language.spec import can_update_without_replacing_containers


def read_two_services(
    body: str, file: str = "a.mill", content: str = "c1", context_dir: str = "./"
) -> ManifestReadResult:
    text = f'service "web" {{\n{body}\n}}\nservice "api" {{\n{body}\ncpu = 1\n}}'
    return read_manifest({file: text.encode(), context_dir: content.encode()})


def shared_image_name(body: str, **kwargs: str) -> str:
    result = read_two_services(body, **kwargs)
    assert result.problems == ()
    first, second = result.manifest.services
    assert first.image == second.image
    return first.image


def test_built_image_name_depends_only_on_build_inputs() -> None:
    baseline = shared_image_name("build { }")
    assert baseline.startswith("images.mill/mill.built:")
    assert shared_image_name('build { context = "./" }') == baseline
    assert shared_image_name('build { context = "app" }', context_dir="app/") == baseline, (
        "the place says nothing"
    )
    assert shared_image_name("build { }", file="deploy/a.mill", context_dir="deploy/") == baseline
    others = [
        shared_image_name("build { }", content="c2"),
        shared_image_name('build { target = "web" }'),
        shared_image_name("build { args { A = 1 } }"),
        shared_image_name('build { dockerfile = "b" }'),
    ]
    assert len({baseline, *others}) == 5


def test_specs_differing_only_in_build_content_can_share_containers() -> None:
    """Image digests, which are compared separately, decide whether the images are really
    the same.
    """
    first, second = (
        read_two_services("build { }", content=content).manifest.services[0]
        for content in ("c1", "c2")
    )
    assert first != second
    assert can_update_without_replacing_containers(first, second)


@pytest.mark.parametrize(
    ("body", "message"),
    [
        ('image = "a"\nbuild { }', "`image` and `build` are mutually exclusive"),
        ('build { }\nfollow = "*"', "`follow` cannot be used with `build`"),
        ('build { dockerfile = "../.." }', "`dockerfile` must be a file, not a directory"),
        ('build { context = "/srv" }', "`context` must be a path relative to this file"),
        ('build { context = "a\\\\b" }', "`context` must use `/` as the path separator"),
        ('build { dockerfile = "docker/" }', "`dockerfile` must be a file, not a directory"),
        ("build { args { A-B = 1 } }", "invalid build argument name `A-B`"),
        ("build { args { A = 1; A = 2 } }", "duplicate build argument `A`"),
        ('build { secrets = ["a b"] }', "`secrets` must be the name of a secret"),
        ("cpu = 1", "a service requires `image`"),
    ],
)
def test_invalid_build_block_is_rejected(body: str, message: str) -> None:
    assert read_two_services(body).problems[0].message.startswith(message)

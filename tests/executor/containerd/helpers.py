"""Helpers that several test modules share."""

from __future__ import annotations

import pytest

from reconciler.executor.containerd import pull
from reconciler.executor.containerd.client import ContainerdClient
from reconciler.executor.containerd.oci_runtime_spec import ContainerSpec
from reconciler.executor.containerd.pull import PulledImage
from reconciler.oci.image import ImageConfig
from tests.executor.containerd.conftest import ignore_progress
from tests.images.build import BuiltTestImage
from tests.images.fake_registry import serve_fake_registry


@pytest.fixture
async def pulled_shell_image(client: ContainerdClient, busybox: BuiltTestImage) -> PulledImage:
    with serve_fake_registry() as registry:
        registry.add_image("v1", busybox)
        return await pull.pull_image(client, f"{registry.host}/web:v1", None, None, ignore_progress)


IMAGE_CONFIG = ImageConfig(entrypoint=("/entry",), cmd=("a", "b"), env=("A=image", "PATH=/own"))


def make_spec(**changes: object) -> ContainerSpec:
    image = PulledImage(
        name="r/web", digest="sha256:0", config=IMAGE_CONFIG, chain_id="", size_bytes=0, cached=True
    )
    settings: dict[str, object] = {
        "id": "web-1",
        "image": image,
        "cgroup": "/mill/web-1",
        "stdout": "",
        "stderr": "",
    }
    return ContainerSpec(**(settings | changes))

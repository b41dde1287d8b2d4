"""The image of `mill dev --example` is self-contained. `test_dev.py` deploys it."""

from __future__ import annotations

import json
import subprocess
from pathlib import Path

import httpx
import pytest

from reconciler.cli.commands.dev import (
    EXAMPLE_FILE,
    EXAMPLE_IMAGE,
    EXAMPLE_MANIFEST,
    ensure_example_manifest,
)
from reconciler.dev.example_image import build_example_images
from reconciler.language.read import read_manifest
from tests.support.ports import free_base_port


def test_example_manifest_is_valid_and_keeps_edits(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    messages: list[str] = []
    text = ensure_example_manifest(messages.append)
    assert (
        EXAMPLE_FILE.read_text()
        == text
        == EXAMPLE_MANIFEST.format(file=EXAMPLE_FILE, image=EXAMPLE_IMAGE)
    )
    assert read_manifest({str(EXAMPLE_FILE): text.encode()}).problems == ()
    changed = text.replace("replicas = 2", "replicas = 3")
    EXAMPLE_FILE.write_text(changed)
    assert ensure_example_manifest(messages.append) == EXAMPLE_FILE.read_text() == changed
    assert "already exists" in messages[-1]


@pytest.mark.slow
@pytest.mark.containers
def test_example_image_serves_its_page_using_only_its_own_files(tmp_path: Path) -> None:
    images = build_example_images()
    manifest = json.loads(images.tags["v2"])
    for layer in manifest["layers"]:
        subprocess.run(
            ["tar", "-x", "-C", str(tmp_path)], input=images.blobs[layer["digest"]], check=True
        )
    run = json.loads(images.blobs[manifest["config"]["digest"]])["config"]
    port = free_base_port(1)
    env = dict(pair.split("=", 1) for pair in run["Env"]) | {"PORT": str(port)}
    with subprocess.Popen(
        ["/usr/sbin/chroot", str(tmp_path), *run["Entrypoint"]],
        env=env,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
    ) as server:
        try:
            assert server.stdout is not None
            assert server.stdout.readline() == f"v2 serves on port {port}\n".encode()
            page = httpx.get(f"http://127.0.0.1:{port}/", trust_env=False, verify=False).text
            assert page.startswith("hello from v2")
        finally:
            server.terminate()
    assert server.returncode == 0, "it ends when it is told to"

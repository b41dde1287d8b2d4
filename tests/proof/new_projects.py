"""Build and run what `mill new` writes: `python -m tests.proof.new_projects [APP...]`.

Each application counts visits in SQLite. It is deployed as generated, visited, changed and deployed
again, and must continue its count. Only the Dockerfile's base images are replaced, by images of the
same name that are made from Debian packages. The builds install from PyPI, npm and the Go proxy.
"""

from __future__ import annotations

import asyncio
import os
import re
import sys
import tempfile
import time
from pathlib import Path

import httpx

from tests.end_to_end.conftest import EndToEndCluster, run_cluster
from tests.images.build import push_image
from tests.images.debian import build_debian_image
from tests.images.languages import (
    PYTHON_ENV,
    PYTHON_PACKAGES,
    build_language_layer,
    copy_nodejs,
    copy_python_with_pip,
)
from tests.images.registry import local_registry
from tests.proof.rescue_warnings import stop_services_and_check_warnings
from tests.proof.sample_apps import SAMPLE_APPS

BASE_IMAGES: dict[str, tuple[list[str], dict[str, str], dict[str, str]]] = {
    "python:3.15-slim": ([*PYTHON_PACKAGES], {}, PYTHON_ENV),
    "node:26-slim": ([], {}, {}),
    "golang:1.19": (
        ["golang-1.19-go", "gcc", "libc6-dev"],
        {"/usr/bin/go": "../lib/go-1.19/bin/go"},
        {"CGO_CFLAGS": "-O0"},  # optimizing SQLite takes minutes
    ),
    "debian:stable-slim": ([], {}, {}),
    "ruby:3.1": (["ruby-rails", "ruby-sqlite3", "puma", "bundler", "tzdata"], {}, {}),
}
"""The packages, links and environment of each image. A missing tag means that a pin was ignored."""
LANGUAGES = {"python": copy_python_with_pip, "node": copy_nodejs}
DEFAULT_APPS = [name for name in SAMPLE_APPS if name != "go"]
"""Go runs only by name: the copies of its two compilers may exceed a test's limit of 1 GB."""
_FROM_RE = re.compile(r"(?m)^FROM (\S+)")


async def run_mill(cluster: EndToEndCluster, directory: Path, *arguments: str) -> str:
    """Run a `mill` command in a directory, print its output and return it."""
    process = await asyncio.create_subprocess_exec(
        str(Path(sys.executable).with_name("mill")),
        *arguments,
        cwd=directory,
        env=os.environ
        | {"MILL_ADDRESS": cluster.dev.api_url("node-1"), "MILL_TOKEN": cluster.bootstrap.token},
        stdout=asyncio.subprocess.PIPE,
        stderr=asyncio.subprocess.STDOUT,
    )
    assert process.stdout is not None
    output = ""
    async for line in process.stdout:
        output += line.decode()
        print(line.decode(), end="", flush=True)
    assert await process.wait() == 0, f"mill {' '.join(arguments)} failed"
    return output


def publish_base_images(dockerfile: Path, registry: str, cache: Path) -> None:
    """Push the base images of a Dockerfile, and make the Dockerfile use them."""
    text = dockerfile.read_text()
    for image in _FROM_RE.findall(text):
        print(f"  making {image} from packages", flush=True)
        packages, links, env = BASE_IMAGES[image]
        repository, tag = image.split(":")
        layers = [build_language_layer(LANGUAGES[repository])] if repository in LANGUAGES else []
        built = build_debian_image(packages, cache, links, env, layers)
        push_image(f"http://{registry}", repository, tag, built)
    dockerfile.write_text(_FROM_RE.sub(rf"FROM {registry}/\1", text))


async def visit(cluster: EndToEndCluster, name: str) -> str:
    async with httpx.AsyncClient(timeout=60, trust_env=False) as client:
        response = await client.get(
            f"http://127.0.0.1:{cluster.http_port()}/visit", headers={"Host": f"{name}.localhost"}
        )
    return response.text


async def prove_app(cluster: EndToEndCluster, name: str, directory: Path, cache: Path) -> None:
    """Generate and deploy an application twice. Raises AssertionError if it loses its count."""
    for path, text in {**SAMPLE_APPS[name], "version.txt": "v1"}.items():
        (directory / path).parent.mkdir(parents=True, exist_ok=True)
        (directory / path).write_text(text)
        (directory / path).chmod(0o755 if text.startswith("#!") else 0o644)
    summary = await run_mill(cluster, directory, "new", "--domain", "localhost")
    assert not re.search("TODO: (?!without DEBUG|.*client)", summary)
    await asyncio.to_thread(publish_base_images, directory / "Dockerfile", cluster.registry, cache)
    await run_mill(cluster, directory, "deploy")
    responses = [await visit(cluster, name), await visit(cluster, name)]
    assert responses == ["v1 1", "v1 2"], responses
    (directory / "version.txt").write_text("v2")
    await run_mill(cluster, directory, "deploy")
    response = await visit(cluster, name)
    assert response == "v2 3", response
    await stop_services_and_check_warnings(cluster)


async def main(names: list[str]) -> int:
    """Prove each application on a cluster of its own, and return 1 if any fails."""
    failed = []
    for name in names:
        started_at, result = time.monotonic(), "kept its data over a second deploy"
        with (
            tempfile.TemporaryDirectory() as temp_dir,
            local_registry(Path(temp_dir) / "images") as url,
        ):
            root = Path(temp_dir)
            async with run_cluster(root / "dev", url.removeprefix("http://"), 1) as cluster:
                try:
                    await prove_app(cluster, name, root / name, root / "debs")
                except AssertionError as error:
                    failed.append(name)
                    result = f"FAILED: {error}"
        print(f"{name}: {result} ({time.monotonic() - started_at:.0f} s)", flush=True)
    return int(bool(failed))


if __name__ == "__main__":
    sys.exit(asyncio.run(main(sys.argv[1:] or DEFAULT_APPS)))

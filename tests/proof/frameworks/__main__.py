"""Take starters to HTTPS with a database: `python -m tests.proof.frameworks [STARTER...]`.

Each runs `mill new --databases --tls` on a node of its own. The lines of its TODOs are added to the
app as they are printed. In mill's files, only the registry of the base images changes. A starter
may write 3 GB and 100,000 files.
"""

from __future__ import annotations

import asyncio
import base64
import hashlib
import re
import socket
import ssl
import sys
import tempfile
import traceback
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from tests.end_to_end.conftest import EndToEndCluster, run_cluster
from tests.images.build import BuiltTestImage, push_image
from tests.images.registry import local_registry
from tests.proof.frameworks.base_images import build_base_image
from tests.proof.frameworks.checks import COMMON_CHECKS, HOST, SERVER_CHECKS, Project, Site
from tests.proof.frameworks.starters import LOCAL_SECRET, STARTERS, Starter, run_shell
from tests.proof.rescue_warnings import stop_services_and_check_warnings
from tests.ui.browser import launch_browser

_IMAGE_RE = re.compile(r'(?m)^(FROM | *image *= ")(\w+):([\w.-]+)')
_STEP_RE = re.compile(
    r"(?m)^# Add to (?:the end of )?(\S+?|the dependencies)(?:, after line (\d+))?:\n"
    r"((?:#   .*\n)+)"
)
_base_images: dict[str, BuiltTestImage] = {}


def follow_todos(directory: Path) -> None:
    """Add the lines of each TODO. Later lines go first, so that the numbers stay right."""
    steps = _STEP_RE.findall((directory / "app.mill").read_text())
    for name, number, code in sorted(steps, key=lambda step: -int(step[1] or 0)):
        assert name not in ("app.mill", "Dockerfile")
        path = directory / ("requirements.txt" if name == "the dependencies" else name)
        lines = path.read_text().splitlines(keepends=True)
        lines.insert(int(number or len(lines)), re.sub(r"(?m)^#   ", "", code))
        path.write_text("".join(lines))


def use_stand_ins(path: Path, registry: str, cache: Path) -> None:
    for _, repository, tag in _IMAGE_RE.findall(path.read_text()):
        if repository not in _base_images:
            _base_images[repository] = build_base_image(repository, cache)
        push_image(f"http://{registry}", repository, tag, _base_images[repository])
    path.write_text(_IMAGE_RE.sub(rf"\g<1>{registry}/\2:\3", path.read_text()))


def read_key_hash(port: int) -> str:
    """Return the hash by which Chromium trusts the ingress. It caches nothing without trust."""
    with (
        socket.create_connection(("127.0.0.1", port)) as connection,
        ssl._create_unverified_context().wrap_socket(connection, server_hostname=HOST) as tls,
    ):
        key = x509.load_der_x509_certificate(tls.getpeercert(binary_form=True)).public_key()
    encoded = key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    return base64.b64encode(hashlib.sha256(encoded).digest()).decode()


def deploy_starter(starter: Starter, project: Project, registry: str) -> None:
    directory = project.directory
    starter.create(directory)
    for name in (".env", ".env.production"):
        with (directory / name).open("a") as file:
            file.write(f"VITE_NOTE={LOCAL_SECRET}\n")
    run_shell(
        "git init -q; echo .env >>.gitignore; git add .; git add -f .env.production", directory
    )
    output = project.run_mill("new", "--domain", HOST.partition(".")[2], "--databases", "--tls")
    print(output, flush=True)
    follow_todos(directory)
    if (master_key := directory / "config/master.key").exists():
        name = re.findall(r"mill secret set (\S+)", output)[0]
        project.run_mill("secret", "set", name, master_key.read_text())
    for name in ("Dockerfile", "app.mill"):
        use_stand_ins(directory / name, registry, directory.with_name("debs"))
    project.run_mill("deploy")


def list_failures(starter: Starter, cluster: EndToEndCluster, directory: Path) -> list[str]:
    """Deploy a starter, and return the names of the checks that it fails."""
    env = {"MILL_ADDRESS": cluster.dev.api_url("node-1"), "MILL_TOKEN": cluster.bootstrap.token}
    project = Project(directory, env)
    try:
        deploy_starter(starter, project, cluster.registry)
    except Exception:  # noqa: BLE001 - the others still run
        traceback.print_exc()
        return ["deploy"]
    port = cluster.http_port() + 1
    failures = []
    with launch_browser(
        f"--host-resolver-rules=MAP {HOST} 127.0.0.1, MAP * ~NOTFOUND",
        f"--ignore-certificate-errors-spki-list={read_key_hash(port)}",
    ) as tab:
        for check in COMMON_CHECKS if starter.is_site else SERVER_CHECKS + COMMON_CHECKS:
            print(f"  {check.__name__}", flush=True)
            try:
                check(Site(starter, project, port, tab))
            except Exception:  # noqa: BLE001 - the others still run
                traceback.print_exc()
                failures.append(check.__name__)
    if failures:
        print(project.run_mill("logs", "shop", "--tail", "30"))
    return failures


async def main(names: list[str]) -> int:
    status = 0
    for name in names:
        with tempfile.TemporaryDirectory() as root, local_registry(Path(root, "images")) as url:
            registry = url.removeprefix("http://")
            # By default, `mill dev` takes every local client for a trusted proxy.
            async with run_cluster(Path(root, "dev"), registry, 1, trusted_proxies=()) as cluster:
                failures = await asyncio.to_thread(
                    list_failures, STARTERS[name], cluster, Path(root, "shop")
                )
                try:
                    await stop_services_and_check_warnings(cluster)
                except AssertionError, TimeoutError:
                    traceback.print_exc()
                    failures.append("rescue warnings")
        print(f"{name}: FAILED {failures}" if failures else f"{name}: passed", flush=True)
        status |= bool(failures)
    return status


if __name__ == "__main__":
    sys.exit(asyncio.run(main(sys.argv[1:] or list(STARTERS))))

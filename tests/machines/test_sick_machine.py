"""Everyday operations succeed while one of three machines has a full disk or a damaged runtime."""

from __future__ import annotations

import contextlib
import os
import shutil
import signal
import subprocess
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.end_to_end.conftest import container_skip_reason
from tests.git.git_fixtures import GIT_ENV
from tests.images.build import LayerFile, build_image, build_layer, push_image
from tests.images.busybox import find_busybox
from tests.machines.cluster import LabCluster, read_command_line
from tests.machines.lab import Lab
from tests.witness.outside import FORGE, REGISTRY, Outside, run_outside
from tests.witness.site import NODES, run

pytestmark = [pytest.mark.containers, pytest.mark.soak, pytest.mark.timeout(900)]
FREE_BYTES = 20 << 20
"""Enough for the Raft log, but not for an image."""
MANIFEST = f"""
service "web" {{
  %s
  port = 8080; replicas = 3; memory = "32M"; cpu = 0.1
  route "app.example.com" {{ }}
}}
service "blog" {{
  image = "{REGISTRY}/box:base"; port = 8080; replicas = 3; memory = "32M"; cpu = 0.1
}}
task "report" {{
  image = "{REGISTRY}/box:base"; command = ["/busybox", "true"]; schedule = "* * * * *"
  memory = "32M"; cpu = 0.1
}}
"""


class Shop:
    """A source with a built service that responds with its version."""

    def __init__(self, cluster: LabCluster, outside: Outside) -> None:
        self.cluster = cluster
        self._outside = outside
        self._repository = outside.repositories / "app"
        self._repository.mkdir()
        self._git("init", "-qb", "main")

    def publish(self, tag: str, padding_bytes: int = 0) -> None:
        files = [
            LayerFile("busybox", find_busybox().read_bytes(), mode=0o755),
            LayerFile("index.html", tag.encode()),
            LayerFile("padding", bytes(padding_bytes)),
        ]
        config = {"Cmd": ["/busybox", "httpd", "-f", "-p", "8080"], "StopSignal": "SIGKILL"}
        push_image(
            self._outside.registry_url, "box", tag, build_image([build_layer(files)], config)
        )

    def commit(self, version: str, base: str) -> str:
        (self._repository / "app.mill").write_text(MANIFEST % "build { }")
        (self._repository / "Dockerfile").write_text(f"FROM {REGISTRY}/box:{base}\nCOPY . /\n")
        (self._repository / "index.html").write_text(version)
        self._git("add", ".")
        self._git("commit", "-qm", version)
        return self._git("rev-parse", "HEAD")

    def fetch_version(self, via: int) -> str:
        url = f"http://{self.cluster.lab.machine(via).address}/"
        return self.cluster.curl(via, url, "-H", "Host: app.example.com").removesuffix(" 200")

    def _git(self, *arguments: str) -> str:
        identity = ("-c", "user.name=test", "-c", "user.email=test@example.com")
        command = ["git", "-C", self._repository, *identity, *arguments]
        return subprocess.check_output(command, env=GIT_ENV, text=True).strip()


@pytest.fixture
def shop(tmp_path: Path) -> Iterator[Shop]:
    """Provide three nodes, of which node-3 builds and has a disk of its own."""
    if container_skip_reason():
        pytest.skip(container_skip_reason())
    with contextlib.ExitStack() as stack:
        lab = stack.enter_context(Lab(len(NODES)))
        cluster = LabCluster(lab, tmp_path, REGISTRY, agent_nice=0)
        shop = Shop(cluster, stack.enter_context(run_outside(lab, tmp_path)))
        disk = tmp_path / "disk.img"
        run("mkfs.ext4", "-q", "-m0", "-E", "lazy_journal_init=1", disk, "2G")
        stack.callback(disk.unlink)
        cluster.data_dir(3).mkdir()
        run("mount", "-o", "loop,noinit_itable", disk, cluster.data_dir(3))
        stack.callback(run, "umount", "--lazy", cluster.data_dir(3))
        stack.callback(cluster.tear_down)
        cluster.form_cluster(len(NODES))
        cluster.mill(1, "label", "node-3", "builder")
        shop.publish("base")
        commit = shop.commit("v1", "base")
        cluster.mill(1, "git", "add", "app", f"{FORGE}/app", "--poll", "2s")
        cluster.mill(1, "git", "wait", "app", "--commit", commit)
        yield shop


@contextlib.contextmanager
def fill_disk(cluster: LabCluster) -> Iterator[None]:
    """Leave little space, and also take the space that mill frees. That writes no data."""
    filler = cluster.data_dir(3) / "filler"
    has_ended = threading.Event()

    def keep_filling() -> None:
        with filler.open("wb") as file:
            while not has_ended.wait(0.1):
                with contextlib.suppress(OSError):
                    excess = shutil.disk_usage(filler).free - FREE_BYTES
                    os.posix_fallocate(file.fileno(), filler.stat().st_size, excess)

    thread = threading.Thread(target=keep_filling)
    thread.start()
    try:
        yield
    finally:
        has_ended.set()
        thread.join()
        filler.unlink()


@contextlib.contextmanager
def damage_containerd(cluster: LabCluster) -> Iterator[None]:
    """Let containerd restart with a damaged database. Version 1.6 still answers then."""

    def kill_containerd() -> None:
        for pid in cluster.processes(3):
            if read_command_line(pid).startswith("containerd -"):
                os.kill(pid, signal.SIGKILL)

    database = cluster.data_dir(3) / "containerd/root/io.containerd.metadata.v1.bolt/meta.db"
    intact = database.rename(database.with_name("intact.db"))
    database.write_bytes(b"x" * 65536)
    kill_containerd()
    try:
        yield
    finally:
        intact.replace(database)
        kill_containerd()


@pytest.mark.parametrize("sickness", ["disk", "containerd"])
def test_operations_succeed_beside_a_sick_machine(shop: Shop, sickness: str) -> None:
    cluster = shop.cluster
    pid = next(pid for alloc, pid in cluster.containers(3).items() if alloc.startswith("blog"))
    for tag in ("large", "fix"):
        shop.publish(tag, 2 * FREE_BYTES)

    def count_blogs() -> int:
        containers = (item for node in NODES for item in cluster.containers(node).items())
        return sum(alloc.startswith("blog") and other != pid for alloc, other in containers)

    def list_good_runs() -> set[str]:
        runs = cluster.get_json(1, "tasks/report")["runs"]
        return {run["id"] for run in runs if run["exit_code"] == 0}

    with (fill_disk if sickness == "disk" else damage_containerd)(cluster):
        cluster.mill(1, "git", "wait", "app", "--commit", shop.commit("v2", "large"))
        assert shop.fetch_version(1) == "v2"
        earlier_runs = list_good_runs()
        cluster.deploy_successfully(1, MANIFEST % f'image = "{REGISTRY}/box:fix"')
        assert shop.fetch_version(1) == "fix"
        cluster.mill(1, "git", "rollback", "app", "--yes")
        assert shop.fetch_version(1) == "v2"
        os.kill(pid, signal.SIGKILL)
        cluster.wait_until(lambda: count_blogs() == 3, 120)
        cluster.wait_until(lambda: bool(list_good_runs() - earlier_runs), 120)
        assert [name for name, row in cluster.nodes().items() if row.get("suspect")] == ["node-3"]

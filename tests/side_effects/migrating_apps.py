"""A cluster whose apps migrate their data at the start, and refuse the data of a later version.

An image's tag starts with its version. With `-crash` it exits after the migration, with `-broken`
before it, and with `-slow` the migration takes SLOW_START_S. `DATA` names another service's volume
that it migrates too, as an app does with its database. mill sees none of this data.
"""

from __future__ import annotations

import asyncio
import contextlib
import copy
from collections import defaultdict
from collections.abc import AsyncGenerator, Callable, Coroutine, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import httpx
import pytest

from reconciler.executor.agent.backups.restic_activity import STALL_TIMEOUT_S
from reconciler.executor.agent.container_runtime_interface import ContainerExit, ContainerStartError
from reconciler.executor.leader.rehearsal.simulation_fakes import SimulatedContainer
from reconciler.executor.rpc.messages import (
    BackupJobReport,
    CancelBackupJobRequest,
    VolumeBackupRequest,
    VolumeRestoreRequest,
)
from reconciler.fsm.state import State
from reconciler.fsm.state_records import BackupSnapshot
from tests.releases.cluster import ADMIN_TOKEN, send_request
from tests.releases.runtime import OracleRuntime
from tests.side_effects import outside
from tests.side_effects.world import REPOSITORY, World

SLOW_START_S = 50.0
HEALTH = 'bake = "100ms"; health { command = ["check"]; interval = "2s"; deadline = "10s" }'
WIKI = f"""\
service "wiki" {{
  image = "registry.test/wiki:1"
  {HEALTH}
  volume "pages" {{ path = "/data"; size = "1Gi"; backup {{ keep = 1 }} }}
  upgrade {{ }}
}}
"""
WATCHED_WIKI = f"""\
service "wiki" {{
  image = "registry.test/wiki:1"
  depends_on = ["db"]
  watch = "10s"
  {HEALTH}
  env {{ DATA = "rows" }}
  upgrade {{ backup = ["rows"] }}
}}
service "db" {{
  image = "registry.test/db:1"
  {HEALTH}
  volume "rows" {{ path = "/data"; size = "1Gi"; backup {{ keep = 1 }} }}
}}
"""
STACK = f"""\
service "wiki" {{
  image = "registry.test/wiki:1"
  depends_on = ["db"]
  {HEALTH}
  env {{ DATA = "rows" }}
  volume "pages" {{ path = "/data"; size = "1Gi"; backup {{ keep = 1 }} }}
  upgrade {{ backup = ["pages", "rows"] }}
}}
service "worker" {{ image = "registry.test/wiki:1"; env {{ DATA = "rows" }}; {HEALTH} }}
task "migrate" {{ image = "registry.test/wiki:1"; run = "before"; env {{ DATA = "rows" }} }}
task "digest" {{ image = "registry.test/wiki:1"; schedule = "* * * * *"; env {{ DATA = "rows" }} }}
service "forum" {{ image = "registry.test/forum:1"; depends_on = ["db"]; {HEALTH} }}
service "db" {{
  image = "registry.test/db:1"
  {HEALTH}
  volume "rows" {{ path = "/data"; size = "1Gi"; backup {{ keep = 1; dump = "postgres" }} }}
  upgrade {{ }}
}}
"""


@dataclass
class Data:
    """The contents of a directory: its format for each program, and the users' notes."""

    formats: dict[str, int] = field(default_factory=dict)
    notes: list[str] = field(default_factory=list)


@dataclass
class Disks:
    """The directories of all nodes, the backup store, and their faults.

    `errors` has an error for the jobs of a kind (`backup`, `check`, `restore`) and a volume.
    """

    directories: dict[str, Data] = field(default_factory=lambda: defaultdict(Data))
    mounted: dict[str, str] = field(default_factory=dict)
    backups: dict[str, dict[str, tuple[int, Data]]] = field(
        default_factory=lambda: defaultdict(dict)
    )
    errors: dict[tuple[str, str], str] = field(default_factory=dict)
    is_too_busy: bool = False
    is_store_silent: bool = False
    job_s: float = 0.5
    extra_s: dict[str, float] = field(default_factory=dict)
    pull_s: float = 0.0
    missing_images: set[str] = field(default_factory=set)
    failing_images: set[str] = field(default_factory=set)
    loaders: list[str] = field(default_factory=list)
    starts: list[str] = field(default_factory=list)
    requests: list[Any] = field(default_factory=list)


class _MigratingRuntime(OracleRuntime):
    def __init__(self, disks: Disks, *arguments: Any) -> None:
        super().__init__(*arguments)
        self.disks = disks
        self.task_runs: list[Any] = []

    async def simulate_operation(self, operation: Any, request: Any, *arguments: Any) -> None:
        await super().simulate_operation(operation, request, *arguments)
        await asyncio.sleep(self.disks.pull_s if operation == "pull" else 0)
        if operation == "pull" and request.image.rpartition("/")[2] in self.disks.missing_images:
            raise ContainerStartError("not found", node_fault=False)

    def create_container(self, request: Any, previous: Any) -> SimulatedContainer:
        container, disks = super().create_container(request, previous), self.disks
        image = request.image.rpartition("/")[2]
        program, tag = image.partition("@")[0].split(":")
        version = int(tag.partition("-")[0])
        disks.starts.append(f"{request.service} {image}")
        disks.mounted |= {mount.name: mount.folder for mount in request.mounts}
        names = [mount.name for mount in request.mounts]
        names += [item.value[0].text for item in request.env if item.key == "DATA"]
        volumes = [disks.directories[disks.mounted[n]] for n in names if n in disks.mounted]
        is_too_new = any(data.formats.get(program, 0) > version for data in volumes)
        refuses = is_too_new or tag.endswith("-broken") or image in disks.failing_images
        for data in () if refuses else volumes:
            data.formats[program] = version
        if refuses or (tag.endswith("-crash") and not request.once):
            container.mark_exited(ContainerExit(1, oom=False))
        elif tag.endswith("-slow"):
            container.serves_at_s = self._now() + SLOW_START_S
        return container

    async def run_backup_job(
        self, now_ms: Callable[[], int], request: Any
    ) -> AsyncGenerator[BackupJobReport]:
        if isinstance(request, CancelBackupJobRequest):
            yield BackupJobReport(done=True)
        elif isinstance(request, VolumeBackupRequest):
            yield await self._back_up(now_ms, request)
        elif isinstance(request, VolumeRestoreRequest):
            yield await self._restore(request)
        else:
            async for report in super().run_backup_job(now_ms, request):
                yield report

    async def _back_up(self, now_ms: Callable[[], int], request: Any) -> BackupJobReport:
        volume = request.place.name.removeprefix("volumes/")
        backups = self.disks.backups[volume]
        self.disks.requests.append(request)
        if self.disks.is_store_silent:
            await asyncio.sleep(request.max_silence_s or STALL_TIMEOUT_S)
            return BackupJobReport(done=True, error="the store did not respond")
        await asyncio.sleep(self.disks.job_s)
        if error := self.disks.errors.get(("backup", volume)):
            return BackupJobReport(done=True, error=error, has_method_failed=self.disks.is_too_busy)
        data = copy.deepcopy(self.disks.directories[request.folder])
        backups.setdefault(request.job, (now_ms(), data))
        for key in [key for key in backups if key not in request.pinned][: -request.keep]:
            del backups[key]
        snapshots = tuple(BackupSnapshot(id=key, at_ms=at) for key, (at, _) in backups.items())
        return BackupJobReport(done=True, snapshot=request.job, snapshots=snapshots)

    async def _restore(self, request: Any) -> BackupJobReport:
        volume = request.place.name.removeprefix("volumes/")
        backups = self.disks.backups[volume]
        snapshot = request.snapshot or next(reversed(backups), "")
        is_restore = not (request.only_find or request.verify)
        await asyncio.sleep(
            self.disks.job_s + self.disks.extra_s.get(volume, 0) if is_restore else 0.1
        )
        error = self.disks.errors.get(("restore" if is_restore else "check", volume))
        if error or snapshot not in backups:
            return BackupJobReport(done=True, error=error or f"backup {snapshot} not found")
        if is_restore:
            self.disks.directories[request.into] = copy.deepcopy(backups[snapshot][1])
            self.disks.loaders.append(request.trial.image.rpartition("/")[2])
            self.volumes.add(request.into)
        return BackupJobReport(done=True, snapshot=snapshot)


class AppWorld(World):
    """A cluster with one manifest, which is deployed manually or by the source `prod`."""

    disks: Disks
    manifest = ""
    follows_git = False

    @property
    def state(self) -> State:
        return self.cluster.processes[self.cluster.log.leader].node.ledger.state

    def install(self, manifest: str, *, store: bool = True, git: bool = False) -> None:
        self.manifest, self.follows_git = manifest, git
        self.write({"shop/app.mill": manifest})
        if store:
            self.run("mill volume store /backups")
        if git:
            self.push("Add the wiki")
            self.run(f"mill git add prod {REPOSITORY} --path shop", "mill git wait prod")
        else:
            self.run("mill deploy")

    def change(self, old: str, new: str) -> None:
        assert old in self.manifest
        self.manifest = self.manifest.replace(old, new)
        self.write({"shop/app.mill": self.manifest})

    def set_tag(self, tag: str, program: str = "wiki") -> None:
        current = self.manifest.partition(f"registry.test/{program}:")[2].partition('"')[0]
        self.change(f'/{program}:{current}"', f'/{program}:{tag}"')

    def mill(self, command: str, code: int = 0) -> str:
        """Run a command that must exit with `code`, and return its output."""
        with contextlib.chdir(self.checkout / "shop"):
            result = self.admin.run(f"mill {command}")
        assert result.code == code, result.text
        return result.text

    def apply(self, code: int = 0, options: str = "") -> str:
        """Deploy the manifest in the world's way, and return the deploy's output."""
        if not self.follows_git:
            return self.mill(f"deploy {options}", code)
        commit = self.push("Change the wiki")
        self.admin.run(f"mill git sync prod {options}")
        return self.mill(f"git wait prod --commit {commit} --timeout 10m", 6 if code else 0)

    def bump(self, tag: str, code: int = 0) -> str:
        self.set_tag(tag)
        return self.apply(code)

    def get_data(self, volume: str = "pages") -> Data:
        return self.disks.directories[self.state.volumes[volume].folder]

    def add_note(self, note: str) -> None:
        for volume in self.state.volumes:
            self.get_data(volume).notes.append(note)

    def list_backups(self, volume: str = "pages") -> list[str]:
        """Describe each backup in the store by the wiki's format and its last note."""
        backups = self.disks.backups[volume].values()
        return [" ".join([str(data.formats["wiki"]), *data.notes[-1:]]) for _, data in backups]

    def list_running(self) -> dict[str, Any]:
        """Return the start request of each service's running container."""
        requests = (item for node in self.cluster.runtimes.values() for item in node.list_running())
        return {request.service: request for request in requests if not request.once}

    def get_tags(self) -> dict[str, str]:
        return {
            name: item.image.partition("@")[0].split(":")[1]
            for name, item in self.list_running().items()
        }

    def get_allocs(self) -> dict[str, str]:
        return {name: request.alloc for name, request in self.list_running().items()}

    def crash(self, service: str) -> None:
        for runtime in self.cluster.runtimes.values():
            for container in runtime.by_alloc.values():
                if container.request.service == service:
                    container.mark_exited(ContainerExit(1, oom=False))

    def when(self, condition: Callable[[], object], act: Callable[[], Any]) -> None:
        """Do something in the background as soon as a condition holds."""

        async def wait_and_act() -> None:
            while not (self.cluster.log.leader and condition()):  # virtual time
                await asyncio.sleep(0.02)
            if isinstance(result := act(), Coroutine):
                await result

        self.cluster.loop.start_in(None, wait_and_act())

    def wait_until(self, condition: Callable[[], object], timeout_s: int = 300) -> None:
        for _ in range(5 * timeout_s):
            if self.cluster.log.leader and condition():
                return
            self.cluster.wait(0.2)
        raise TimeoutError("the condition never held")

    async def cancel_deploy(self) -> None:
        """Cancel the running deploy, as `mill cancel` does, while another command runs."""
        path = f"/v1/deploys/{self.state.active_deploy}/cancel"
        response = await self.cluster.network.send(self._build_post(path, None))
        assert response.is_success

    def start_way_back(self, body: dict[str, object]) -> httpx.Response:
        path = "/v1/services/wiki/rollback-with-data?detach=true"
        return send_request(self.cluster, self._build_post(path, body))

    def _build_post(self, path: str, body: object) -> httpx.Request:
        headers = {"authorization": f"Bearer {ADMIN_TOKEN}"}
        return httpx.Request("POST", self.cluster.leader_url + path, headers=headers, json=body)

    def has_job(self, volume: str = "pages") -> bool:
        return volume in self.state.backups and self.state.backups[volume].job is not None


@contextlib.contextmanager
def running_apps(directory: Path) -> Iterator[AppWorld]:
    disks, registry = Disks(), outside.Registry()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(outside, "_RecordingRuntime", lambda *args: _MigratingRuntime(disks, *args))
        with outside.running_cluster(directory, registry) as cluster:
            world = AppWorld(cluster, registry)
            world.disks = disks
            yield world
            assert not cluster.loop.errors

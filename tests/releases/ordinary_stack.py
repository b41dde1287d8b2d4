"""A typical stack on a simulated cluster, with a real repository and injectable faults.

The part `app` is one built image for `web`, for `worker` and for the task `migrate`. The part
`blog` has a route, and the part `db` has a volume. No service sets `watch` or `standby`: a test
that is about them opts in through `with_watch`.

A version is the set of named changes that it contains. `Stack.faults` says what a change does to a
workload that runs it, or to its `build`; mill cannot see that. Removing an entry ends the fault for
builds and migrations at once, and for a service at its next start.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
import time
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Iterator
from pathlib import Path
from typing import Any, Literal, NamedTuple

import msgspec
import pytest

from reconciler.executor.agent.container_runtime_interface import ContainerExit
from reconciler.executor.agent.health_probes import ProbeTarget
from reconciler.executor.agent.logfile import _format_timestamp
from reconciler.executor.builds.builder import BUILD_IMAGE_RPC, BuildImageRequest, BuildProgress
from reconciler.executor.leader.rehearsal.simulation_fakes import SimulatedContainer
from reconciler.executor.rpc.messages import LogRequest, StartRequest
from reconciler.fsm.images import strip_cluster_registry_prefix
from reconciler.git.local_build_context import LocalBuildContext
from tests.releases.cluster import ADMIN_TOKEN, StoryCluster
from tests.releases.forge import FORGE_URL
from tests.releases.runtime import OracleRuntime, Version
from tests.releases.user import CommandResult, User
from tests.side_effects import outside
from tests.side_effects.outside import Registry, make_digest, run_git

DEFAULT_WATCH_S = 60
WATCH_S = 20
"""The period of the explicit watch that `with_watch` sets."""
STEP_S = 2.0
"""The time that a build, a migration, or a service's start takes."""
POLL_S = 4
MAX_WAIT_S = 300
PARTS = {"web": "app", "worker": "app", "blog": "blog", "db": "db"}
"""The part of the repository that each service runs."""
HEALTH = 'health { command = ["check"]; interval = "5s"; deadline = "15s" }'
FILES = {
    "app/Dockerfile": "FROM scratch\nCOPY . /\n",
    "app/v1": "v1\n",
    "app.mill": f"""\
service "web" {{
  build {{ context = "app" }}
  port  = 80
  {HEALTH}
  route "shop.example.com" {{ }}
}}
service "worker" {{
  build {{ context = "app" }}
  command = ["work"]
  {HEALTH}
}}
task "migrate" {{
  build {{ context = "app" }}
  command = ["migrate"]
  run     = "before"
}}
""",
    "blog.mill": f"""\
service "blog" {{
  image = "registry.test/blog:v1"
  port  = 80
  {HEALTH}
  route "shop.example.com" {{ path = "/blog" }}
}}
""",
    "db.mill": f"""\
service "db" {{
  image = "registry.test/db:v1"
  {HEALTH}
  volume "data" {{ path = "/data"; size = "1Gi"; backup = false }}
}}
""",
}

Changes = frozenset[str]


def with_watch(
    files: dict[str, str] = FILES, period_s: int = WATCH_S, *, standby: bool = False
) -> dict[str, str]:
    """Return a stack's files with an explicit watch for `web`."""
    setting = f'watch = "{period_s}s"' + "; standby = true" * standby
    app = files.get("app.mill", FILES["app.mill"])
    return files | {"app.mill": app.replace("  route ", f"  {setting}\n  route ", 1)}


class Fault(NamedTuple):
    """What happens `after_s` seconds after each start of a container or a build.

    `crash` exits with 1, and `exit` with 0. With `sick`, probes fail. With `hang`, probes time out,
    and a build or a task does not end.
    """

    kind: Literal["crash", "exit", "sick", "hang"]
    after_s: float = STEP_S / 2


class Stack:
    """The source `prod`, and with gates also `staging`. `checkout` is on the branch.

    `builds` has the versions that are being built, and `killed_tasks` the tasks that mill stopped.
    """

    cluster: StoryCluster
    user: User
    reader: User

    def __init__(self, directory: Path) -> None:
        self.checkout = directory / "checkout"
        self.registry = Registry()
        self.faults: dict[tuple[str, str], Fault] = {}
        """By the workload's name in the manifest, or `build`, and the change."""
        self.faulty_versions: set[Changes] = set()
        """The versions of the containers that have started with a fault, and so keep it."""
        self.logs: dict[tuple[str, str], list[str]] = {}
        """The lines that a workload has logged if it runs a change."""
        self.builds: list[Changes] = []
        self.killed_tasks: list[str] = []
        self.transcript: list[str] = []
        self.versions_by_digest: dict[str, Changes] = {}

    def set_up(self, cluster: StoryCluster, gates: str, files: dict[str, str]) -> None:
        self.cluster = cluster
        self.user = User(cluster, "root", ADMIN_TOKEN)
        self.reader = User(cluster, "root", ADMIN_TOKEN, uses_follower=False)
        for process in cluster.processes.values():
            process.handlers[BUILD_IMAGE_RPC] = self._build_image
            type(process)._build_image = self._build_image  # for the processes after a restart
        run_git(cluster.directory, "init", "-qb", "main", "checkout")
        self.git("remote", "add", "origin", str(cluster.directory / "app.git"))
        (self.checkout / "app").mkdir()
        for name, text in files.items():
            (self.checkout / name).write_text(text)
        self.push("v1")
        repository = f"{FORGE_URL}/team/app.git --poll {POLL_S}s"
        self.reader.read(f"mill git add prod {repository}")
        if gates:
            environment = "--environment staging --environment-host staging.example.com"
            self.reader.read(f"mill git add staging {repository} {environment}")
        self.wait_until(lambda: self.is_serving("web", "v1") and cluster.is_idle, "v1 serves")
        if gates:
            self.reader.read(f"mill git gate prod {gates}")

    def git(self, *arguments: str) -> str:
        return run_git(self.checkout, *arguments)

    def edit(self, change: str, *parts: str) -> None:
        """Add a change to some parts of the checkout."""
        for part in parts:
            if part == "app":
                (self.checkout / "app" / change).write_text(f"{change}\n")
            else:
                path = self.checkout / f"{part}.mill"
                path.write_text(re.sub(r'(image = ".*)"', rf'\1.{change}"', path.read_text()))
        app = self.checkout / "app"
        digest = make_digest(LocalBuildContext(app, ["Dockerfile"]).content_hash)
        self.versions_by_digest[digest] = self.read_checkout()["web"]

    def read_checkout(self) -> dict[str, Changes]:
        """Return the version of each service in the checkout's files."""
        changes = {"app": {path.name for path in (self.checkout / "app").iterdir()}}
        for part in ("blog", "db"):
            (tag,) = re.findall(r'image = ".*:(.*)"', (self.checkout / f"{part}.mill").read_text())
            changes[part] = set(tag.split("."))
        return {name: frozenset(changes[part] - {"Dockerfile"}) for name, part in PARTS.items()}

    def push(self, change: str, *parts: str) -> str:
        """Add a change to some parts, commit all files, push them, and return the commit."""
        self.edit(change, *parts)
        self.git("add", "-A")
        self.git("commit", "-qm", change, "--allow-empty")
        self.git("push", "-q", "origin", "main")
        commit = self.git("rev-parse", "HEAD")
        self.note(f"pushed {commit[:7]} {change}")
        return commit

    def run(self, command: str, answer: Callable[[], str] | None = None) -> CommandResult:
        """Run a command in the checkout, through a follower."""
        self.note(f"$ {command}")
        with contextlib.chdir(self.checkout):
            result = self.user.run(command, answer)
        self.transcript += [f"         {line}" for line in result.text.splitlines()]
        return result

    def note(self, text: str) -> None:
        self.transcript.append(f"{self.cluster.loop.time():7.1f} {text}")

    def show(self, source: str = "prod") -> dict[str, Any]:
        return self.reader.get_json(f"/v1/sources/{source}")

    def list_serving(self, service: str) -> set[Changes]:
        """Return the versions of a service's containers, without those that get no traffic."""
        return {frozenset(item.tag.split(".")) for item in self.cluster.list_versions(service)}

    def is_serving(self, service: str, change: str) -> bool:
        versions = self.list_serving(service)
        return bool(versions) and all(change in version for version in versions)

    def has_container(self, workload: str, change: str) -> bool:
        """Return True if a container runs a change, with or without traffic."""
        return any(
            request.service == workload and change in runtime.versions[request.alloc].tag.split(".")
            for runtime in self.cluster.runtimes.values()
            for request in runtime.list_running()
        )

    def crash(self, service: str, change: str = "v1") -> None:
        """End the containers of a service that run a change, with exit code 1."""
        for runtime in self.cluster.runtimes.values():
            for request in runtime.list_running():
                changes = runtime.versions[request.alloc].tag.split(".")
                if request.service == service and change in changes:
                    runtime.by_alloc[request.alloc].mark_exited(ContainerExit(1, oom=False))

    def wait_until(
        self, condition: Callable[[], object], description: str, timeout_s: float = MAX_WAIT_S
    ) -> None:
        deadline_s = self.cluster.loop.time() + timeout_s
        while not condition():
            assert self.cluster.loop.time() < deadline_s, f"timeout until {description}"
            self.cluster.wait(0.25)

    def settle(self, timeout_s: float = MAX_WAIT_S) -> None:
        """Wait until no deploy or watch runs, and a poll has changed nothing."""
        cluster = self.cluster
        quiet_since_s = cluster.loop.time()

        def is_quiet() -> bool:
            nonlocal quiet_since_s
            if not cluster.is_idle or cluster.has_watch:
                quiet_since_s = cluster.loop.time()
            return cluster.loop.time() - quiet_since_s > POLL_S + 1

        self.wait_until(is_quiet, "all deploys and watches have ended", timeout_s)

    def find_fault(self, workload: str, version: Changes) -> Fault | None:
        name = workload.removesuffix("-staging")
        return next((f for (w, c), f in self.faults.items() if w == name and c in version), None)

    async def run_step(self, workload: str, version: Changes) -> bool:
        """Take the time of a build or a task, and return True if it succeeds."""
        await asyncio.sleep(STEP_S)
        while (fault := self.find_fault(workload, version)) and fault.kind == "hang":
            await asyncio.sleep(STEP_S)
        return fault is None

    async def _build_image(self, request: BuildImageRequest) -> AsyncIterator[BuildProgress]:
        digest = make_digest(request.build.content)
        version = self.versions_by_digest[digest]
        self.builds.append(version)
        try:
            has_succeeded = await self.run_step("build", version)
        finally:
            self.builds.remove(version)
        if not has_succeeded:
            yield BuildProgress(error="a step exited with code 1")
            return
        name = strip_cluster_registry_prefix(request.image)
        await outside._store_image(self.cluster, name, digest)
        yield BuildProgress(digest=digest)


class _FaultyRuntime(OracleRuntime):
    """Runs containers with the stack's faults. A version's tag lists its changes."""

    def __init__(self, stack: Stack, *arguments: Any) -> None:
        super().__init__(*arguments)
        self._stack = stack
        self._faults: dict[str, tuple[str, float]] = {}

    async def simulate_operation(self, operation: Any, *arguments: Any) -> None:
        await asyncio.sleep(0.6 if operation == "stop" else 0.1)

    def create_container(self, request: StartRequest, previous: object) -> SimulatedContainer:
        stack = self._stack
        tag = request.image.rpartition(":")[2]
        version = stack.versions_by_digest.get(request.digest) or frozenset(tag.split("."))
        self.versions[request.alloc] = Version(".".join(sorted(version)))
        self._on_start(request.service, self.versions[request.alloc])
        self.volumes |= {mount.folder for mount in request.mounts}
        container = SimulatedContainer(request, self._now() + STEP_S)
        self._faults.pop(request.alloc, None)
        if request.once:
            stack.cluster.loop.start_in(None, self._run_task(container, version))
        elif fault := stack.find_fault(request.service, version):
            self._faults[request.alloc] = (fault.kind, self._now() + fault.after_s)
            stack.faulty_versions.add(version)
            if fault.kind in ("crash", "exit"):
                status = ContainerExit(int(fault.kind == "crash"), oom=False)
                stack.cluster.loop.call_later(fault.after_s, container.mark_exited, status)
        return container

    async def read_last_log_lines(self, alloc: str, lines: int) -> tuple[str, ...]:
        placeholder = await super().read_last_log_lines(alloc, lines)
        return tuple(self._list_log_lines(alloc)[-lines:]) or placeholder

    async def read_logs(self, request: LogRequest) -> AsyncGenerator[bytes]:
        at = _format_timestamp(int(time.time() * 1e6))
        for line in self._list_log_lines(request.alloc)[-request.tail :]:
            yield f"{at} stderr {line}\n".encode()

    def _list_log_lines(self, alloc: str) -> list[str]:
        changes = self.versions[alloc].tag.split(".") if alloc in self.versions else ()
        workload = alloc.rpartition("-")[0]
        return [line for change in changes for line in self._stack.logs.get((workload, change), ())]

    def is_serving(self, request: StartRequest) -> bool:
        return super().is_serving(request) and not self._get_active_fault(request)

    def get_health_probe_target(self, request: StartRequest) -> ProbeTarget:
        async def run(_argv: tuple[str, ...], timeout_s: float) -> tuple[int, str]:
            if self._get_active_fault(request) == "hang":
                await asyncio.sleep(timeout_s)
                raise TimeoutError
            return int(not self.is_serving(request)), ""

        target = super().get_health_probe_target(request)
        return msgspec.structs.replace(target, run=run)

    def _get_active_fault(self, request: StartRequest) -> str:
        kind, since_s = self._faults.get(request.alloc, ("", 0.0))
        return kind if self._now() >= since_s else ""

    async def _run_task(self, container: SimulatedContainer, version: Changes) -> None:
        has_succeeded = await self._stack.run_step(container.request.service, version)
        if container.exit_status is not None:
            self._stack.killed_tasks.append(container.request.service)
        container.mark_exited(ContainerExit(int(not has_succeeded), oom=False))


@contextlib.contextmanager
def running_stack(
    directory: Path, gates: str = "", files: dict[str, str] | None = None
) -> Iterator[Stack]:
    """Yield a stack that runs `v1`. `gates` are the options of `mill git gate prod`, such as
    `--after staging`. `files` replace those of FILES. A failure shows the transcript.
    """
    stack = Stack(directory)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(outside, "_RecordingRuntime", lambda *given: _FaultyRuntime(stack, *given))
        with outside.running_cluster(directory, stack.registry) as cluster:
            try:
                stack.set_up(cluster, gates, FILES | (files or {}))
                yield stack
                assert not cluster.loop.errors, cluster.loop.errors[0]
            except AssertionError as error:
                error.add_note("\n".join([*stack.transcript, stack.user.run("mill deploys").text]))
                raise

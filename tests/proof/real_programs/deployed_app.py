"""Deploy a program with `git push`, from the files that mill generates, and observe it."""

from __future__ import annotations

import contextlib
import itertools
import re
import shutil
import time
from collections.abc import Callable, Mapping
from typing import Any

from tests.machines.cluster import LabCluster
from tests.proof.real_programs.programs import Program
from tests.proof.real_programs.promises import Cell, Stop
from tests.proof.real_programs.records import RecordStore
from tests.proof.real_programs.visitors import Visitors
from tests.support.cli_fork_server import forked_mill_argv

TIMEOUT_S = 240
QUEUE_TIMEOUT_S = 30
_WORKLOAD_RE = re.compile(r'(?ms)^(?:service|task) ".*?^\}')


class DeployedApp:
    """A program's checkout and its services. `version` is the one that should be serving."""

    def __init__(self, machines: LabCluster, program: Program, store: RecordStore) -> None:
        self.machines = machines
        self.program = program
        self.store = store
        self.visitors = Visitors(machines.lab, program, store)
        self.checkout = machines.directory / program.name
        self.cell = Cell(program, time.time())
        self.version = ""
        self._numbers = itertools.count(1)

    def set_up(self, urls: Mapping[str, str]) -> None:
        """Generate the files, give them the databases' `urls` as their TODOs say, and push them."""
        name = self.program.name
        shutil.copytree(self.program.directory, self.checkout)
        self.run("git", "init", "--quiet", "--initial-branch=main")
        self.mill(*self.program.generator)
        self.edit("Dockerfile", r"(?m)^FROM \S+", f"FROM {self.machines.registry}/{name}:base")
        self.edit("app.mill", r"(?m)^  image +=.*", "  build {}")  # as the import's comment says
        # The events `watch-crash` and `watch-errors` have one crash, and few client addresses.
        self.edit(
            "app.mill", r"(?s)\A.*?\n(?=  route )", '\\g<0>  watch = "1m"; watch_errors = 20\n'
        )
        for variable, url in urls.items():
            self._set_variable(variable, url)
        self.mill("git", "add", name)
        self.run(*self.machines.argv("git", "remote", name))
        self.release()

    def _set_variable(self, variable: str, value: str) -> None:
        secret = f"{self.program.name}.{variable.lower().replace('_', '-')}"
        self.mill("secret", "set", secret, value)

        def add_variable(match: re.Match[str]) -> str:
            block = match[0]
            if re.search(rf"(?m)^ +{variable} ", block):
                return block
            if "\n  env {" not in block:
                block = block.removesuffix("}") + "  env {\n  }\n}"
            line = f'    {variable} = "${{secret({secret})}}"'
            return block.replace("\n  env {", f"\n  env {{\n{line}")

        self.edit("app.mill", _WORKLOAD_RE, add_variable)

    def edit(self, name: str, pattern: str | re.Pattern[str], replacement: Any) -> None:
        path = self.checkout / name
        path.write_text(re.sub(pattern, replacement, path.read_text()))

    def run(self, *command: str, should_fail: bool = False) -> str:
        """Run a command in the checkout, on the first machine, and return its output."""
        env = [*self.machines.env_prefix(1), "env", "-uGIT_SSL_CAINFO", "-C", str(self.checkout)]
        result = self.machines.lab.run(1, [*env, *command], TIMEOUT_S)
        output = result.stdout + result.stderr
        assert bool(result.returncode) == should_fail, f"{' '.join(command)}:\n{output}"
        return output

    def mill(self, *arguments: str) -> str:
        program = self.machines.argv() if self.machines.trees else forked_mill_argv()
        return self.run(*program, *arguments)

    def commit(self) -> str:
        """Commit a new version, and return its name."""
        version = f"v{next(self._numbers)}"
        (self.checkout / "version.txt").write_text(version)
        self.run("git", "add", ".")
        identity = ("-c", "user.name=Ada", "-c", "user.email=ada@example.com")
        self.run("git", *identity, "commit", "--message", version)
        return version

    def release(self) -> None:
        self.version = self.commit()
        self.run("git", "push", "mill", "main")

    def get_service(self, name: str) -> Any:
        return self.machines.get_json(1, f"services/{name}")

    def list_allocs(self, service: str) -> dict[str, int]:
        """Return the machine of each healthy container of a service, without standbys."""
        row = self.get_service(service)
        healthy = [alloc for alloc in row["allocations"] if alloc["status"] == "healthy"]
        healthy.sort(key=lambda alloc: alloc["revision"])
        newest = healthy[-row["replicas"]["desired"] :]
        return {alloc["id"]: int(alloc["node"].removeprefix("node-")) for alloc in newest}

    def wait_until(self, predicate: Callable[[], bool]) -> None:
        self.machines.wait_until(predicate, TIMEOUT_S)

    def wait_until_serving(self) -> None:
        """Wait for a new response from the expected version."""
        count = len(self.visitors.visits)
        self.wait_until(lambda: self.version in {v.version for v in self.visitors.visits[count:]})

    def wait_until_busy(self) -> None:
        """Wait until a slow request, and a job in each worker, are in flight."""
        since_s = time.time()

        def is_busy() -> bool:
            assert any(v.kind == "slow" and not v.ended_s for v in self.visitors.visits)
            if self.program.has_scheduler:
                ticks = [r for r in self.store.read_records() if r.kind == "tick"]
                assert any(tick.time_s > since_s for tick in ticks), "the scheduler is silent"
            workers = set(self.list_allocs(self.program.worker))
            return bool(workers) and workers <= self.store.list_busy_allocs()

        self.wait_until_serving()
        self.wait_until(is_busy)

    def wait_until_settled(self) -> None:
        """Wait until each service has its replicas, and all other containers have ended."""

        def is_settled(service: str) -> bool:
            row = self.get_service(service)
            statuses = [alloc["status"] for alloc in row["allocations"]]
            assert statuses == ["healthy"] * row["replicas"]["desired"], row["allocations"]
            return True

        self.wait_until(lambda: all(map(is_settled, self.program.services)))

    def begin_cell(self) -> None:
        self.cell = Cell(self.program, time.time())
        self.visitors.start()

    def complete_cell(self) -> None:
        """Wait for the queue to empty, and collect the observations. The visitors have stopped."""
        with contextlib.suppress(TimeoutError):  # `check_jobs` names the missing jobs
            self.machines.wait_until(self._have_jobs_ended, QUEUE_TIMEOUT_S)
        cell = self.cell
        cell.final_version = self.version
        cell.visits = self.visitors.visits
        cell.records = [r for r in self.store.read_records() if r.time_s > cell.started_s]
        cell.stops = self._list_stops()

    def _have_jobs_ended(self) -> bool:
        crashed = {r.job for r in self.store.read_records() if r.alloc == self.cell.crashed_alloc}
        return self.visitors.list_accepted_jobs() <= self.store.list_jobs("end") | crashed

    def _list_stops(self) -> list[Stop]:
        """Return the stop of each container that did any work in the cell, and has ended."""
        allocs = {item.alloc for item in (*self.cell.visits, *self.cell.records)}
        stops = []
        for service in self.program.services:
            row = self.get_service(service)
            verdicts = {alloc["id"]: alloc.get("ended_by") for alloc in row["ended"]}
            running = {alloc["id"] for alloc in row["allocations"]} - self.cell.shut_down_allocs
            for alloc in sorted(allocs - running):
                if alloc.rpartition("-")[0] == service:
                    log = self.mill("logs", alloc, "--tail", "1000")
                    stops.append(Stop(service, alloc, log, verdicts.get(alloc) or "missing"))
        return stops

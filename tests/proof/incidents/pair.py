"""One app, deployed twice: on mill by `git push`, and as the baseline. Each fault hits both."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import os
import re
import shutil
import signal
import subprocess
import time
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from reconciler.edge.envoy.path_matching import HEALTH_PATH
from tests.images.system_packages import find_installed_postgres
from tests.machines.cluster import LabCluster
from tests.machines.lab import OUTSIDE_ADDRESS
from tests.proof.incidents.baseline import Baseline, allocate_port
from tests.proof.incidents.visitors import Address, Visit, visit
from tests.support.cli_fork_server import forked_mill_argv

APPS_DIR = Path(__file__).with_name("apps")
THREADS, PORT = 8, 8000
"""What `mill new` gives gunicorn."""
MANY_THREADS = 100
"""Hung requests do not use these up, as on an asynchronous server."""
WORK_S = 3.0
TIMEOUT_S = 400
VISITOR_ADDRESSES = [f"198.51.100.{number}" for number in range(11, 18)]
"""A watch needs errors at five addresses. Seven share no factor with the paths and the nodes."""


@dataclass
class Pair:
    """`root` has the files of the app's base image, from which the baseline runs."""

    machines: LabCluster
    name: str
    app: str
    replicas: int
    needs: str
    root: Path
    server: str

    def __post_init__(self) -> None:
        self.checkout = self.machines.directory / self.name
        self.baseline = Baseline(self.checkout.with_suffix(".plain"), self._get_command)
        self.requests: list[tuple[asyncio.Task[Visit], asyncio.Task[Visit]]] = []
        self.restarts_s: list[float] = []
        self.pushes: list[str] = []
        self._service_port = allocate_port()
        self._service: asyncio.Server | None = None
        self._settings = {"work_s": WORK_S, "bug": "", "service": None, "database": None}
        self._sources = itertools.cycle(VISITOR_ADDRESSES)
        self._ingresses = itertools.cycle(machine.address for machine in self.machines.lab.machines)

    @property
    def capacity(self) -> float:
        """The requests for `/work` that the first replicas can serve each second."""
        return self.replicas * THREADS / WORK_S

    async def set_up(self) -> None:
        shutil.copytree(APPS_DIR / self.app, self.checkout)
        await self._provide_dependency()
        await self._run("git", "init", "--quiet", "--initial-branch=main")
        await self.mill("new", "--domain", "shop.test")
        base = f"FROM {self.machines.registry}/{self.app}:base"
        self._edit("Dockerfile", r"(?m)^FROM \S+", base)
        added = f"\\g<0>\n  replicas = {self.replicas}"
        if self.app == "spring":
            self._edit("app.mill", r"(?ms)^  health \{.*?^  \}\n", "")
            added += '\n  health { path = "/actuator/health"; deadline = "3m" }'
        if self.server != "gunicorn":
            command = json.dumps(["python3", *self._get_python_arguments(PORT)])
            self._edit("Dockerfile", r"(?ms)^CMD .*", f"CMD {command}\n")
        self._edit("app.mill", r'(?m)^service ".*', added)
        await self.mill("git", "add", self.name)
        await self._run(*self.machines.argv("git", "remote", self.name))
        result = await self.release()
        assert result.returncode == 0, result.stdout + result.stderr

    async def close(self) -> None:
        await self.baseline.close()
        await self.set_service(is_up=False)

    async def _provide_dependency(self) -> None:
        if self.needs == "service":
            await self.set_service(is_up=True)
            self._settings["service"] = [OUTSIDE_ADDRESS, self._service_port]
            mail = f"spring.mail.host={OUTSIDE_ADDRESS}\nspring.mail.port={self._service_port}\n"
            (self.checkout / "application.properties").write_text(mail)
        elif self.needs == "database":
            await self.run_sql(f'create database "{self.name}"', database="postgres")
            await self.run_sql("create table products ()")
            self._settings["database"] = {"host": OUTSIDE_ADDRESS, "database": self.name}

    def _edit(self, name: str, pattern: str, replacement: str) -> None:
        path = self.checkout / name
        path.write_text(re.sub(pattern, replacement, path.read_text()))

    def _get_command(self, port: int) -> tuple[list[str], dict[str, str]]:
        if self.app == "spring":
            java, jar = self.root / "usr/local/java/bin/java", self.root / "usr/local/shop.jar"
            options = ["-XX:TieredStopAtLevel=1", "-jar", str(jar)]
            return [str(java), *options], {"SERVER_PORT": str(port)}
        return [str(self.root / "usr/local/bin/python"), *self._get_python_arguments(port)], {}

    def _get_python_arguments(self, port: int) -> list[str]:
        if self.server == "starving":
            return ["starving_server.py", str(port), str(THREADS)]
        threads = MANY_THREADS if self.server == "many threads" else THREADS
        return ["-m", "gunicorn", f"--threads={threads}", f"--bind=0.0.0.0:{port}", "app:app"]

    async def _run(self, *command: str, check: bool = True) -> subprocess.CompletedProcess[str]:
        env = [*self.machines.env_prefix(1), "env", "-uGIT_SSL_CAINFO", "-C", str(self.checkout)]
        result = await asyncio.to_thread(self.machines.lab.run, 1, [*env, *command], TIMEOUT_S)
        assert not (check and result.returncode), f"{command}:\n{result.stdout}{result.stderr}"
        return result

    async def mill(self, *arguments: str) -> str:
        program = self.machines.argv() if self.machines.trees else forked_mill_argv()
        return (await self._run(*program, *arguments)).stdout

    # -- operations ----------------------------------------------------------------------------

    async def release(self, **settings: object) -> subprocess.CompletedProcess[str]:
        """Push new settings. The baseline switches when mill's deploy ends, even if that fails."""
        settings["version"] = len(self.pushes)
        (self.checkout / "settings.json").write_text(json.dumps(self._settings | settings))
        (self.checkout / "version.txt").write_text(str(time.time()))
        await self._run("git", "add", ".")
        identity = ("-c", "user.name=Ada", "-c", "user.email=ada@example.com")
        await self._run("git", *identity, "commit", "--message", "release")
        result, replicas = await asyncio.gather(
            self._run("git", "push", "mill", "main", check=False),
            self.baseline.start_replicas(self.checkout, self.replicas),
        )
        self.pushes.append(result.stdout + result.stderr)
        await self.baseline.switch_to(replicas)
        return result

    async def restart(self) -> None:
        _, replicas = await asyncio.gather(
            self.mill("restart", self.name),
            self.baseline.start_replicas(self.checkout, self.replicas),
        )
        await self.baseline.switch_to(replicas)

    async def add_replica(self) -> None:
        _, added = await asyncio.gather(
            self.mill("scale", f"{self.name}={self.replicas + 1}"),
            self.baseline.start_replicas(self.checkout, 1),
        )
        await self.baseline.switch_to(self.baseline.replicas + added)

    # -- faults --------------------------------------------------------------------------------

    async def set_service(self, *, is_up: bool) -> None:
        """Start or stop the outside service, which speaks just enough SMTP for a greeting."""
        if is_up:
            self._service = await asyncio.start_server(_greet, OUTSIDE_ADDRESS, self._service_port)
        elif self._service:
            self._service.close()

    async def run_sql(self, statement: str, database: str = "") -> None:
        psql = [str(find_installed_postgres() / "psql"), "-h", OUTSIDE_ADDRESS, "-U", "app"]
        await self._run(*psql, "-d", database or self.name, "-c", statement)

    async def list_allocs(self) -> list[dict]:
        via = min(self.machines.agents)
        row = await asyncio.to_thread(self.machines.get_json, via, f"services/{self.name}")
        return row["allocations"]

    @contextlib.asynccontextmanager
    async def stop_agent(self, number: int):
        agent = self.machines.agents.pop(number)
        self.machines.signal_agent(number, signal.SIGTERM)
        try:
            yield
        finally:
            assert agent.poll() == 0
            self.machines.start_agent(number)

    @contextlib.asynccontextmanager
    async def break_replicas(self, count: int, fault: str):
        """Give replicas of both sides a fault of `app.py`, or freeze them."""
        files, pids = [], []
        for alloc in (await self.list_allocs())[:count]:
            processes = self._list_processes(alloc["id"])
            files.append(Path(f"/proc/{processes[0]}/root/tmp/fault-{alloc['id']}"))
            pids += processes
        for replica in self.baseline.replicas[:count]:
            files.append(self.baseline.directory / f"fault-{replica.name}")
            pids += self._list_processes(replica.name)
        for file in files:
            file.write_text(fault)
        _send_signal(pids if fault == "frozen" else (), signal.SIGSTOP)
        try:
            yield
        finally:
            _send_signal(pids if fault == "frozen" else (), signal.SIGCONT)
            for file in files:
                file.unlink(missing_ok=True)

    def _list_processes(self, replica: str) -> list[int]:
        pids = []
        for process in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                variables = (process / "environ").read_bytes().split(b"\0")
                if f"MILL_ALLOC={replica}".encode() in variables:
                    pids.append(int(process.name))
        return pids

    # -- traffic -------------------------------------------------------------------------------

    def request(self, path: str, connection: str = "keep-alive") -> None:
        """Send the same request to mill and to the baseline."""
        host, source = f"{self.name}.shop.test", next(self._sources)
        mill = visit(Address(next(self._ingresses), 80, host), path, source, connection)
        plain = visit(Address("127.0.0.1", self.baseline.port, host), path, "127.0.0.1", connection)
        self.requests.append((asyncio.create_task(mill), asyncio.create_task(plain)))

    async def send(
        self, paths: Sequence[str], rate: float, duration_s: float, connection: str = "keep-alive"
    ) -> None:
        """Request `paths` in turn, `rate` times a second."""
        started_s = time.monotonic()
        for number in range(round(rate * duration_s)):
            self.request(paths[number % len(paths)], connection)
            await asyncio.sleep(started_s + (number + 1) / rate - time.monotonic())

    async def list_failing_ingresses(self) -> list[int]:
        """Return the machines that a load balancer would drop."""
        return [
            machine.number
            for machine in self.machines.lab.machines
            if not (
                await visit(Address(machine.address, 80, "any"), HEALTH_PATH, OUTSIDE_ADDRESS)
            ).is_right
        ]

    async def record_restarts(self) -> None:
        """Note when mill restarts a replica by itself, until cancelled."""
        seen = set()
        while True:
            await asyncio.sleep(5)
            current = {(a["id"], a["restarts"]) for a in await self.list_allocs() if a["restarts"]}
            self.restarts_s += [time.time()] * len(current - seen)
            seen |= current


def _send_signal(pids: Sequence[int], number: int) -> None:
    for pid in pids:
        with contextlib.suppress(ProcessLookupError):
            os.kill(pid, number)


async def _greet(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.closing(writer), contextlib.suppress(OSError):
        writer.write(b"220 mail\r\n")
        while line := await reader.readline():
            writer.write(b"221 bye\r\n" if line.startswith(b"QUIT") else b"250 ok\r\n")

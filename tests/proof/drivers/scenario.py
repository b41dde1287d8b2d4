"""Run what `mill new` writes for each tested setup, before and after a restart of its server.

`make soak PARTS=drivers` runs this. All programs are plain processes on loopback.
"""

from __future__ import annotations

import contextlib
import os
import re
import signal
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from reconciler.language.spec import ServiceSpec, TaskSpec, Workload
from tests.importers.helpers import env_as_text
from tests.proof.drivers.apps import APPS
from tests.proof.drivers.packages import build_environment, install_packages
from tests.proof.drivers.projects import CASES, generate_project
from tests.proof.drivers.servers import PASSWORD, TIMEOUT_S, Server, wait_until

GetServer = Callable[[str, ServiceSpec], Server]


@pytest.fixture(scope="module")
def get_server() -> Iterator[GetServer]:
    servers: dict[str, Server] = {}
    install_packages()
    with tempfile.TemporaryDirectory() as root, contextlib.ExitStack() as stack:
        Path(root).chmod(0o755)

        def get(name: str, spec: ServiceSpec) -> Server:
            if name not in servers:
                servers[name] = Server(name, spec, Path(root, name))
                stack.callback(servers[name].stop)
                servers[name].start()
                servers[name].create_account()
            return servers[name]

        yield get


class Project:
    """A generated project whose processes reach a real server."""

    def __init__(self, case: str, directory: Path, get_server: GetServer) -> None:
        self.row, server_name = CASES[case]
        self.directory = directory / "a"
        specs = generate_project(self.row, server_name, self.directory)
        (database,) = (s for s in specs.values() if isinstance(s, ServiceSpec) and s.upgrade)
        self.server = get_server(server_name, database)
        self.tasks = [spec for spec in specs.values() if isinstance(spec, TaskSpec)]
        self.workers = [s for s in specs.values() if isinstance(s, ServiceSpec) and not s.port]
        self.env = build_environment() | {"HOME": str(directory), "RAILS_ENV": "production"}
        for name, value in env_as_text(specs["a"]).items():
            address = value.replace(
                f"{database.name}:{database.port}", f"127.0.0.1:{self.server.port}"
            )
            self.env[name] = re.sub(r"<[^>]+>", PASSWORD, address)
        (self.directory / "node_modules").symlink_to(install_packages() / "node_modules")
        if self.row.language == "ruby":  # Debian's `rails` gem would need all of its frameworks
            gemfile = self.directory / "Gemfile"
            parts = 'gem "railties"\ngem "activerecord"'
            gemfile.write_text(gemfile.read_text().replace('gem "rails"', parts))

    def run(self, *command: str) -> None:
        subprocess.run(command, cwd=self.directory, env=self.env, check=True, timeout=TIMEOUT_S)

    def connect(self) -> None:
        self.run(*(("python", "app.py") if self.row.language == "python" else ("node", "index.js")))

    def migrate(self) -> None:
        for task in self.tasks:
            self.run(*task.command or ())


class Worker:
    """A worker that starts again if it exits, as under mill."""

    def __init__(self, project: Project, spec: Workload) -> None:
        self._project = project
        self._command = spec.command or ()
        self._process = self._start()

    def _start(self) -> subprocess.Popen[bytes]:
        project = self._project
        return subprocess.Popen(
            self._command, cwd=project.directory, env=project.env, start_new_session=True
        )

    def supervise(self) -> None:
        if self._process.poll() is not None:
            self.kill()
            self._process = self._start()

    def kill(self) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self._process.pid, signal.SIGKILL)
        self._process.wait()


def list_cases(kind: str) -> list[str]:
    return [case for case, (row, _) in CASES.items() if row.kind == kind]


@pytest.mark.parametrize("case", list_cases("connection"))
def test_driver_logs_in_also_as_the_first_client_after_a_restart(
    case: str, tmp_path: Path, get_server: GetServer
) -> None:
    project = Project(case, tmp_path, get_server)
    project.connect()
    project.server.restart()
    project.connect()


def test_restart_of_mysql_locks_out_a_url_without_the_option(
    tmp_path: Path, get_server: GetServer
) -> None:
    """Show that the restart above can fail a row."""
    project = Project("connection-node-mysql2-MySQL", tmp_path, get_server)
    project.connect()
    project.env["DATABASE_URL"] = project.env["DATABASE_URL"].partition("?")[0]
    project.connect()
    project.server.restart()
    with pytest.raises(subprocess.CalledProcessError):
        project.connect()


@pytest.mark.parametrize("case", list_cases("migration"))
def test_migration_creates_its_table_and_runs_again_after_a_restart(
    case: str, tmp_path: Path, get_server: GetServer
) -> None:
    project = Project(case, tmp_path, get_server)
    project.server.empty()
    project.migrate()
    project.server.restart()
    project.migrate()
    project.server.run_sql("select * from notes")


@pytest.mark.parametrize("case", list_cases("worker"))
def test_worker_runs_all_jobs_also_after_a_restart(
    case: str, tmp_path: Path, get_server: GetServer
) -> None:
    project = Project(case, tmp_path, get_server)
    app = APPS[" ".join(project.row.packages)]
    results = [project.directory / name for name in app.results]
    # django-rq has no option that brings its scheduler back sooner.
    timeout_s = 15 * 60 if "django-rq" in project.row.packages else TIMEOUT_S
    project.server.empty()
    project.migrate()

    def have_all_run() -> bool:
        for worker in workers:
            worker.supervise()
        return all(path.exists() for path in results)

    def run_jobs() -> None:
        project.run("sh", "-c", app.send)
        wait_until(
            have_all_run,
            lambda: f"not run: {[p.name for p in results if not p.exists()]}",
            timeout_s,
        )

    with contextlib.ExitStack() as stack:
        workers = [Worker(project, spec) for spec in project.workers]
        for worker in workers:
            stack.callback(worker.kill)
        run_jobs()
        project.server.restart()
        for path in results:
            path.unlink()
        run_jobs()

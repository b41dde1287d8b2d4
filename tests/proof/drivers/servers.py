"""Real database servers on loopback, with the accounts that the official images create."""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import time
from collections.abc import Callable, Sequence
from pathlib import Path

from reconciler.language.spec import ServiceSpec
from tests.proof.drivers.packages import build_environment
from tests.support.conda_programs import require_conda_program
from tests.support.ports import free_port

PASSWORD = "Secret0123456789"
TIMEOUT_S = 240
_READY_LINES = {
    "PostgreSQL": "ready to accept connections",
    "MySQL": "ready for connections. Version",
    "MongoDB": "Waiting for connections",
    "Redis": "Ready to accept connections",
}


def wait_until(
    condition: Callable[[], object], describe: Callable[[], str], timeout_s: float = TIMEOUT_S
) -> None:
    deadline = time.monotonic() + timeout_s
    while not condition():
        assert time.monotonic() < deadline, describe()
        time.sleep(0.1)


class Server:
    """A server with the command of its generated service. No probe logs in to it, because any login
    would hide what MySQL demands of the first.
    """

    def __init__(self, name: str, spec: ServiceSpec, directory: Path) -> None:
        self.name = name
        self.port = free_port()
        self._directory = directory
        self._user = "nobody" if name == "PostgreSQL" and os.getuid() == 0 else None
        self._process: subprocess.Popen[bytes] | None = None
        directory.mkdir()
        if self._user:
            shutil.chown(directory, self._user)
        self._command = self._initialize(spec.command or ())

    def _initialize(self, command: Sequence[str]) -> list[str]:
        """Create the server's files, and return its command."""
        data = str(self._directory / "data")
        port = str(self.port)
        match self.name:
            case "PostgreSQL":
                programs = max(Path("/usr/lib/postgresql").glob("*/bin"))
                (self._directory / "password").write_text(PASSWORD)
                options = "-U app -A scram-sha-256 -E UTF8 --pwfile password --no-sync"
                self._run([str(programs / "initdb"), *options.split(), data])
                address = ["-h", "127.0.0.1", "-p", port, "-k", ""]
                return [str(programs / command[0]), *command[1:], "-D", data, *address]
            case "MySQL":
                program = require_conda_program("mysqld", "8.4")
                words = [str(program), "--no-defaults", "--user=root", f"--datadir={data}"]
                words += ["--skip-name-resolve", "--performance-schema=0", "--mysqlx=0"]
                words += ["--innodb-redo-log-capacity=8M", *command]
                self._run([*words, "--initialize-insecure"])
                account = self._directory / "account.sql"
                account.write_text(
                    f"create user if not exists root@'%' identified by '{PASSWORD}';\n"
                    "grant all on *.* to root@'%';\n"
                )
                address = ["--bind-address=127.0.0.1", f"--port={port}", f"--socket={data}/socket"]
                return [*words, *address, f"--init-file={account}"]
            case "MongoDB":
                Path(data).mkdir()
                options = f"--auth --bind_ip 127.0.0.1 --port {port} --nounixsocket --dbpath"
                return [str(require_conda_program("mongod")), *options.split(), data]
            case _:
                return [*command[:-1], f"{command[-1]} --bind 127.0.0.1 --port {port}"]

    def _run(self, command: list[str]) -> None:
        subprocess.run(command, cwd=self._directory, user=self._user, check=True)

    def start(self) -> None:
        log = self._directory / "log"
        with log.open("w") as output:
            process = self._process = subprocess.Popen(
                self._command,
                cwd=self._directory,
                env={"PATH": "/usr/bin:/bin", "REDIS_PASSWORD": PASSWORD},
                user=self._user,
                stdout=output,
                stderr=output,
            )
        ready = _READY_LINES[self.name]
        wait_until(lambda: ready in log.read_text() or process.poll() is not None, log.read_text)
        assert process.poll() is None, log.read_text()

    def stop(self) -> None:
        if self._process is None:
            return
        self._process.send_signal(signal.SIGINT if self.name == "PostgreSQL" else signal.SIGTERM)
        try:
            self._process.wait(TIMEOUT_S)
        finally:
            self._process.kill()

    def restart(self) -> None:
        self.stop()
        self.start()

    def create_account(self) -> None:
        """Do what the official image's entrypoint does once the server runs."""
        if self.name == "MongoDB":
            self._run_python(
                f"import pymongo; pymongo.MongoClient('127.0.0.1', {self.port}).admin.command("
                f"'createUser', 'app', pwd='{PASSWORD}', roles=['root'])"
            )
        self.empty()

    def empty(self) -> None:
        """Remove the tables or the jobs of earlier tests."""
        force = " with (force)" if self.name == "PostgreSQL" else ""
        if self.name == "Redis":
            address = f"'127.0.0.1', {self.port}, password='{PASSWORD}'"
            self._run_python(f"import redis; redis.Redis({address}).flushall()")
        elif self.name in ("PostgreSQL", "MySQL"):
            self.run_sql(f"drop database if exists app{force}", "create database app", database="")

    def run_sql(self, *statements: str, database: str = "app") -> None:
        login = f"host='127.0.0.1', port={self.port}, password='{PASSWORD}', autocommit=True"
        if self.name == "PostgreSQL":
            driver = "psycopg"
            login += f", user='app', dbname='{database or 'postgres'}'"
        else:
            driver = "pymysql"
            login += f", user='root', database='{database}'"
        self._run_python(
            f"import {driver}; cursor = {driver}.connect({login}).cursor()\n"
            f"for statement in {statements!r}: cursor.execute(statement)"
        )

    def _run_python(self, code: str) -> None:
        subprocess.run(["python", "-c", code], env=build_environment(), check=True)

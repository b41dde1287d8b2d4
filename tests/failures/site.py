"""A `mill dev` cluster that a scenario operates as a user does: with `mill`, git and HTTP."""

from __future__ import annotations

import contextlib
import gzip
import itertools
import json
import os
import re
import shlex
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import httpx

from reconciler.dev.cluster import find_node_pids
from tests.support.ports import free_base_port
from tests.support.wait import raise_priority

Row = dict[str, Any]
HOST = "app.example.com"
MILL = str(Path(sys.executable).with_name("mill"))
CLIENTS = itertools.cycle(["198.51.100.1", "198.51.100.2", "198.51.100.3"])
TIMEOUT_S = 180.0
POLL_INTERVAL_S = 0.5


def wait_for[T](
    condition: Callable[[], T], describe: Callable[[], object] = str, timeout_s: float = TIMEOUT_S
) -> T:
    """Poll until `condition` returns a true value. A failed request counts as false."""
    deadline = time.monotonic() + timeout_s
    while time.monotonic() < deadline:
        with contextlib.suppress(httpx.HTTPError):
            if result := condition():
                return result
        time.sleep(POLL_INTERVAL_S)
    raise TimeoutError(f"not within {timeout_s:g} s: {describe()}")


class Site:
    """A running cluster in `directory`. In manifests, `REG` stands for the registry.

    Requests and commands go to the node `via`.
    """

    def __init__(
        self, directory: Path, registry: str, nodes: int, env: Mapping[str, str] | None = None
    ) -> None:
        self.directory, self.registry = directory, registry
        self.nodes = [f"node-{number}" for number in range(1, nodes + 1)]
        self.via = self.nodes[0]
        self._base_port = free_base_port(nodes)
        self._env = {**os.environ, "HOME": str(directory), "GIT_CONFIG_NOSYSTEM": "1"}
        self._dev_env = {**self._env, **(env or {})}
        self._http = httpx.Client(trust_env=False, timeout=30)
        self._host_alarms: set[str] = set()

    @contextlib.contextmanager
    def running(self) -> Iterator[Site]:
        output = self.directory / "dev.out"
        options = ["--nodes", str(len(self.nodes)), "--base-port", str(self._base_port)]
        with output.open("w") as file:
            dev = subprocess.Popen(
                [MILL, "dev", *options, "--cpu", "4", "--memory", "4G"],
                env=self._dev_env,
                cwd=self.directory,
                stdout=file,
                stderr=file,
            )
        try:
            wait_for(lambda: "ready" in output.read_text() or dev.poll(), output.read_text, 300)
            assert dev.poll() is None, output.read_text()
            for node in self.nodes:
                raise_priority(self.pid(node))
            # The test machine's own problems, such as a small disk, are not the scenario's.
            self._host_alarms = {
                row["id"] for row in self.alarms() if row["kind"] in ("disk", "memory", "machine")
            }
            yield self
        finally:
            self._http.close()
            dev.send_signal(signal.SIGINT)
            dev.send_signal(signal.SIGTERM)  # the second signal kills the containers
            dev.wait(TIMEOUT_S)
            self.run("dev", "--reset", "--volumes")

    # -- commands ----------------------------------------------------------------------------------

    def start(self, *words: str) -> subprocess.Popen[str]:
        """Start a `mill` command, with standard error joined to standard output."""
        server = {"MILL_ADDRESS": self._api_url, "MILL_TOKEN": self._token}
        return subprocess.Popen(
            [MILL, *words],
            env=self._env if words[0] == "dev" or self.via == "node-1" else self._env | server,
            cwd=self.directory,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )

    def run(self, *words: str, stdin: str = "") -> tuple[int, str]:
        """Run a `mill` command, and return its exit code and output."""
        with self.start(*words) as process:
            try:
                output, _ = process.communicate(stdin, 2 * TIMEOUT_S)
            finally:
                process.kill()
        return process.returncode, output

    def mill(self, *words: str, stdin: str = "") -> str:
        """Run a `mill` command that must succeed."""
        code, output = self.run(*words, stdin=stdin)
        assert code == 0, f"mill {shlex.join(words)} exited with {code}:\n{output}"
        return output

    def run_in(self, service: str, script: str) -> str:
        """Run a script in a container of `shell_workload`, and return its output."""
        words = ("/bin/busybox", "sh", "-c", f"B=/bin/busybox; {script}")
        return self.mill("exec", service, "--", *words).partition("\n")[2]  # after the heading

    def write_manifest(self, manifest: str) -> str:
        (self.directory / "app.mill").write_text(manifest.replace("REG", self.registry))
        return "app.mill"

    def deploy(self, manifest: str, *options: str) -> str:
        return self.mill("deploy", self.write_manifest(manifest), *options)

    def fail_to_deploy(self, manifest: str) -> str:
        code, output = self.run("deploy", self.write_manifest(manifest))
        assert code != 0, output
        return output

    def push(self, manifest: str, **files: str) -> None:
        """Commit a manifest to the repository of the source `shop`, which the first call adds."""
        repository = self.directory / "shop"
        is_new = not repository.exists()
        repository.mkdir(exist_ok=True)
        for name, text in {"app.mill": manifest, **files}.items():
            (repository / name).write_text(text.replace("REG", self.registry))
        git = ["git", "-c", "user.name=Test", "-c", "user.email=test@example.com"]
        for words in ["init -q -b main"] * is_new + ["add -A", "commit -q --allow-empty -m change"]:
            subprocess.run([*git, *words.split()], cwd=repository, env=self._env, check=True)
        if is_new:
            self.mill("git", "add", "shop", f"file://{repository}", "--poll", "1s")

    # -- observations ------------------------------------------------------------------------------

    @property
    def _token(self) -> str:
        path = self.directory / ".mill-dev/dev.json"
        return json.loads(path.read_text())["token"] if path.exists() else ""

    @property
    def _api_url(self) -> str:
        return f"http://127.0.0.1:{self.port(self.via, 0)}"

    def port(self, node: str, offset: int) -> int:
        """Return a node's port: 0 is its API, 4 its HTTP ingress and 5 its HTTPS ingress."""
        return self._base_port + 10 * self.nodes.index(node) + offset

    def pid(self, node: str) -> int:
        (pid,) = find_node_pids(str(self.directory.resolve() / ".mill-dev" / node / "node.json"))
        return pid

    def api(self, path: str) -> Row:
        headers = {"authorization": f"Bearer {self._token}"}
        response = self._http.get(f"{self._api_url}/v1/{path}", headers=headers)
        return response.raise_for_status().json()

    def get(self, path: str = "/", host: str = HOST) -> httpx.Response:
        """Send a request to the ingress, through a proxy that has several clients."""
        url = f"http://127.0.0.1:{self.port(self.via, 4)}{path}"
        return self._http.get(url, headers={"host": host, "x-forwarded-for": next(CLIENTS)})

    def is_serving(self, version: str, host: str = HOST) -> bool:
        response = self.get(host=host)
        return response.status_code == 200 and version in re.findall(r"\w+", response.text)

    def wait_until_serving(self, version: str, host: str = HOST) -> None:
        wait_for(lambda: self.is_serving(version, host), self.alarms)

    def allocations(self, service: str) -> list[Row]:
        rows = self.api("services")["services"]
        return [alloc for row in rows if row["name"] == service for alloc in row["allocations"]]

    def events(self, kind: str, service: str) -> list[Row]:
        """Return the cluster events of one kind about a service's allocations."""
        rows = (row["data"] | {"at": row["at"]} for row in self.api("events?limit=2000")["events"])
        return [
            row
            for row in rows
            if row.get("kind") == kind and row["subject"].rpartition("-")[0] == service
        ]

    def wait_for_source(self, status: str, reason: str = "") -> Row:
        def find() -> Row | None:
            row = self.api("sources/shop")
            return row if row["status"] == status and reason in json.dumps(row) else None

        return wait_for(find, lambda: self.api("sources/shop"))

    def alarms(self) -> list[Row]:
        return [row for row in self.api("alarms")["alarms"] if row["id"] not in self._host_alarms]

    def wait_for_alarm(
        self, id_prefix: str, cause: str = "", also: Collection[str] = (), timeout_s: float = 180
    ) -> Row:
        """Wait for the alarm whose text names `cause`, and check that no other names a cause.

        `also` has the id prefixes of other alarms that are true.
        """

        def find() -> Row | None:
            alarms = self.alarms()
            for alarm in alarms:
                if alarm["id"].startswith(id_prefix) and cause in alarm["what"]:
                    roots = [row for row in alarms if not row["cause"]]
                    false = [row for row in roots if not row["id"].startswith((id_prefix, *also))]
                    assert not false, f"false alarms beside {alarm['id']}: {false}"
                    return alarm
            return None

        return wait_for(find, lambda: f"no {id_prefix} for {cause!r}: {self.alarms()}", timeout_s)

    def follow_advice(self, alarm: Row) -> str:
        """Run the alarm's suggested command exactly as it is printed."""
        program, *words = shlex.split(alarm["line"])
        assert program == "mill", alarm
        return self.mill(*words)

    def wait_for_no_alarms(self) -> None:
        wait_for(lambda: not self.alarms(), self.alarms)

    def reset(self) -> None:
        """Remove what a scenario has added, and check that no alarm is left."""
        self.via = self.nodes[0]
        for source in self.api("sources")["sources"]:
            self.mill("git", "remove", source["name"])
        subprocess.run(["rm", "-rf", "shop"], cwd=self.directory, check=True)
        self.deploy("", "--prune", "--yes", "--allow-empty")
        for volume in self.api("volumes")["volumes"]:
            self.mill("volume", "delete", volume["name"], "--yes")
        if self.api("store").get("location"):
            self.mill("volume", "store", "--unset")
        self.wait_for_no_alarms()

    def print_logs(self) -> None:
        for node in self.nodes:
            lines = (self.directory / ".mill-dev" / node / "node.log").read_text().splitlines()
            print(f"-- {node}", *(line[:400] for line in lines[-15:]), sep="\n")


class HttpReceiver(ThreadingHTTPServer):
    """An HTTP server that keeps the requests which it accepts. It answers with `status`."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _ReceiverHandler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.status = 200
        self.bodies: list[bytes] = []
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()

    def __exit__(self, *_: object) -> None:
        self.shutdown()
        self.server_close()


class _ReceiverHandler(BaseHTTPRequestHandler):
    server: HttpReceiver

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers.get("content-length", 0)))
        if (status := self.server.status) == 200:
            is_compressed = self.headers.get("content-encoding") == "gzip"
            self.server.bodies.append(gzip.decompress(body) if is_compressed else body)
        self.send_response(status)
        self.send_header("content-length", "0")
        self.end_headers()

    do_GET = do_POST

    def log_message(self, *_: object) -> None:
        pass


def web_service(tag: str = "v1", extra: str = "", name: str = "web", host: str = HOST) -> str:
    """Return a service of the test server (tests/images/server.c) with a route."""
    return f"""service "{name}" {{
  image = "REG/web:{tag}"
  port = 3000; cpu = 0.05; memory = "64M"
  health {{ path = "/health"; interval = "1s"; deadline = "20s" }}
  route "{host}" {{ }}
  {extra}
}}
"""


def shell_workload(name: str, script: str, extra: str = "", kind: str = "service") -> str:
    """Return a service or task that runs a script in busybox. `$B` is the program."""
    command = json.dumps(["-c", f"B=/bin/busybox; {script}"])
    return f"""{kind} "{name}" {{
  image = "REG/box:v1"
  cpu = 0.05; memory = "64M"
  command = {command}
  {extra}
}}
"""

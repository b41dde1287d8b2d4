"""A single server with ten routed services, run by mill or by Docker Swarm with Caddy.

Each server is a machine of its own lab (`tests/machines/lab.py`), and its visitors come from the
lab's hub. Both run the same program in their containers, and route plain HTTP by host name.
"""

from __future__ import annotations

import contextlib
import http.client
import json
import os
import re
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Protocol
from unittest.mock import patch

import httpx

from bench.processes import list_children
from bench.swarm import (
    SwarmUnavailableError,
    install_docker,
    pack_executables,
    remove_cgroups,
    start_engine,
)
from reconciler.net.socket_handover import create_ipv4_socket_in_netns
from tests.git.git_fixtures import GitWorkTree
from tests.images.compile import compile_server
from tests.images.libraries import list_libraries
from tests.machines.cluster import LabCluster, lab_cluster, read_command_line
from tests.machines.lab import Lab

SERVICES = tuple(f"app{number}" for number in range(10))
PORT = 3000
MEMORY_LIMIT_MIB = 64
TIMEOUT_S = 120.0
"""The limit for starting or stopping a server."""
REQUEST_TIMEOUT_S = 1.0
POLL_INTERVAL_S = 0.1
SERVICE_PROGRAM = "server"
SWARM_NAME = "Docker Swarm with Caddy"

MILL_SERVICE = """
service "{name}" {{
  image = "REG/web:v1"
  port = {port}; cpu = 0.1; memory = "{memory_mib}M"
  health {{ path = "/health" }}
  route "{name}.example.com" {{ path = "/" }}
}}
"""
GIT_SERVER_CODE = """
import pathlib, sys
from tests.git.git_fixtures import GitServer
print(GitServer(pathlib.Path(sys.argv[1])).url_for_directory("app"), flush=True)
"""
CADDY_SITE = "http://{name}.example.com {{\n  reverse_proxy {name}:{port}\n}}\n"


class Server(Protocol):
    """A server that can be rebooted and inspected."""

    lab: Lab

    def shut_down(self) -> None:
        """Stop the server as systemd does at a shutdown, and wait until it has stopped."""

    def power_off(self) -> None:
        """Remove the processes, mounts and network settings that a reboot would remove."""

    def start(self) -> None:
        """Start the server's daemon, without waiting for it."""

    def list_processes(self) -> dict[int, str]:
        """Return the name of each of the server's processes by PID, including the services'."""


class MillServer:
    """A node that `mill init` created, and that `mill agent` runs."""

    def __init__(self, cluster: LabCluster) -> None:
        self.cluster, self.lab = cluster, cluster.lab
        self._systemctl = cluster.directory / "bin" / "systemctl"
        self._git_server_pid = 0

    def create(self, from_git: bool = False) -> None:
        """Create the node, and deploy the services."""
        self._systemctl.parent.mkdir()
        with self._systemctl_on_path():
            self.cluster.init(1)
        manifest = "".join(
            MILL_SERVICE.format(name=name, port=PORT, memory_mib=MEMORY_LIMIT_MIB)
            for name in SERVICES
        )
        if from_git:
            self._deploy_from_git(manifest.replace("REG", self.cluster.registry))
        else:
            self.cluster.deploy_successfully(1, manifest)

    def _deploy_from_git(self, manifest: str) -> None:
        root, log = self.cluster.directory / "git", self.cluster.directory / "git.log"
        root.mkdir()
        GitWorkTree(root / "app").commit({"app.mill": manifest})
        argv = [sys.executable, "-c", GIT_SERVER_CODE, str(root)]
        self._git_server_pid = self.lab.spawn(1, argv, log).pid
        self.cluster.wait_until(lambda: log.read_text().endswith("/app\n"))
        self.cluster.mill(1, "git", "add", "prod", log.read_text().strip())

    def stop_agent(self) -> None:
        """Stop only the agent, as `systemctl stop mill` does."""
        self.cluster.signal_agent(1, signal.SIGTERM)
        if code := self.cluster.agents[1].wait(TIMEOUT_S):
            raise RuntimeError(f"the agent exited with {code}: {self.cluster.agent_log(1)[-2000:]}")

    def shut_down(self) -> None:
        # The agent asks systemd whether the whole machine is shutting down.
        self._systemctl.write_text("#!/bin/sh\necho stopping\n")
        self._systemctl.chmod(0o755)
        self.stop_agent()
        self._systemctl.unlink()
        if remaining := self.cluster.containers(1):
            raise RuntimeError(f"the shutdown left containers running: {', '.join(remaining)}")

    def power_off(self) -> None:
        self.cluster.power_off(1)
        _reset_network(self.lab)

    def start(self) -> None:
        with self._systemctl_on_path():
            self.cluster.start_agent(1)

    def list_processes(self) -> dict[int, str]:
        names = name_processes(self.cluster.processes(1))
        names.pop(self._git_server_pid, None)
        return {pid: name for pid, name in names.items() if not name.startswith("git")}

    def _systemctl_on_path(self) -> contextlib.AbstractContextManager[object]:
        """Return a context in which a new agent inherits the directory of the fake systemctl."""
        return patch.dict(os.environ, PATH=f"{self._systemctl.parent}:{os.environ['PATH']}")


@contextlib.contextmanager
def mill_server(
    directory: Path, images: Path, tree: Path | None = None, *, from_git: bool = False
) -> Iterator[MillServer]:
    """Yield a mill server with the services. It runs the code in `tree`, or this checkout."""
    with lab_cluster(1, directory, images, fork_cli=True) as cluster:
        cluster.agent_nice = 0  # the same priority as dockerd
        if tree is not None:
            cluster.trees[1] = tree
        server = MillServer(cluster)
        server.create(from_git)
        yield server


class SwarmServer:
    """A single-node swarm. Caddy is one of its services, and reaches the others by their names.

    Two settings favour Swarm: its services have no health check, which would delay their start by
    one interval, and they restart without the default delay of 5 s.
    """

    def __init__(self, lab: Lab, directory: Path, client: httpx.Client) -> None:
        self.lab, self._directory, self._client = lab, directory, client
        self._cgroup = f"/mill-bench-{lab.id}"
        self._engine: subprocess.Popen[bytes] | None = None

    def create(self) -> None:
        """Start the engine, and create the swarm and its services."""
        self.start()
        wait_until(self._is_engine_ready, "dockerd to start")
        address = self.lab.machine(1).address
        self._post("/swarm/init", {"ListenAddr": f"{address}:2377", "AdvertiseAddr": address})
        self._post("/networks/create", {"Name": "apps", "Driver": "overlay"})
        app_image = self._import_image({"server": compile_server()})
        for name in SERVICES:
            container = {
                "Image": app_image,
                "Command": ["/server"],
                "Env": [f"PORT={PORT}", f"MILL_SERVICE={name}"],
            }
            self._create_service(name, container, {"MemoryBytes": MEMORY_LIMIT_MIB << 20})
        sites = "".join(CADDY_SITE.format(name=name, port=PORT) for name in SERVICES)
        container = {
            "Image": self._import_image(_read_caddy_files() | {"Caddyfile": sites.encode()}),
            "Command": ["/caddy", "run", "--config", "/Caddyfile"],
        }
        port = {"TargetPort": 80, "PublishedPort": 80, "PublishMode": "host"}
        self._create_service("caddy", container, {}, port)

    def shut_down(self) -> None:
        assert self._engine is not None
        (dockerd,) = (pid for pid, name in self.list_processes().items() if name == "dockerd")
        os.kill(dockerd, signal.SIGTERM)
        self._engine.wait(TIMEOUT_S)

    def power_off(self) -> None:
        self.kill()
        shutil.rmtree(self._directory / "exec")  # A real server has it in /run.
        _reset_network(self.lab)

    def start(self) -> None:
        self._engine = start_engine(self._directory, self._cgroup, self.lab.machine(1).netns)

    def list_processes(self) -> dict[int, str]:
        assert self._engine is not None
        (init,) = list_children(self._engine.pid)  # the shell that stands in for systemd
        pids = list_children(init)
        for pid in pids:
            pids += list_children(pid)
        return name_processes(pids)

    def kill(self) -> None:
        """Kill the engine with everything in its PID namespace."""
        if self._engine is not None:
            self._engine.kill()
            self._engine.wait()
        remove_cgroups(self._cgroup)

    def _create_service(
        self, name: str, container: dict[str, Any], limits: dict[str, int], *ports: dict[str, Any]
    ) -> None:
        task = {
            "ContainerSpec": container,
            "Resources": {"Limits": limits},
            "RestartPolicy": {"Condition": "any", "Delay": 0},
            "Networks": [{"Target": "apps"}],
        }
        # Virtual IPs and the routing mesh need IPVS, which not every kernel has.
        endpoint = {"Mode": "dnsrr", "Ports": ports}
        spec = {"Name": name, "TaskTemplate": task, "EndpointSpec": endpoint}
        self._post("/services/create", spec)

    def _import_image(self, files: dict[str, bytes]) -> str:
        """Import an image and return its id, which avoids any registry lookup."""
        response = self._client.post("/images/create?fromSrc=-", content=pack_executables(files))
        if (image := re.search(r"sha256:[0-9a-f]{64}", response.text)) is None:
            raise SwarmUnavailableError(f"cannot import an image: {response.text.strip()}")
        return image[0]

    def _post(self, path: str, body: object) -> None:
        response = self._client.post(path, json=body)
        if response.is_error:
            raise SwarmUnavailableError(f"POST {path}: {response.text.strip()}")

    def _is_engine_ready(self) -> bool:
        assert self._engine is not None
        if self._engine.poll() is not None:
            raise SwarmUnavailableError("dockerd has exited")
        with contextlib.suppress(httpx.TransportError):
            return self._client.get("/_ping").is_success
        return False


@contextlib.contextmanager
def swarm_server(directory: Path) -> Iterator[SwarmServer]:
    """Yield a Swarm server whose services may still be starting."""
    install_docker()
    transport = httpx.HTTPTransport(uds=str(directory / "s"))
    with (
        Lab(1) as lab,
        httpx.Client(base_url="http://engine/v1.41", transport=transport, timeout=TIMEOUT_S) as api,
    ):
        server = SwarmServer(lab, directory, api)
        try:
            server.create()
            yield server
        except (SwarmUnavailableError, TimeoutError) as error:
            lines = (directory / "log").read_text(errors="replace").splitlines()
            problems = [line for line in lines if "level=info" not in line]
            error.add_note("\n".join(("dockerd's last warnings and errors:", *problems[-10:])))
            raise
        finally:
            server.kill()


class ServiceClient:
    """Requests one service's page from outside the server."""

    def __init__(self, server: Server, service: str, *, keep_alive: bool = False) -> None:
        self._hub, self._address = server.lab.machine(0).netns, server.lab.machine(1).address
        self._service, self._keep_alive = service, keep_alive
        self._connection = http.client.HTTPConnection(f"{service}.example.com")
        self._connection.auto_open = 0  # It would connect from the host's network.

    def request_page(self) -> str:
        """Send one request without retries. Return why it failed, or "" if the service answered."""
        connection = self._connection
        try:
            if connection.sock is None:
                connection.sock = create_ipv4_socket_in_netns(self._hub, socket.SOCK_STREAM)
                connection.sock.settimeout(REQUEST_TIMEOUT_S)
                connection.sock.connect((self._address, 80))
            connection.request("GET", "/")
            response = connection.getresponse()
            body = response.read()
        except (OSError, http.client.HTTPException) as error:
            self.close()
            return type(error).__name__
        if not self._keep_alive:
            self.close()
        if response.status != 200:
            return f"status {response.status}"
        return "" if body.startswith(f"service={self._service} ".encode()) else "wrong page"

    def close(self) -> None:
        self._connection.close()


def wait_until_serving(server: Server) -> None:
    """Wait until each service has answered a request."""
    for name in SERVICES:
        client = ServiceClient(server, name)
        wait_until(lambda: not client.request_page(), f"{name} to respond")  # noqa: B023


def wait_until(condition: Callable[[], bool], subject: str) -> None:
    """Poll `condition` until it is true. Raises TimeoutError, which names the awaited `subject`."""
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(f"waited {TIMEOUT_S:.0f} s for {subject}")
        time.sleep(POLL_INTERVAL_S)


def _reset_network(lab: Lab) -> None:
    """Remove the firewall rules and the interfaces that a server has added to its machine."""
    lab.run(1, ["nft", "flush", "ruleset"]).check_returncode()
    for link in json.loads(lab.run(1, ["ip", "-json", "link"]).stdout):
        if link["ifname"] not in ("lo", "eth0"):
            lab.run(1, ["ip", "link", "delete", link["ifname"]])  # Its peer's removal may be first.


def _read_caddy_files() -> dict[str, bytes]:
    """Return the installed Caddy and its shared libraries, by their paths in an image."""
    caddy = shutil.which("caddy")
    if caddy is None:
        raise SwarmUnavailableError("caddy is not installed; `make bench` installs it")
    libraries = {str(path)[1:]: path.read_bytes() for path in list_libraries(Path(caddy))}
    return {"caddy": Path(caddy).read_bytes(), **libraries}


def name_processes(pids: list[int]) -> dict[int, str]:
    """Return each process's program, or its module if that is Python. Omits exited processes."""
    names = {}
    for pid in pids:
        if argv := read_command_line(pid).split():
            modules = [word for word in argv if word.startswith("reconciler.")]
            names[pid] = modules[-1] if modules else Path(argv[0]).name
    return names

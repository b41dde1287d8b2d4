"""A cluster of lab machines, each with the `mill` CLI, an agent and a registry.

The behaviour under test goes through the CLI, from the machine's own network. Setup and inspection
use the API, because each `mill` call starts Python. All registries serve one image directory on the
same loopback port.
"""

from __future__ import annotations

import asyncio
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
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from reconciler.api.token_formats import derive_root_token
from reconciler.machine.installation import NodeInstallation, find_agent_pid
from reconciler.machine.join_and_leave import purge_node
from reconciler.net.netns import run_in_namespace
from reconciler.net.socket_handover import create_ipv4_socket_in_netns
from reconciler.util.processes import iter_command_lines
from tests.images.build import publish_demo_images
from tests.images.compile import HOST_ARCH
from tests.images.registry import local_registry
from tests.machines.lab import Lab
from tests.support.cli_fork_server import forked_mill_argv
from tests.support.wait import NICE, poll_interval_s, raise_priority

ROOT = Path(__file__).resolve().parents[2]
WAIT_TIMEOUT_S = 90.0


class MachineCommandError(Exception):
    """A command or API request on a lab machine failed unexpectedly."""


@dataclass
class LabCluster:
    """Lab machines that run mill nodes. Machine K is `node-K`, with its data in `K/`."""

    lab: Lab
    directory: Path
    registry: str
    agents: dict[int, subprocess.Popen[bytes]] = field(default_factory=dict)
    initialized: set[int] = field(default_factory=set)
    use_ip_netns_exec: bool = False
    """If set, commands run through `ip netns exec`, which hides the cgroups, and share one home."""
    trees: dict[int, Path] = field(default_factory=dict)
    """The mill source tree of each machine that does not run this checkout."""
    agent_nice: int = NICE
    """The nice value of the agents that start from now on."""
    agent_prefix: list[str] = field(default_factory=list)
    """A command that executes each agent that starts from now on."""
    fork_cli: bool = False
    """If set, `run_mill` saves the CLI's start-up time with `tests.support.cli_fork_server`."""

    def data_dir(self, number: int) -> Path:
        """Return a node's data directory."""
        return self.directory / str(number)

    def installation(self, number: int) -> NodeInstallation:
        """Return a node's installation, which locates its files."""
        return NodeInstallation(self.data_dir(number))

    def argv(self, *args: str) -> list[str]:
        """Return the command line for `mill ARGS`."""
        return [sys.executable, "-m", "reconciler.cli.main", *args]

    def env_prefix(self, number: int) -> list[str]:
        """Return the command prefix that sets a machine's home directory and source tree."""
        home = self.directory / ("home" if self.use_ip_netns_exec else f"home-{number}")
        home.mkdir(exist_ok=True)
        netns_exec = (
            ["ip", "netns", "exec", self.lab.machine(number).name] if self.use_ip_netns_exec else []
        )
        tree = self.trees.get(number, ROOT)
        return [
            *netns_exec,
            "env",
            "-C",
            str(tree),
            f"HOME={home}",
            f"PYTHONPATH={tree}",
            "NO_COLOR=1",
        ]

    def run_mill(
        self, number: int, *args: str, stdin: str = "", timeout_s: float = 150.0
    ) -> subprocess.CompletedProcess[str]:
        """Run `mill ARGS` on a machine and wait for it to exit."""
        mill = self.argv(*args)
        # These two commands execute themselves again to leave the mounts of `ip netns exec`.
        may_exec = self.use_ip_netns_exec and not {"agent", "leave"}.isdisjoint(args)
        if self.fork_cli and self.trees.get(number, ROOT) == ROOT and not may_exec:
            mill = [*forked_mill_argv(), *args]
        argv = self.lab.machine(number).command([*self.env_prefix(number), *mill])
        return subprocess.run(
            argv, capture_output=True, text=True, timeout=timeout_s, check=False, input=stdin
        )

    def mill(self, number: int, *args: str, stdin: str = "", timeout_s: float = 150.0) -> str:
        """Run `mill ARGS` and return its output. Raises MachineCommandError if it fails."""
        result = self.run_mill(number, *args, stdin=stdin, timeout_s=timeout_s)
        if result.returncode:
            raise MachineCommandError(
                f"mill {' '.join(args)} on {number}: {result.returncode}\n"
                f"{result.stdout}{result.stderr}"
            )
        return result.stdout

    def mill_json(self, number: int, *args: str) -> Any:
        """Run `mill ARGS --json` and return the parsed output."""
        return json.loads(self.mill(number, *args, "--json"))

    # -- nodes -----------------------------------------------------------------------------

    def init(self, number: int = 1, *extra_args: str, name: str = "") -> None:
        """Bootstrap the cluster on a machine and start its agent."""
        self.initialized.add(number)
        self.mill(
            number,
            "init",
            "--data",
            str(self.data_dir(number)),
            "--name",
            name or f"node-{number}",
            "--advertise",
            self.lab.machine(number).address,
            *extra_args,
        )
        self.start_agent(number)
        self.wait_until(lambda: bool(self.get_json(number, "status")))

    def join(self, number: int, via: int = 1, token: str = "") -> None:
        """Join a machine to the cluster and start its agent."""
        text = token or self.create_join_token(via)
        self.initialized.add(number)
        self.mill(
            number,
            "join",
            self.lab.machine(via).address,
            "--token",
            text,
            "--data",
            str(self.data_dir(number)),
            "--name",
            f"node-{number}",
            "--advertise",
            self.lab.machine(number).address,
        )
        self.start_agent(number)

    def create_join_token(self, via: int = 1) -> str:
        body, code = self.api(via, "/v1/tokens", {"join": True}, "POST")
        assert code < 300, body
        return str(body["token"])

    def form_cluster(self, count: int) -> None:
        """Form a cluster of the first `count` machines, and wait until all are ready."""
        self.init(1)
        for number in range(2, count + 1):
            self.join(number)
        self.wait_until(
            lambda: self.is_ready(set(range(1, count + 1)), voters=1 if count < 3 else 3)
        )

    def start_agent(self, number: int, *extra_args: str) -> None:
        """Start a node's agent."""
        args = self.argv("agent", "--data", str(self.data_dir(number)), *extra_args)
        log = self.directory / f"agent-{number}.log"
        argv = [*self.agent_prefix, *self.env_prefix(number), *args]
        self.agents[number] = self.lab.spawn(number, argv, log)
        raise_priority(self.agents[number].pid, self.agent_nice)

    def kill_agent(self, number: int) -> None:
        """Kill the agent with SIGKILL. The processes that it started keep running."""
        self.signal_agent(number, signal.SIGKILL)
        self.agents.pop(number).wait(30)

    def power_off(self, number: int) -> None:
        """Simulate a power failure: remove the machine's processes, namespaces and files
        in /run.
        """
        tag, data = self.installation(number).resource_name_tag, str(self.data_dir(number))
        process = self.agents.pop(number)
        for pid in self.processes(number):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
        process.wait(30)
        state = Path(data, "containerd/state").resolve()
        directories = f"{data}/", f"{state}/", f"/run/mill-{tag}/"
        for mount in sorted(_mounts_below(*directories), reverse=True):
            # A containerd that briefly outlived its shim may be unmounting it too.
            subprocess.run(["umount", "--lazy", mount], check=False)
        assert not _mounts_below(*directories)
        if not state.is_relative_to(data):  # It is in memory.
            shutil.rmtree(state)
        for path in Path("/run/netns").glob(f"mill-{tag}-*"):
            subprocess.run(["ip", "netns", "delete", path.name], check=True)
        shutil.rmtree(f"/run/mill-{tag}")
        self.lab.run(number, ["nft", "flush", "ruleset"])

    def processes(self, number: int) -> list[int]:
        """Return the PIDs of the node's processes and containers, excluding the registry."""
        tag = self.installation(number).resource_name_tag
        names = [
            self.lab.machine(number).netns,
            *map(str, Path("/run/netns").glob(f"mill-{tag}-*")),
        ]
        inodes = {Path(name).stat().st_ino for name in names}
        pids = set(_pids_matching(f"mill-{tag}"))
        for entry in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                if (entry / "ns" / "net").stat().st_ino in inodes:
                    pids.add(int(entry.name))
        return sorted(pid for pid in pids if "docker-registry" not in read_command_line(pid))

    def signal_agent(self, number: int, signum: signal.Signals) -> None:
        """Send a signal to a machine's agent."""
        os.kill(self.agent_process_id(number), signum)

    def agent_process_id(self, number: int) -> int:
        """Return the PID of a machine's agent, which must be running."""
        pid = find_agent_pid(self.installation(number))
        assert pid is not None, f"no agent on {number}: {self.agent_log(number)[-2000:]}"
        return pid

    def agent_log(self, number: int) -> str:
        """Return the log output of a machine's agent."""
        log = self.directory / f"agent-{number}.log"
        return log.read_text(errors="replace") if log.exists() else ""

    # -- inspection --------------------------------------------------------------------------------

    def nodes(self, via: int = 1) -> dict[str, Any]:
        """Return the nodes by name, as reported by machine `via`."""
        return {row["name"]: row for row in self.get_json(via, "nodes")["nodes"]}

    def dns_address(self, number: int) -> str:
        """Return a node's DNS address. A node that rejoined has a new number in the cluster."""
        return f"10.77.{self.installation(number).load_config().local_peer.number}.1"

    def leader(self, via: int = 1) -> int:
        """Return the leader's machine number, or 0 if there is no leader."""
        leaders = [name for name, row in self.nodes(via).items() if row["leader"]]
        return int(leaders[0].removeprefix("node-")) if leaders else 0

    def is_ready(self, numbers: set[int], voters: int, via: int = 1) -> bool:
        """Return True if exactly these nodes are ready, with this many voters and no warnings."""
        rows = self.nodes(via)
        names = {f"node-{number}" for number in numbers}
        return (
            set(rows) == names
            and sum(row["voter"] for row in rows.values()) == voters
            and all(row["status"] == "ready" and row["last_seen"] for row in rows.values())
            and not self.get_json(via, "status").get("warnings")
        )

    def nodes_marked_down(self, after: int, via: int = 1) -> set[str]:
        """Return the nodes that were marked down after log index `after`.

        On a busy host, this may include a node that the test restarted immediately.
        """
        rows = self.get_json(via, f"events?after={after}")["events"]
        return {row["data"]["node"] for row in rows if row["data"].get("kind") == "node_down"}

    def allocations(self, via: int = 1) -> dict[str, dict[str, Any]]:
        """Return the allocations of all services by ID."""
        rows = self.get_json(via, "services")["services"]
        return {a["id"]: {**a, "service": row["name"]} for row in rows for a in row["allocations"]}

    def deploy(self, number: int, text: str, *extra_args: str) -> subprocess.CompletedProcess[str]:
        """Deploy a manifest, with `REG` replaced by the registry's address."""
        path = self.directory / "app.mill"
        path.write_text(text.replace("REG", self.registry))
        return self.run_mill(number, "deploy", "-f", str(path), *extra_args)

    def deploy_successfully(self, number: int, text: str) -> None:
        result = self.deploy(number, text)
        assert result.returncode == 0, result.stdout + result.stderr

    def get_json(self, number: int, resource: str) -> Any:
        """Return `/v1/RESOURCE` from the API, which is cheap enough to poll, unlike the CLI."""
        body, code = self.api(number, f"/v1/{resource}")
        if code == 503:  # no leader: read the local state
            body, code = self.api(
                number, f"/v1/{resource}{'&' if '?' in resource else '?'}stale=ok"
            )
        if code != 200:
            raise MachineCommandError(f"{resource} of {number}: {code} {body}")
        return body

    def curl(self, number: int, url: str, *extra_args: str, timeout_s: float = 60.0) -> str:
        """Run curl on a machine, and return the body and status separated by a space."""
        return self.lab.run(
            number, ["curl", "-s", "-m", "10", "-w", " %{http_code}", *extra_args, url], timeout_s
        ).stdout

    def api(self, number: int, path: str, put: object = None, method: str = "") -> tuple[Any, int]:
        """Call the API of a machine's own node. Return the body and status, or None and 0 on
        failure.

        This opens a socket in the machine's namespace, which is much cheaper than starting a
        program.
        """
        token = derive_root_token((self.data_dir(number) / "cluster.key").read_bytes())
        connection = http.client.HTTPConnection("127.0.0.1", 4400)
        with (
            contextlib.closing(connection),
            contextlib.closing(
                create_ipv4_socket_in_netns(self.lab.machine(number).netns, socket.SOCK_STREAM)
            ) as connection.sock,
        ):
            connection.sock.settimeout(60)
            try:
                connection.sock.connect((connection.host, connection.port))
                connection.request(
                    method or ("PUT" if put else "GET"),
                    path,
                    put and json.dumps(put),
                    {"Authorization": f"Bearer {token}", "Content-Type": "application/json"},
                )
                response = connection.getresponse()
                return json.loads(response.read() or b"null"), response.status
            except OSError, http.client.HTTPException:
                return None, 0

    def responding_allocs(self, number: int, requests: int = 30) -> set[str]:
        """Return the allocations that respond through a machine's ingress."""
        url = f"http://{self.lab.machine(number).address}/?[1-{requests}]"
        output = self.curl(number, url, "-H", "Host: app.example.com", "-w", " %{http_code}\n")
        return set(re.findall(r"(alloc=\S+)\n 200\n", output))

    def containers(self, number: int) -> dict[str, int]:
        """Return the init PID of each container on a machine, by allocation ID."""
        allocs_dir = self.data_dir(number) / "allocs"
        layout = self.installation(number).load_config().network_layout
        netns_paths = {
            path.name: Path(layout.container_netns_path(path.name)) for path in allocs_dir.iterdir()
        }
        inodes = {path.stat().st_ino: alloc for alloc, path in netns_paths.items() if path.exists()}
        pids = {}
        for entry in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                alloc = inodes.get((entry / "ns" / "net").stat().st_ino)
                if alloc and _is_namespace_init(entry):
                    pids[alloc] = int(entry.name)
        return pids

    def run_in_alloc_network(self, number: int, alloc: str, argv: list[str]) -> str:
        """Run `argv` in an allocation's network namespace and return its output."""
        path = self.installation(number).load_config().network_layout.container_netns_path(alloc)
        result = subprocess.run(
            ["nsenter", f"--net={path}", "--", *argv],
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )
        return (result.stdout + result.stderr).strip()

    def wait_until(self, predicate: Callable[[], bool], timeout_s: float = WAIT_TIMEOUT_S) -> None:
        """Wait until `predicate` is true. A failed command or assertion counts as false."""
        started_at = time.monotonic()
        while True:
            last, cause = "the condition is false", None
            try:
                if predicate():
                    return
            except (MachineCommandError, AssertionError) as error:
                last, cause = str(error), error
            if time.monotonic() - started_at > timeout_s:
                logs = "\n".join(
                    f"--- {n}\n{self.agent_log(n)[-1500:]}" for n in sorted(self.initialized)
                )
                # With an assertion as its cause, the timeout is not retried.
                raise TimeoutError(f"not within {timeout_s:.0f} s; {last}\n{logs}") from cause
            time.sleep(poll_interval_s(time.monotonic() - started_at))

    def tear_down(self) -> None:
        """Kill every agent and clean up every machine, as `mill leave --force` does."""
        for number in self.initialized:
            if (pid := find_agent_pid(self.installation(number))) is not None:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
        for process in self.agents.values():
            process.kill()
            process.wait(30)
        with ThreadPoolExecutor() as pool:
            list(pool.map(self._tear_down_machine, self.initialized))

    def _tear_down_machine(self, number: int) -> None:
        installation = self.installation(number)
        if installation.config_path.exists():
            run_in_namespace(
                Path(self.lab.machine(number).netns),
                lambda: asyncio.run(purge_node(installation, installation.load_config())),
            )


LabClusterFactory = Callable[[int], LabCluster]


@contextlib.contextmanager
def lab_cluster(
    count: int, directory: Path, images: Path, *, fork_cli: bool = False
) -> Iterator[LabCluster]:
    """Create `count` machines with a registry but no nodes. `images` is from
    `create_demo_registry`.
    """
    directory.mkdir(parents=True, exist_ok=True)
    config = images / "config.yml"
    registry = next(
        line.split('"')[1] for line in config.read_text().splitlines() if "addr:" in line
    )
    with Lab(count) as lab:
        for machine in lab.machines:
            lab.spawn(
                machine.number,
                ["docker-registry", "serve", str(config)],
                directory / f"registry-{machine.number}.log",
            )
        cluster = LabCluster(lab, directory, registry, fork_cli=fork_cli)
        try:
            yield cluster
        finally:
            cluster.tear_down()


def _pids_matching(mark: str) -> list[int]:
    """Return the processes with `mark` in their command line or cgroup, including containers."""
    pids = []
    for pid, args in iter_command_lines():
        with contextlib.suppress(OSError):
            if mark in " ".join(args) or f"/{mark}/" in Path(f"/proc/{pid}/cgroup").read_text():
                pids.append(pid)
    return pids


def _is_namespace_init(process: Path) -> bool:
    """Return True if the process is PID 1 of its own namespace (proc(5))."""
    lines = (process / "status").read_text().splitlines()
    return any(line.startswith("NSpid:") and line.split()[2:] == ["1"] for line in lines)


def read_command_line(pid: int) -> str:
    """Return a process's command line, or "" if it has exited."""
    try:
        return os.fsdecode(Path(f"/proc/{pid}/cmdline").read_bytes()).replace("\0", " ")
    except OSError:
        return ""


def _mounts_below(*directories: str) -> list[str]:
    lines = Path("/proc/self/mountinfo").read_text().splitlines()
    return [point for line in lines if (point := line.split()[4]).startswith(directories)]


def create_demo_registry(directory: Path, arch: str = HOST_ARCH) -> Path:
    """Fill a registry directory with the demo images and return it."""
    with local_registry(directory) as url:
        publish_demo_images(url, arch=arch)
    return directory

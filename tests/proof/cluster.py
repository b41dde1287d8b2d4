"""mill nodes as real processes on lab machines, for fault injection."""

from __future__ import annotations

import asyncio
import contextlib
import os
import secrets
import signal
import ssl
import subprocess
import sys
import time
from collections.abc import Awaitable, Callable, Collection, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Protocol

import msgspec

from reconciler.api.tls import create_client_tls_context
from reconciler.pki.certificates import create_ca, issue_tls_identity, write_identity
from reconciler.util.files import write_private_file
from tests.machines.lab import Lab, LabMachine
from tests.proof.api_connection import (
    JsonResponse,
    LabApiAddress,
    LabApiConnection,
    NoResponseError,
    RequestNotSentError,
)
from tests.proof.member import API_PORT, MemberConfig, MemberEvent

ROOT = Path(__file__).resolve().parents[2]
TIMEOUT_S = 90.0  # for steps that normally take two seconds: the machine may be busy
POLL_INTERVAL_S = 0.05


class FaultableCluster(Protocol):
    """The cluster operations that a test round needs. Nodes are node-1 to node-N, on machines 1 to
    N.
    """

    @property
    def lab(self) -> Lab:
        """The lab that provides the machines."""
        ...

    @property
    def names(self) -> tuple[str, ...]:
        """The names of all nodes."""
        ...

    def address(self, name: str) -> LabApiAddress:
        """Return the address and credentials of a node's API, as seen from its own machine."""
        ...

    def start(self, name: str) -> None:
        """Start the node's process if it is not running."""
        ...

    def kill(self, name: str) -> None:
        """Send SIGKILL to the node's process."""
        ...

    def pause(self, name: str) -> None:
        """Send SIGSTOP to the node's process."""
        ...

    def resume(self, name: str) -> None:
        """Send SIGCONT to the node's process."""
        ...

    def events(self) -> list[MemberEvent]:
        """Return all nodes' recorded events in time order; empty if the cluster records none."""
        ...

    def unexpected_exits(self) -> list[str]:
        """Describe the processes that exited without being killed by the test."""
        ...


@dataclass(frozen=True)
class NodeStatusView:
    """The leader, term and index that one node reports."""

    node: str
    leader: str | None
    term: int
    index: int


@dataclass
class MemberProcesses:
    """A `FaultableCluster` of `tests.proof.member` processes on an existing lab.

    Their files are in `directory`, and `environment` is added to their environment.
    """

    lab: Lab
    directory: Path
    environment: Mapping[str, str] = field(default_factory=dict)
    _processes: dict[str, subprocess.Popen[bytes]] = field(default_factory=dict)
    _token: str = field(default_factory=lambda: secrets.token_urlsafe(16))
    _tls: ssl.SSLContext | None = None

    @property
    def names(self) -> tuple[str, ...]:
        """The node names, node-1 to node-N."""
        return tuple(f"node-{machine.number}" for machine in self.lab.machines)

    def bootstrap(self) -> None:
        """Write the certificates, keys and configurations, then start every node."""
        ca, key = create_ca(), secrets.token_bytes(32)
        self._tls = create_client_tls_context(ca.cert_pem)
        hosts = tuple((name, self._machine(name).address) for name in self.names)
        for name, host in hosts:
            node_dir = self.directory / name
            node_dir.mkdir(parents=True)
            write_identity(node_dir / "identity", issue_tls_identity(ca, name, (host,)))
            write_private_file(node_dir / "cluster.key", key)
            config = MemberConfig(
                name, str(node_dir), hosts, self._token, str(self.stop_file(name))
            )
            write_private_file(node_dir / "member.json", msgspec.json.encode(config))
        for name in self.names:
            self.start(name)

    def address(self, name: str) -> LabApiAddress:
        machine = self._machine(name)
        return LabApiAddress(machine.netns, machine.address, API_PORT, self._token, self._tls)

    def start(self, name: str) -> None:
        previous = self._processes.get(name)
        if previous is not None and previous.poll() is None:
            return
        if self.unexpected_exits():
            raise AssertionError(f"{self.unexpected_exits()}: {self.logs()}")
        variables = {"PYTHONPATH": str(ROOT), "GRPC_ENABLE_FORK_SUPPORT": "0", **self.environment}
        argv = [
            "env",
            *(f"{key}={value}" for key, value in sorted(variables.items())),
            sys.executable,
            "-m",
            "tests.proof.member",
            str(self.directory / name / "member.json"),
        ]
        self._processes[name] = self.lab.spawn(
            self._number(name), argv, self.directory / name / "process.log"
        )

    def kill(self, name: str) -> None:
        """Send SIGKILL to the node's process and wait for it to exit."""
        self._processes[name].kill()
        self._processes[name].wait(TIMEOUT_S)

    def pause(self, name: str) -> None:
        """Send SIGSTOP to the node's process and wait until it has stopped."""
        os.kill(self._processes[name].pid, signal.SIGSTOP)
        deadline = time.monotonic() + TIMEOUT_S
        while not self.is_paused(name):
            if time.monotonic() > deadline:
                raise TimeoutError(f"{name} does not stop on SIGSTOP")

    def resume(self, name: str) -> None:
        if self._processes[name].poll() is None:
            os.kill(self._processes[name].pid, signal.SIGCONT)

    def is_paused(self, name: str) -> bool:
        """Return True if the node's process is stopped (state T in proc(5))."""
        stat = Path(f"/proc/{self._processes[name].pid}/stat").read_text()
        return stat.rpartition(")")[2].split()[0] == "T"

    def stop_file(self, name: str) -> Path:
        """Return the file that names the point at which the node pauses itself
        (see `PausePoints`).
        """
        return self.directory / name / "stop-at"

    def unexpected_exits(self) -> list[str]:
        exit_codes = {name: item.poll() for name, item in self._processes.items()}
        return [
            f"{name} ended with {code}"
            for name, code in sorted(exit_codes.items())
            if code not in (None, -signal.SIGKILL)
        ]

    def events(self) -> list[MemberEvent]:
        decoder = msgspec.json.Decoder(MemberEvent)
        result: list[MemberEvent] = []
        for name in self.names:
            with contextlib.suppress(FileNotFoundError):
                data = (self.directory / name / "deeds.jsonl").read_bytes()
                result += decoder.decode_lines(data[: data.rfind(b"\n") + 1])
        return sorted(result, key=lambda event: event.at)

    def logs(self, last: int = 30) -> str:
        """Return the last lines of each process's log, for failure reports."""
        lines = []
        for name in self.names:
            text = (self.directory / name / "process.log").read_text(errors="replace")
            lines += [f"--- {name}", *text.splitlines()[-last:]]
        return "\n".join(lines)

    def _number(self, name: str) -> int:
        return int(name.removeprefix("node-"))

    def _machine(self, name: str) -> LabMachine:
        return self.lab.machine(self._number(name))


async def fetch_status(
    cluster: FaultableCluster, name: str, timeout_s: float = 2.0
) -> NodeStatusView | None:
    """Return a node's local, possibly stale status, or None if it does not respond."""
    response = await try_request(cluster, name, "GET", "/v1/status?stale=ok", timeout_s=timeout_s)
    if response is None or response.status != 200:
        return None
    body = response.body
    leader, term, index = body.get("leader"), body.get("term"), body.get("index")
    assert isinstance(term, int), body
    assert isinstance(index, int), body
    return NodeStatusView(name, None if leader is None else str(leader), term, index)


async def try_request(
    cluster: FaultableCluster,
    name: str,
    method: str,
    path: str,
    body: object = None,
    timeout_s: float = 5.0,
) -> JsonResponse | None:
    """Send one request on a new connection. Return None if there is no response."""
    connection = LabApiConnection(cluster.address(name))
    try:
        return await connection.call(method, path, body, timeout_s)
    except RequestNotSentError, NoResponseError:
        return None
    finally:
        connection.close()


async def poll_until[T](
    poll: Callable[[], Awaitable[T | None]], description: str, timeout_s: float = TIMEOUT_S
) -> T:
    """Call `poll` until it returns a value other than None, and return that.

    Raises TimeoutError.
    """
    try:
        async with asyncio.timeout(timeout_s):
            while True:
                result = await poll()
                if result is not None:
                    return result
                await asyncio.sleep(POLL_INTERVAL_S)
    except TimeoutError as error:
        raise TimeoutError(f"not within {timeout_s:g} s: {description}") from error


async def wait_for_leader(
    cluster: FaultableCluster, names: Collection[str], above: int = -1, timeout_s: float = TIMEOUT_S
) -> NodeStatusView:
    """Wait until all of `names` agree on a leader among them, in a term greater than `above`."""

    async def poll() -> NodeStatusView | None:
        views = await asyncio.gather(*(fetch_status(cluster, name) for name in sorted(names)))
        seen = {(item.leader, item.term) for item in views if item is not None}
        if len(seen) != 1 or None in views:
            return None
        leader, term = seen.pop()
        leader_view = next((item for item in views if item and item.node == leader), None)
        return leader_view if term > above else None

    return await poll_until(poll, f"a leader of {sorted(names)} after term {above}", timeout_s)


async def wait_until_stable(cluster: FaultableCluster) -> NodeStatusView:
    """Wait until all nodes follow one leader that serves reads, and return its status."""

    async def poll() -> NodeStatusView | None:
        leader = await wait_for_leader(cluster, cluster.names)
        response = await try_request(cluster, leader.node, "GET", "/v1/secrets")
        return leader if response is not None and response.status == 200 else None

    return await poll_until(poll, "a quiet cluster")

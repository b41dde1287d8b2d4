"""Compare the throughput of `mill forward` and of `ssh -L` over loopback.

Both tunnels end at busybox `dd`, and are measured in turns. mill's path leads through a node that
does not run the container, so it has one hop more than ssh's.
"""

from __future__ import annotations

import asyncio
import contextlib
import socket
import subprocess
import tempfile
import time
from collections.abc import AsyncIterator
from pathlib import Path

from bench.figures import Baseline, Figure, in_turns, rounds, run_benchmark
from reconciler.api.calls.services import ShowService
from tests.end_to_end.conftest import run_cluster
from tests.end_to_end.port_forward import push_busybox, run_forward
from tests.images.registry import local_registry
from tests.support.ports import free_port

MIB, TRANSFER_MIB = 1 << 20, 64
SSH = Baseline("`ssh -L`", min_ratio=0.5)
START_TIMEOUT_S = 60.0
PORTS = {"download": 7000, "upload": 7001}
MANIFEST = """
service "box" {{
  image = "REG/busybox:v1"; cpu = 0.5; memory = "64M"; port = 7001
  command = ["sh", "-c", <<-EOT
    trap exit TERM
    busybox nc -ll -p 7000 -e {download} 2>/dev/null &
    busybox nc -ll -p 7001 -e {upload} 2>/dev/null &
    wait
  EOT
  ]
}}
"""


def measure(port: int, direction: str) -> float:
    """Transfer the data over one connection, and return MiB/s, including the connection setup."""
    buffer, received = bytearray(MIB), 0
    started = time.monotonic()
    with socket.create_connection(("127.0.0.1", port), timeout=START_TIMEOUT_S) as connection:
        if direction == "upload":
            for _ in range(TRANSFER_MIB):
                connection.sendall(buffer)
            connection.shutdown(socket.SHUT_WR)
        while count := connection.recv_into(buffer):
            received += count
    assert received == (TRANSFER_MIB * MIB if direction == "download" else 0), received
    return TRANSFER_MIB / (time.monotonic() - started)


@contextlib.asynccontextmanager
async def run_ssh_tunnel(directory: Path, command: str) -> AsyncIterator[int]:
    """Yield a local port that `ssh -L` forwards to a server that runs `command`."""
    directory.mkdir()
    await asyncio.to_thread(Path("/run/sshd").mkdir, exist_ok=True)
    for name in ("host", "key"):
        await asyncio.to_thread(
            subprocess.run,
            ["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", directory / name],
            check=True,
        )
    (directory / "config").write_text(
        f"HostKey {directory}/host\nAuthorizedKeysFile {directory}/key.pub\nStrictModes no\n"
        "PermitRootLogin yes\nUsePAM no\n"
    )
    (directory / "known").write_text(f"bench {(directory / 'host.pub').read_text()}")

    async def serve(listener: socket.socket, *argv: str) -> None:
        while True:
            connection, _ = await asyncio.get_running_loop().sock_accept(listener)
            with connection:
                connection.setblocking(True)
                child = await asyncio.create_subprocess_exec(
                    *argv, stdin=connection, stdout=connection, stderr=subprocess.DEVNULL
                )
            await child.wait()

    with contextlib.ExitStack() as stack:
        ports = []
        for argv in (["/usr/sbin/sshd", "-i", "-f", f"{directory}/config"], command.split()):
            listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
            listener.setblocking(False)
            ports.append(listener.getsockname()[1])
            stack.callback(asyncio.create_task(serve(listener, *argv)).cancel)
        local = free_port()
        ssh = await asyncio.create_subprocess_exec(
            "ssh",
            "-F",
            "none",
            "-N",
            "-p",
            str(ports[0]),
            "-i",
            directory / "key",
            f"-oUserKnownHostsFile={directory}/known",
            "-oHostKeyAlias=bench",
            "-oBatchMode=yes",
            "-oIdentityAgent=none",
            "-oExitOnForwardFailure=yes",
            "-oPermitLocalCommand=yes",
            "-oLocalCommand=echo ready",
            f"-L127.0.0.1:{local}:127.0.0.1:{ports[1]}",
            "127.0.0.1",
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
        )
        try:
            assert ssh.stdout is not None
            assert await asyncio.wait_for(ssh.stdout.readline(), START_TIMEOUT_S) == b"ready\n"
            yield local
        finally:
            with contextlib.suppress(ProcessLookupError):
                ssh.kill()
            await ssh.wait()


async def compare(directory: Path, registry: str) -> None:
    commands = {
        "download": f"busybox dd if=/dev/zero bs=1M count={TRANSFER_MIB}",
        "upload": "busybox dd of=/dev/null bs=1M",
    }
    push_busybox(registry)
    async with run_cluster(directory / "cluster", registry) as cluster:
        steps = await cluster.deploy(MANIFEST.format(**commands))
        assert steps[-1][0] == "done", steps[-1]
        async with cluster.client() as client:
            (allocation,) = (await client.call(ShowService("box"))).allocations
        address = cluster.dev.api_url(
            next(name for name in cluster.dev.node_names if name != allocation.node)
        )
        for direction, command in commands.items():
            async with (
                run_forward(address, cluster.bootstrap.token, "box", f"0:{PORTS[direction]}") as (
                    _,
                    mill_port,
                ),
                run_ssh_tunnel(directory / direction, command) as ssh_port,
            ):
                figure = Figure(f"`mill forward` over loopback, {direction}", "MiB/s", (SSH,))
                for number in rounds(at_least=9):
                    rates = {
                        port: await asyncio.to_thread(measure, port, direction)
                        for port in in_turns(number, (mill_port, ssh_port))
                    }
                    figure.record(rates[mill_port], rates[ssh_port])


async def main() -> None:
    with tempfile.TemporaryDirectory() as name, local_registry(Path(name, "registry")) as url:
        await compare(Path(name), url.removeprefix("http://"))


if __name__ == "__main__":
    run_benchmark(main)

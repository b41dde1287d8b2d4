"""Throughput of `mill forward` and of `ssh -L` over loopback: `python -m bench.forward`.

Both tunnels end at busybox `dd`, and are measured in turns. mill's path leads through a node that
does not run the container, so it has one hop more than ssh's. Exits with 1 if the target is missed.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import socket
import statistics
import subprocess
import tempfile
import time
from collections.abc import AsyncIterator
from pathlib import Path

from bench.cleanup import treat_termination_as_interrupt
from bench.figures import Figure, format_ratio, publish
from tests.end_to_end.conftest import run_cluster
from tests.end_to_end.port_forward import push_busybox, run_forward
from tests.images.registry import local_registry
from tests.support.ports import free_port

TARGET_RATIO = 0.5
MIB = 1 << 20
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


def measure(port: int, direction: str, mebibytes: int) -> float:
    """Transfer the data over one connection, and return MiB/s, including the connection setup."""
    buffer, received = bytearray(MIB), 0
    started = time.monotonic()
    with socket.create_connection(("127.0.0.1", port), timeout=START_TIMEOUT_S) as connection:
        if direction == "upload":
            for _ in range(mebibytes):
                connection.sendall(buffer)
            connection.shutdown(socket.SHUT_WR)
        while count := connection.recv_into(buffer):
            received += count
    assert received == (mebibytes * MIB if direction == "download" else 0), received
    return mebibytes / (time.monotonic() - started)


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


async def compare(directory: Path, registry: str, mebibytes: int, rounds: int) -> bool:
    """Print the medians for both directions; return whether both meet the target."""
    commands = {
        "download": f"busybox dd if=/dev/zero bs=1M count={mebibytes}",
        "upload": "busybox dd of=/dev/null bs=1M",
    }
    ratios, figures = [], []
    push_busybox(registry)
    async with run_cluster(directory / "cluster", registry) as cluster:
        steps = await cluster.deploy(MANIFEST.format(**commands))
        assert steps[-1][0] == "done", steps[-1]
        async with cluster.client() as client:
            (allocation,) = (await client.service("box")).allocations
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
                rates: dict[int, list[float]] = {mill_port: [], ssh_port: []}
                for _round in range(rounds):
                    for port, samples in rates.items():
                        samples.append(await asyncio.to_thread(measure, port, direction, mebibytes))
            mill, ssh = map(statistics.median, rates.values())
            ratios.append(mill / ssh)
            figures.append(
                Figure(
                    f"`mill forward` over loopback, {direction}",
                    f"{mill:.0f} MiB/s",
                    f"`ssh -L`: {ssh:.0f} MiB/s",
                    format_ratio(*rates.values()),
                    f"at least {TARGET_RATIO}",
                )
            )
            print(
                f"{direction:8}  mill forward {mill:5.0f} MiB/s  ssh -L {ssh:5.0f} MiB/s  "
                f"ratio {mill / ssh:.2f} (target: at least {TARGET_RATIO})",
                flush=True,
            )
    for figure in figures:
        publish(figure)
    return min(ratios) >= TARGET_RATIO


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--mebibytes", type=int, default=500, help="size of each transfer")
    parser.add_argument("--rounds", type=int, default=3)
    args = parser.parse_args()
    with (
        tempfile.TemporaryDirectory() as directory,
        tempfile.TemporaryDirectory() as images,
        local_registry(Path(images)) as url,
    ):
        registry = url.removeprefix("http://")
        met = asyncio.run(compare(Path(directory), registry, args.mebibytes, args.rounds))
    return 0 if met else 1


if __name__ == "__main__":
    treat_termination_as_interrupt()
    raise SystemExit(main())

"""Plain processes behind Debian's nginx with its defaults. They restart only when they exit."""

from __future__ import annotations

import asyncio
import contextlib
import os
import shutil
import signal
import socket
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

STOP_TIMEOUT_S = 30
NGINX_CONFIG = """\
user root; daemon off; pid nginx.pid; error_log error.log;
events {{ worker_connections 768; }}
http {{
  access_log off; proxy_temp_path buffers;
  upstream app {{ {servers} }}
  server {{ listen 127.0.0.1:{port}; location / {{ proxy_pass http://app; }} }}
}}
"""

Command = Callable[[int], tuple[list[str], dict[str, str]]]
"""Returns the arguments and the variables of a replica that listens on a port."""

_ports = iter(range(20_000, 30_000))
"""The namespace belongs to the test, so these are free."""


def allocate_port() -> int:
    return next(_ports)


@dataclass
class Replica:
    port: int
    task: asyncio.Task[None] | None = None

    @property
    def name(self) -> str:
        return f"plain-{os.getpid()}-{self.port}"


class Baseline:
    """The processes run in the caller's network namespace, whose end also ends them."""

    def __init__(self, directory: Path, command: Command) -> None:
        self.directory = directory
        self.port = allocate_port()
        self.replicas: list[Replica] = []
        self._command = command
        self._nginx: asyncio.subprocess.Process | None = None
        self._stopping: list[asyncio.Task[None]] = []
        directory.mkdir()

    async def start_replicas(self, checkout: Path, count: int) -> list[Replica]:
        """Start replicas on a copy of the checkout, and wait until they accept connections."""
        replicas = [Replica(allocate_port()) for _ in range(count)]
        for replica in replicas:
            code = shutil.copytree(checkout, self.directory / replica.name)
            replica.task = asyncio.create_task(self._keep_running(replica, code))
        for replica in replicas:
            await _wait_for_port(replica.port)
        return replicas

    async def switch_to(self, replicas: list[Replica]) -> None:
        """Reload nginx with these replicas, and stop the others."""
        servers = " ".join(f"server 127.0.0.1:{replica.port};" for replica in replicas)
        config = NGINX_CONFIG.format(servers=servers, port=self.port)
        (self.directory / "nginx.conf").write_text(config)
        if self._nginx is None:
            options = ["-p", str(self.directory), "-c", "nginx.conf", "-e", "error.log"]
            self._nginx = await asyncio.create_subprocess_exec("nginx", *options)
            await _wait_for_port(self.port)
        else:
            self._nginx.send_signal(signal.SIGHUP)
        for old in self.replicas:
            if old not in replicas:  # it first finishes the requests of nginx's old workers
                asyncio.get_running_loop().call_later(STOP_TIMEOUT_S, old.task.cancel)
                self._stopping.append(old.task)
        self.replicas = replicas

    async def close(self) -> None:
        tasks = [*self._stopping, *(replica.task for replica in self.replicas)]
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        if self._nginx is not None:
            self._nginx.terminate()
            await self._nginx.wait()

    async def _keep_running(self, replica: Replica, code: Path) -> None:
        arguments, variables = self._command(replica.port)
        variables |= {"MILL_ALLOC": replica.name, "TMPDIR": str(self.directory)}
        with (self.directory / f"{replica.name}.log").open("w") as log:
            while True:
                process = await asyncio.create_subprocess_exec(
                    *arguments, cwd=code, env=variables, stdout=log, stderr=log, process_group=0
                )
                try:
                    await process.wait()
                finally:
                    with contextlib.suppress(ProcessLookupError):
                        os.killpg(process.pid, signal.SIGKILL)
                    await process.wait()
                await asyncio.sleep(1)


async def _wait_for_port(port: int) -> None:
    async with asyncio.timeout(240):
        while not _is_listening(port):
            await asyncio.sleep(0.2)


def _is_listening(port: int) -> bool:
    with socket.socket() as connection:
        return connection.connect_ex(("127.0.0.1", port)) == 0

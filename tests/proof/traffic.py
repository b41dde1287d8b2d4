"""Compare mill with HAProxy in front of the same server under bad conditions.

Run `python -m tests.proof.traffic`. Each has four replicas and is under load. An overloaded service
must stay available, without restarts; a request that crashes the server may cost at most two
replicas, and only the requests whose two attempts both met those; downloads must survive a deploy;
and WebSockets must work.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import tempfile
import time
from collections.abc import AsyncIterator, Iterable, Mapping
from pathlib import Path
from typing import NamedTuple, Protocol

from reconciler.api.calls.logs import StreamAccessLog
from reconciler.api.calls.services import ShowService
from reconciler.api.client import Client
from tests.end_to_end.conftest import EndToEndCluster, run_cluster
from tests.images.build import publish_demo_images
from tests.images.compile import compile_server
from tests.images.registry import local_registry
from tests.support.ports import free_base_port

HOST = "site.example.com"
REPLICAS = 4
REQUEST_TIMEOUT_S = 60.0
ServerEnv = Mapping[str, str]

MANIFEST = """service "site" {{
  image = "REG/web:v1"
  port = 8080
  replicas = {replicas}
  cpu = 0.1
  memory = "64M"
  stop_timeout = "30s"
  health {{
    path = "/health"
    interval = "2s"
  }}
  route "{host}" {{}}
  env {{ {settings} }}
}}"""

HAPROXY_CONFIG = """defaults
  mode http
  retries 3
  option redispatch
  timeout connect 5s
  timeout check 2s
  timeout client 60s
  timeout server 60s
  timeout tunnel 1h
frontend in
  bind 127.0.0.1:{port}
  default_backend out
backend out
  option httpchk GET /health
  default-server check inter 2s fall 3 rise 1
{servers}
"""


class ProxiedSite(Protocol):
    """Replicas of the test server behind one proxy port."""

    port: int

    async def deploy(self, settings: ServerEnv) -> None: ...

    async def has_ended(self) -> int:
        """Return the number of replica exits since the latest deploy."""
        ...

    async def count_drops_by_crashed_replicas(self, path: str) -> int:
        """Return how many requests for `path` failed last at a replica that has since exited."""
        ...


class MillSite:
    """The test server as a mill service with default settings."""

    def __init__(self, cluster: EndToEndCluster, client: Client) -> None:
        self.port = cluster.http_port()
        self._cluster, self._client = cluster, client
        self._initial_allocs: set[str] = set()

    async def deploy(self, settings: ServerEnv) -> None:
        rows = "; ".join(f'{name} = "{value}"' for name, value in settings.items())
        events = await self._cluster.deploy(
            MANIFEST.format(replicas=REPLICAS, host=HOST, settings=rows)
        )
        assert events[-1][0] == "done", events
        self._initial_allocs = {
            item.id for item in (await self._client.call(ShowService("site"))).allocations
        }

    async def has_ended(self) -> int:
        allocs = (await self._client.call(ShowService("site"))).allocations
        return sum(alloc.restarts if alloc.id in self._initial_allocs else 1 for alloc in allocs)

    async def count_drops_by_crashed_replicas(self, path: str) -> int:
        allocs = (await self._client.call(ShowService("site"))).allocations
        crashed = {alloc.id for alloc in allocs if alloc.restarts}
        rows = self._client.stream(StreamAccessLog("site", status="5xx"))
        entries = [json.loads(row.line) async for row in rows]
        return sum(entry["path"] == path and entry.get("alloc") in crashed for entry in entries)


class HAProxySite:
    """HAProxy in front of processes that restart a second after exiting, as under systemd.

    A deploy starts new processes, reloads the proxy and stops the old ones.
    """

    def __init__(self, directory: Path) -> None:
        self.port = free_base_port(1)
        self._directory = directory
        self._program = directory / "server"
        self._program.write_bytes(compile_server())
        self._program.chmod(0o755)
        self._proxy: asyncio.subprocess.Process | None = None
        self._replicas: list[asyncio.Task[None]] = []
        self._exit_count = 0

    async def deploy(self, settings: ServerEnv) -> None:
        previous, ports = self._replicas, [free_base_port(1) for _ in range(REPLICAS)]
        self._replicas = [asyncio.create_task(self._supervise(port, settings)) for port in ports]
        for port in ports:
            await wait_for_port(port)
        config = self._directory / "haproxy.cfg"
        config.write_text(
            HAPROXY_CONFIG.format(
                port=self.port,
                servers="\n".join(f"  server s{port} 127.0.0.1:{port}" for port in ports),
            )
        )
        reload_args = ["-sf", str(self._proxy.pid)] if self._proxy else []
        self._proxy = await asyncio.create_subprocess_exec(
            "haproxy", "-db", "-q", "-f", str(config), *reload_args
        )
        await wait_for_port(self.port)
        await _stop_replicas(previous)
        self._exit_count = 0

    async def has_ended(self) -> int:
        return self._exit_count

    async def count_drops_by_crashed_replicas(self, path: str) -> int:
        return 0  # it keeps no log, and its losses are only printed

    async def stop(self) -> None:
        await _stop_replicas(self._replicas)
        if self._proxy is not None:
            self._proxy.kill()
            await self._proxy.wait()

    async def _supervise(self, port: int, settings: ServerEnv) -> None:
        while True:
            process = await asyncio.create_subprocess_exec(
                str(self._program),
                env={"PORT": str(port), **settings},
                stdout=asyncio.subprocess.DEVNULL,
                stderr=asyncio.subprocess.DEVNULL,
            )
            try:
                await process.wait()
            except asyncio.CancelledError:
                process.terminate()
                await process.wait()
                raise
            self._exit_count += 1
            await asyncio.sleep(1)


async def _stop_replicas(replicas: list[asyncio.Task[None]]) -> None:
    for item in replicas:
        item.cancel()
    await asyncio.gather(*replicas, return_exceptions=True)


async def wait_for_port(port: int) -> None:
    async with asyncio.timeout(60):
        while True:
            with contextlib.suppress(OSError):
                _, writer = await asyncio.open_connection("127.0.0.1", port)
                writer.close()
                return
            await asyncio.sleep(0.05)


class FailedRequest(NamedTuple):
    """A request without a complete 200 response. `was_retried` is what Envoy's 503 says."""

    description: str
    sent_s: float
    ended_s: float
    was_retried: bool = False


async def fetch_error(site: ProxiedSite, path: str) -> FailedRequest | None:
    """Request `path` and return the failure, or None for a complete 200 response."""
    sent_s = time.monotonic()
    try:
        async with asyncio.timeout(REQUEST_TIMEOUT_S):
            reader, writer = await asyncio.open_connection("127.0.0.1", site.port)
            with contextlib.closing(writer):
                writer.write(
                    f"GET {path} HTTP/1.1\r\nHost: {HOST}\r\nConnection: close\r\n\r\n".encode()
                )
                head, _, body = (await reader.read(-1)).partition(b"\r\n\r\n")
    except (OSError, TimeoutError) as error:
        return FailedRequest(repr(error), sent_s, time.monotonic())
    length = next(
        (
            int(line[15:])
            for line in head.lower().split(b"\r\n")
            if line.startswith(b"content-length:")
        ),
        -1,
    )
    if head[9:12] == b"200" and len(body) == length:
        return None
    return FailedRequest(
        f"{head[:30]!r}, {len(body)} of {length} bytes: {body[:160]!r}",
        sent_s,
        time.monotonic(),
        was_retried=head[9:12] == b"503" and b"retried and the latest reset reason" in body,
    )


@contextlib.asynccontextmanager
async def background_load(
    site: ProxiedSite, path: str, rate: float
) -> AsyncIterator[list[FailedRequest]]:
    """Send `rate` requests per second.

    The yielded list contains the errors once the context exits.
    """
    errors: list[FailedRequest] = []
    requests: list[asyncio.Task[FailedRequest | None]] = []

    async def generate() -> None:
        started = time.monotonic()
        while True:
            requests.append(asyncio.create_task(fetch_error(site, path)))
            await asyncio.sleep(max(0.0, started + len(requests) / rate - time.monotonic()))

    generator = asyncio.create_task(generate())
    try:
        yield errors
    finally:
        generator.cancel()
        errors += filter(None, await asyncio.gather(*requests))


class ScenarioResult(NamedTuple):
    """The failed requests and the number of replica exits in one scenario.

    `allowed_losses` counts the further failed requests that the manual allows.
    """

    errors: list[str]
    exits: int
    allowed_losses: int = 0


def describe(failures: Iterable[FailedRequest | None]) -> list[str]:
    return [failure.description for failure in failures if failure]


async def run_overload(site: ProxiedSite) -> ScenarioResult:
    """Send 50% more requests than the site can serve, so that health probes queue behind them."""
    await site.deploy({"ONE_AT_A_TIME": "1", "WORK_MS": "500"})
    async with background_load(site, "/work", 12) as errors:
        await asyncio.sleep(20)
    return ScenarioResult(describe(errors), await site.has_ended())


async def run_crash(site: ProxiedSite) -> ScenarioResult:
    """Send one request that crashes the server.

    It is retried once, and so crashes two replicas. Any other GET also has only one retry, and is
    lost if both of its attempts meet those two. That happens in about one run of thirty.
    """
    await site.deploy({"WORK_MS": "50"})
    async with background_load(site, "/work", 40) as errors:
        await asyncio.sleep(2)
        crash = await fetch_error(site, "/end")
        await asyncio.sleep(8)
    assert crash is not None, "/end gets no response"
    exits = await site.has_ended()
    # Once the crashing request has failed, the proxy knows to avoid both replicas.
    allowed = [
        error
        for error in errors
        if error.was_retried and error.sent_s < crash.ended_s and error.ended_s > crash.sent_s
    ]
    if exits != 2 or len(allowed) != await site.count_drops_by_crashed_replicas("/work"):
        allowed = []
    return ScenarioResult(describe(e for e in errors if e not in allowed), exits, len(allowed))


async def run_downloads(site: ProxiedSite) -> ScenarioResult:
    """Run ten 10-second downloads, with a deploy in the middle."""
    await site.deploy({"ROUND": "1"})
    async with background_load(site, "/work", 40) as errors:
        downloads = [asyncio.create_task(fetch_error(site, "/long")) for _ in range(10)]
        await asyncio.sleep(2)
        await site.deploy({"ROUND": "2"})
        results = await asyncio.gather(*downloads)
    return ScenarioResult(describe([*errors, *results]), await site.has_ended())


async def run_websocket(site: ProxiedSite) -> ScenarioResult:
    """Check that a WebSocket echoes messages for five seconds."""
    await site.deploy({"ROUND": "3"})
    async with background_load(site, "/work", 40) as errors:
        reader, writer = await asyncio.open_connection("127.0.0.1", site.port)
        with contextlib.closing(writer):
            writer.write(
                f"GET /ws HTTP/1.1\r\nHost: {HOST}\r\nConnection: Upgrade\r\n"
                "Upgrade: websocket\r\nSec-WebSocket-Version: 13\r\n"
                "Sec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\n\r\n".encode()
            )
            head = await reader.readuntil(b"\r\n\r\n")
            missed = [] if b" 101 " in head else [repr(head[:30])]
            for number in range(0 if missed else 50):
                sent = b"%04d" % number
                writer.write(sent)
                async with asyncio.timeout(REQUEST_TIMEOUT_S):
                    missed += [] if await reader.readexactly(4) == sent else [f"not {sent!r}"]
                await asyncio.sleep(0.1)
    return ScenarioResult([*describe(errors), *missed], await site.has_ended())


MAX_EXITS_BY_SCENARIO = {run_overload: 0, run_crash: 2, run_downloads: 0, run_websocket: 0}
"""The number of replica exits allowed in each scenario."""


async def main() -> int:
    """Run the scenarios, and return 1 if mill loses too many responses or replicas."""
    missed = 0
    with tempfile.TemporaryDirectory() as name, local_registry(Path(name) / "images") as url:
        publish_demo_images(url)
        peer = HAProxySite(Path(name))
        try:
            async with (
                run_cluster(Path(name) / "dev", url.removeprefix("http://"), 1) as cluster,
                cluster.client() as client,
            ):
                for scenario, max_exits in MAX_EXITS_BY_SCENARIO.items():
                    mill_result, haproxy_result = (
                        await scenario(MillSite(cluster, client)),
                        await scenario(peer),
                    )
                    for proxy_name, result in (("mill", mill_result), ("HAProxy", haproxy_result)):
                        print(
                            f"{scenario.__name__}, {proxy_name}: {len(result.errors)} answers "
                            f"lost ({result.allowed_losses} more after their only retry), "
                            f"{result.exits} replicas ended; {result.errors[:2] or ''}",
                            flush=True,
                        )
                    missed += bool(mill_result.errors) or mill_result.exits > max_exits
        finally:
            await peer.stop()
    return int(missed > 0)


if __name__ == "__main__":
    raise SystemExit(asyncio.run(main()))

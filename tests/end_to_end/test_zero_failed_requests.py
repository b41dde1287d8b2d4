"""No request fails during successful or broken updates under load."""

from __future__ import annotations

import contextlib
import ctypes
import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from reconciler.edge.envoy.process import EnvoyProcess
from reconciler.node.config import load_node_config
from tests.end_to_end.conftest import EndToEndCluster, eventually
from tests.end_to_end.load import generate_load

pytestmark = [pytest.mark.containers, pytest.mark.timeout(600), pytest.mark.slow]

ROUNDS = int(os.environ.get("MILL_UPDATES", "4"))
PTRACE_DETACH, PTRACE_SEIZE, PTRACE_INTERRUPT = 17, 0x4206, 0x4207


def manifest(tag: str, round_: int, extra: str = "") -> str:
    return f'''
service "web" {{
  image = "REG/web:{tag}"
  port = 3000; replicas = 2; cpu = 0.1; memory = "64M"
  env {{ ROUND = "{round_}"; {extra} }}
  bake = "200ms"
  health {{ path = "/health"; interval = "1s"; deadline = "2s" }}
  route "app.example.com" {{ path = "/" }}
}}
'''


async def test_no_request_fails_during_good_and_broken_updates(
    cluster: EndToEndCluster, capsys: pytest.CaptureFixture[str]
) -> None:
    await cluster.deploy(manifest("v1", 0))
    ports = (cluster.http_port("node-1"), cluster.http_port("node-2"))
    async with generate_load(*ports, host="app.example.com") as traffic:
        for number in range(1, ROUNDS + 1):
            tag = "v2" if number % 2 else "v1"
            async with cluster.client() as client:
                text = manifest(tag, number).replace("REG", cluster.registry)
                traffic.require_version("")
                async for event in client.deploy({"app.mill": text}):
                    if event.step.phase == "routed":
                        traffic.require_version(tag)
                assert event.step.outcome == "deployed"
            broken = (
                manifest("v1", number, 'EXIT_AFTER_MS = "30"')
                if number % 4
                else manifest("vbad", number)
            )
            steps = await cluster.deploy(broken)
            assert steps[-1][1].outcome == "rolled_back"
            assert not traffic.failures, traffic.failures[:5]
        sent, rate = traffic.sent, traffic.rate
    with capsys.disabled():
        print(
            f"\n{sent} requests sent at {rate:.0f}/s, {len(traffic.failures)} failed "
            f"over {ROUNDS} updates and {ROUNDS} broken ones"
        )
    assert traffic.failures == []
    assert sent > 100 * ROUNDS
    assert set(traffic.versions) == {"v1", "v2"}


@contextlib.contextmanager
def pause_route_updates(cluster: EndToEndCluster, node: str) -> Iterator[None]:
    """Stop only Envoy's main thread, as if it loaded certificates. Its workers still serve."""
    config = load_node_config(cluster.dev.data_dir / node / "node.json")
    pid = EnvoyProcess(Path(config.run) / "envoy").pid
    ptrace = ctypes.CDLL(None).ptrace
    assert ptrace(PTRACE_SEIZE, pid, None, None) == ptrace(PTRACE_INTERRUPT, pid, None, None) == 0
    os.waitpid(pid, 0)
    try:
        yield
    finally:
        assert ptrace(PTRACE_DETACH, pid, None, None) == 0


@pytest.mark.parametrize("watch", ["", 'watch = "20s"; standby = true;'])
async def test_no_request_fails_if_an_ingress_switches_after_the_stop_timeout(
    cluster: EndToEndCluster, watch: str
) -> None:
    """The containers are pinned to the node whose Envoy is paused, because of a documented limit:
    a node does not wait for another node's Envoy before it resets connections.
    """
    settings = f'nodes = ["node-2"]; stop_timeout = "1s"; {watch} bake'
    old, new = (manifest(tag, 0).replace("bake", settings) for tag in ("v1", "v2"))
    await cluster.deploy(old)
    async with (
        generate_load(cluster.http_port("node-2"), host="app.example.com") as traffic,
        cluster.client() as client,
    ):
        with contextlib.ExitStack() as pause:
            pause.enter_context(pause_route_updates(cluster, "node-2"))
            async for event in client.deploy({"app.mill": new.replace("REG", cluster.registry)}):
                if "node-2 may still route" in event.step.message:
                    pause.close()
        assert event.step.outcome == "deployed"
        await eventually(lambda: "v2" in traffic.versions)
    assert traffic.failures == []
    assert set(traffic.versions) == {"v1", "v2"}

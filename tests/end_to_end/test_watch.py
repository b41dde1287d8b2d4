"""Traffic during an automatic rollback after the switch, and during a recreate deploy."""

from __future__ import annotations

import pytest

from reconciler.api.calls.cluster import ShowStatus
from reconciler.api.calls.deploys import ListDeploys
from tests.end_to_end.conftest import EndToEndCluster, eventually
from tests.end_to_end.load import TWO_CLIENTS, WORKERS, generate_load

pytestmark = [pytest.mark.containers, pytest.mark.timeout(600), pytest.mark.slow]


def manifest(tag: str, extra: str = "", strategy: str = "auto") -> str:
    return f'''
service "web" {{
  image = "REG/web:{tag}"
  port = 3000; replicas = 2; cpu = 0.1; memory = "64M"; watch = "1m"; watch_errors = 5
  strategy = "{strategy}"; standby = true
  env {{ {extra} }}
  health {{ path = "/health"; interval = "1s"; deadline = "10s" }}
  route "app.example.com" {{ path = "/" }}
}}
'''


async def test_crash_after_switch_fails_only_in_flight_requests(cluster: EndToEndCluster) -> None:
    await cluster.deploy(manifest("v1"))
    ports = (cluster.http_port("node-1"), cluster.http_port("node-2"))
    async with generate_load(*ports, host="app.example.com") as traffic, cluster.client() as client:
        # Requests arrive only after the switch. A timer could expire before it on a busy machine.
        steps = await cluster.deploy(manifest("v2", 'EXIT_AFTER_REQUESTS = "30"'))
        assert steps[-1][1].outcome == "deployed"

        async def is_rolled_back() -> bool:
            newest = (await client.call(ListDeploys())).deploys[0]
            return newest.origin.kind == "watch" and newest.outcome == "deployed"

        await eventually(is_rolled_back)
        sent = traffic.sent
        await eventually(lambda: traffic.sent > sent + 200)
        rollback, failed, *_ = (await client.call(ListDeploys())).deploys
        assert any(rollback.id in warning for warning in (await client.call(ShowStatus())).warnings)
    await cluster.deploy("", prune=True)  # also clears the warning
    assert (rollback.reverts, failed.reverted_by) == (failed.id, rollback.id)
    assert "exited with code" in rollback.reason
    assert traffic.versions["v2"] > 0
    # Only requests in flight when one of the two containers died may fail.
    assert len(traffic.failures) <= WORKERS, traffic.failures[:5]
    assert all(
        "reset" in failure or "termination" in failure or "IncompleteRead" in failure
        for failure in traffic.failures
    ), traffic.failures


async def test_healthy_version_that_fails_requests_is_rolled_back(cluster: EndToEndCluster) -> None:
    await cluster.deploy(manifest("v1"))
    ports = (cluster.http_port("node-1"), cluster.http_port("node-2"))
    async with (
        generate_load(
            *ports, host="app.example.com", path="/work?token=secret", rate=50, clients=TWO_CLIENTS
        ) as traffic,
        cluster.client() as client,
    ):
        await eventually(lambda: traffic.sent > 20)
        await cluster.deploy(manifest("v2", 'FAIL_PERCENT = "30"'))

        async def is_rolled_back() -> bool:
            newest = (await client.call(ListDeploys())).deploys[0]
            return newest.origin.kind == "watch" and newest.outcome == "deployed"

        await eventually(is_rolled_back)
        reason = (await client.call(ListDeploys())).deploys[0].reason
        traffic.require_version("v1")
        failures, sent = len(traffic.failures), traffic.sent
        await eventually(lambda: traffic.sent > sent + 50)
    await cluster.deploy("", prune=True)
    assert "with HTTP 5xx, above watch_errors = 5; the previous version failed 0 of" in reason
    assert reason.endswith("failing paths: /work")
    assert len(traffic.failures) == failures


async def test_no_request_fails_during_recreate_or_its_rollback(cluster: EndToEndCluster) -> None:
    await cluster.deploy(manifest("v1"))
    ports = (cluster.http_port("node-1"), cluster.http_port("node-2"))
    # It must never listen: a replica that passes a probe gets requests, which its exit would fail.
    crash = 'EXIT_AFTER_MS = "30"; READY_AFTER_MS = "60000"'
    async with generate_load(*ports, host="app.example.com") as traffic:
        for extra, outcome in (("", "deployed"), (crash, "rolled_back")):
            steps = await cluster.deploy(manifest("v2", extra, "recreate"))
            assert steps[-1][1].outcome == outcome
            assert "stopped" in [phase for phase, _ in steps]
        sent = traffic.sent
        await eventually(lambda: traffic.sent > sent + 200)
    assert traffic.failures == []

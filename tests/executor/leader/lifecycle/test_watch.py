"""Watched deploys: replaced allocations stay on standby and take over if the new ones fail."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from msgspec.structs import replace

from reconciler.edge.routing_table import build_edge_routing_table
from reconciler.fsm import commands as c
from reconciler.fsm.state import State
from reconciler.fsm.state_records import ENDED_STATUSES, DeployTrigger, ReplicaSlot, ServiceChange
from reconciler.language.spec import Route, encode_canonical_spec, spec_hash
from tests.executor.world import ExecutorCluster, service, virtual_time_world

WEB = service("web", replicas=2, routes=(Route(host="web"),))


async def deploy_watched_update(
    w: ExecutorCluster, watch_ms: int = 600_000, worker_port: int | None = None
) -> str:
    """Deploy a watched update of `web` and a worker, and return the deploy ID."""
    await w.has_ended(await w.deploy(WEB, service("worker", port=worker_port)))
    changes = []
    for spec in (replace(WEB, user="7"), service("worker", port=worker_port, user="7")):
        key = spec_hash(spec)
        await w.ledger.propose_command(c.StoreSpec(key, 0, 1, encode_canonical_spec(spec)))
        changes.append(
            ServiceChange(
                service=spec.name,
                action="update",
                spec_hash=key,
                digest="sha256:" + key,
                from_revision=1,
                to_revision=2,
                strategy="surge",
                slots=tuple(ReplicaSlot(f"node-{n + 1}") for n in range(spec.replicas)),
                watch_ms=watch_ms if spec.routes else 0,
            )
        )
    index = await w.ledger.propose_command(
        c.StartDeploy(changes=tuple(changes), origin=DeployTrigger(), budget_ms=60_000)
    )
    await w.has_ended(f"d-{index}")
    return f"d-{index}"


def live_revisions(state: State, name: str) -> list[tuple[int, str]]:
    return sorted((a.revision, a.status) for a in state.active_allocs_of_service(name) if a.live)


async def test_crash_during_watch_reverts_all_services_in_one_entry(tmp_path: Path) -> None:
    async with virtual_time_world(tmp_path) as w:
        failed = await deploy_watched_update(w)
        state = w.ledger.state
        old = {a.id for a in state.active_allocs_of_service("web") if a.standby}
        assert len(old) == 2
        assert not any(a.standby for a in state.active_allocs_of_service("worker"))
        for alloc in [a for a in state.active_allocs_of_service("web") if a.live]:
            w.nodes[alloc.node].runtime.kill(alloc.id)
        async with asyncio.timeout(30):
            state = await w.ledger.wait_until(lambda s: bool(s.deploys[failed].reverted_by))
            revert_id = state.deploys[failed].reverted_by
            assert {a.id for a in state.active_allocs_of_service("web") if a.live} == old
            assert live_revisions(state, "web") == [(3, "healthy")] * 2
            revert = await w.has_ended(revert_id)
            assert (revert.outcome, revert.origin.kind, revert.reverts) == (
                "deployed",
                "watch",
                failed,
            )
            assert revert.failure is not None
            assert "was killed by signal 9" in revert.failure.reason
            assert revert.failure.logs
            await w.ledger.wait_until(lambda s: live_revisions(s, "worker") == [(3, "healthy")])
        assert w.ledger.state.specs[w.ledger.state.services["web"].revisions[-1].spec_hash] == WEB
        assert w.ledger.state.oldest_watched_deploy_id == ""
        assert w.phases(revert_id)[0] == "started"
        assert w.phases(revert_id)[-1] == "done"


async def test_revert_holds_connections_to_a_service_without_standby(tmp_path: Path) -> None:
    def is_worker_back(state: State) -> bool:
        (worker,) = (c for c in build_edge_routing_table(state).clusters if c.service == "worker")
        assert worker.held or any(not endpoint.draining for endpoint in worker.endpoints)
        return live_revisions(state, "worker") == [(3, "healthy")] and not worker.held

    async with virtual_time_world(tmp_path) as w:
        await deploy_watched_update(w, worker_port=5432)
        for alloc in [a for a in w.ledger.state.active_allocs_of_service("web") if a.live]:
            w.nodes[alloc.node].runtime.kill(alloc.id)
        assert await w.ledger.wait_until_or_timeout(30, is_worker_back)


async def test_watch_expires_and_stops_standby_allocations(tmp_path: Path) -> None:
    async with virtual_time_world(tmp_path) as w:
        await deploy_watched_update(w, watch_ms=300)
        state = await w.until(
            lambda s: (
                not s.oldest_watched_deploy_id
                and not any(
                    a.revision == 1 and a.status not in ENDED_STATUSES
                    for a in s.allocations.values()
                )
            )
        )
        assert live_revisions(state, "web") == [(2, "healthy")] * 2


async def test_next_deploy_ends_watch(tmp_path: Path) -> None:
    async with virtual_time_world(tmp_path) as w:
        await deploy_watched_update(w)
        await w.has_ended(await w.deploy(service("api")))
        state = w.ledger.state
        assert not state.oldest_watched_deploy_id
        assert not any(a.standby for a in state.allocations.values())


async def test_lost_node_does_not_trigger_revert(tmp_path: Path) -> None:
    async with virtual_time_world(tmp_path) as w:
        failed = await deploy_watched_update(w)
        await w.ledger.propose_command(c.SetNodeStatus("node-1", "down"))
        await w.ledger.propose_command(c.SetNodeStatus("node-2", "down"))
        state = await w.until(lambda s: live_revisions(s, "web") == [(2, "healthy")] * 2)
        assert not state.deploys[failed].reverted_by


async def cut_power(w: ExecutorCluster, outage_s: float, *, kept: bool) -> None:
    """Turn every machine off and on again. With `kept`, their containers are still listed."""
    await w.unlead()
    for node in w.nodes.values():
        await node.down()
        node.runtime.cut_power(kept=kept)
    await asyncio.sleep(outage_s)
    for node in w.nodes.values():
        await node.up()
    w.lead()


@pytest.mark.slow
@pytest.mark.parametrize("kept", [False, True])
@pytest.mark.parametrize("crashes", [False, True])
async def test_watch_continues_after_a_power_cut_that_outlasts_its_period(
    tmp_path: Path, kept: bool, crashes: bool
) -> None:
    async with virtual_time_world(tmp_path) as w:
        deploy = await deploy_watched_update(w, watch_ms=20_000)
        await cut_power(w, 60, kept=kept)
        assert not await w.ledger.wait_until_or_timeout(
            15, lambda s: not s.oldest_watched_deploy_id
        )
        allocs = list(w.ledger.state.active_allocs_of_service("web"))
        assert [(a.revision, a.status) for a in allocs] == [(2, "healthy")] * 2
        for alloc in allocs if crashes else ():
            w.nodes[alloc.node].runtime.kill(alloc.id)
        state = await w.until(lambda s: not s.oldest_watched_deploy_id)
        assert state.deploys[deploy].watch_result == ("failed" if crashes else "passed")
        await w.until(lambda s: live_revisions(s, "web") == [(2 + crashes, "healthy")] * 2)


async def test_watch_is_interrupted_if_the_old_version_is_unhealthy_too(tmp_path: Path) -> None:
    async with virtual_time_world(tmp_path) as w:
        deploy = await deploy_watched_update(w)
        for node in w.nodes.values():
            node.runtime.failing_probes.add("web")
        record = (await w.until(lambda s: not s.oldest_watched_deploy_id)).deploys[deploy]
        assert "the old version fails its health check too" in record.watch_interruption


@pytest.mark.slow
async def test_revert_completes_if_leader_dies(tmp_path: Path) -> None:
    async def check_crash_point(after: int) -> None:
        directory = tmp_path / str(after)
        directory.mkdir()
        async with virtual_time_world(directory) as w:
            failed = await deploy_watched_update(w)
            w.replica.stop_after = len(w.replica.entries) + after
            for alloc in [a for a in w.ledger.state.active_allocs_of_service("web") if a.live]:
                w.nodes[alloc.node].runtime.kill(alloc.id)
            async with asyncio.timeout(60):
                while (
                    w.replica.leading
                    and live_revisions(w.ledger.state, "web") != [(3, "healthy")] * 2
                ):
                    await asyncio.sleep(0.005)
                await w.unlead()
                w.lead()
                state = await w.ledger.wait_until(
                    lambda s: (
                        not s.active_deploy and live_revisions(s, "web") == [(3, "healthy")] * 2
                    )
                )
            assert state.deploys[failed].reverted_by, after
            assert len(state.deploys) == 3, after

    async with asyncio.TaskGroup() as group:
        for after in range(8):
            group.create_task(check_crash_point(after))

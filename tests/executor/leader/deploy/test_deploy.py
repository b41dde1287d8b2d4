"""A deploy completes or rolls back under any leader, and reports every step once."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from reconciler.executor.agent.alloc_supervisor import MAX_CONCURRENT_STARTS
from reconciler.executor.leader.deploy.start_activity import MAX_IDLE_S
from reconciler.fsm import commands as c
from reconciler.fsm.state import State
from reconciler.fsm.state_records import DeployFailure, DeployTrigger
from reconciler.language.spec import (
    DEFAULT_STOP_TIMEOUT_MS,
    HealthCheckSpec,
    ListenPortSpec,
    Route,
    Volume,
)
from tests.edge.dns.lookups import build_dns_zone
from tests.executor.world import service, slow_start_service, task, virtual_time_world, world


async def test_first_deploy_reports_every_step_and_succeeds(tmp_path: Path) -> None:
    async with world(tmp_path) as w:
        deploy = await w.deploy(service("web", replicas=2), service("api"))
        ended = await w.has_ended(deploy)
        assert ended.outcome == "deployed"
        phases = w.phases(deploy)
        assert phases[:2] == ["started", "pulling"]
        assert phases[2:5] == ["scheduled"] * 3
        assert phases[-2:] == ["routed", "done"]
        assert phases.count("healthy") == 3 + 2
        assert len(w.containers()) == 3


async def test_deploy_event_ids_are_unique(tmp_path: Path) -> None:
    async with virtual_time_world(tmp_path) as w:
        deploy = await w.deploy(service("web", replicas=3))
        await w.has_ended(deploy)
        ids = [event.index for event in w.ledger.state.deploy_events[deploy]]
        assert ids == sorted(set(ids))


@pytest.mark.parametrize(
    ("tag", "reason"),
    [
        ("exits", "exited with code 3"),
        ("oom", "out of memory"),
        ("sick", "not healthy within"),
        ("denied", "cannot pull"),
    ],
)
async def test_failing_service_rolls_back_whole_deploy(
    tmp_path: Path, tag: str, reason: str
) -> None:
    async with virtual_time_world(tmp_path) as w:
        await w.has_ended(await w.deploy(service("web", replicas=2), service("api")))
        before = w.containers()
        state = w.ledger.state
        deploy = await w.deploy(service("web", replicas=2, user="7"), service("api", tag))
        ended = await w.has_ended(deploy)
        assert ended.outcome == "rolled_back"
        assert ended.failure is not None
        assert reason in ended.failure.reason
        assert w.containers() == before
        assert w.ledger.state.services == state.services
        assert "stopped" not in w.phases(deploy)


async def test_pull_timeout_names_image_and_node(tmp_path: Path) -> None:
    async with virtual_time_world(tmp_path) as w:
        ended = await w.has_ended(await w.deploy(service("web", "slow"), budget_ms=1_000))
        assert ended.failure is not None
        assert (ended.failure.service, ended.failure.has_external_cause) == ("web", True)
        assert ended.failure.reason.startswith("node-1 timed out pulling ")
        assert "--timeout" in ended.failure.reason


async def test_pull_timeout_names_no_image_that_has_arrived(tmp_path: Path) -> None:
    async with virtual_time_world(tmp_path) as w:
        deploy = await w.deploy(service("api"), service("web", "slow"), budget_ms=1_000)
        failure = (await w.has_ended(deploy)).failure
        assert failure is not None
        assert failure.service == "web"


async def test_pull_timeout_omits_the_old_node_of_a_moved_replica(tmp_path: Path) -> None:
    async with virtual_time_world(tmp_path, 2) as w:
        w.nodes["node-1"].fault = "connection refused"
        ended = await w.has_ended(await w.deploy(service("web", "slow"), budget_ms=15_000))
        assert ended.failure.reason.startswith("node-2 timed out pulling ")


async def test_timeout_after_the_pulls_blames_no_pull_on_a_lost_node(tmp_path: Path) -> None:
    async with virtual_time_world(tmp_path) as w:
        w.nodes["node-1"].images.fault = "unreachable"
        deploy = await w.deploy(slow_start_service("web", "sick"), budget_ms=10_000)
        await w.until(lambda s: bool(s.allocations))
        await w.nodes["node-1"].down()
        await w.ledger.propose_command(c.SetNodeStatus("node-1", "down", "power cut"))
        assert (await w.has_ended(deploy)).failure.reason.startswith("the deploy timed out")


async def test_timeout_before_the_pulls_does_not_blame_the_version(tmp_path: Path) -> None:
    async with virtual_time_world(tmp_path) as w:
        await w.unlead()
        w.restore_volumes = lambda _: asyncio.Event().wait()
        w.lead()
        failure = (await w.has_ended(await w.deploy(service("web"), budget_ms=1_000))).failure
        assert failure.reason.startswith("the deploy timed out")
        assert failure.has_external_cause


async def test_update_retires_old_allocations_after_commit(tmp_path: Path) -> None:
    async with virtual_time_world(tmp_path) as w:
        await w.has_ended(await w.deploy(service("web", replicas=2)))
        old = set(w.containers())
        deploy = await w.deploy(service("web", replicas=2, user="7"))
        assert (await w.has_ended(deploy)).outcome == "deployed"
        assert not old & set(w.containers())
        phases = w.phases(deploy)
        assert phases.index("routed") < phases.index("stopped")
        assert phases.count("stopped") == 2


async def test_removing_service_stops_its_containers(tmp_path: Path) -> None:
    async with virtual_time_world(tmp_path) as w:
        await w.has_ended(await w.deploy(service("web"), service("api")))
        assert (await w.has_ended(await w.deploy(remove=("api",)))).outcome == "deployed"
        assert set(w.ledger.state.services) == {"web"}
        assert len(w.containers()) == 1


async def test_services_start_after_dependencies_are_healthy(tmp_path: Path) -> None:
    async with virtual_time_world(tmp_path) as w:
        deploy = await w.deploy(service("web", depends_on=("api",)), service("api"))
        await w.has_ended(deploy)
        events = [event.to_wire_format() for event in w.ledger.state.deploy_events[deploy]]
        starts = [e for e in events if e.get("phase") == "starting"]
        passed = events.index(
            next(
                e
                for e in events
                if e.get("phase") == "healthy" and e["service"] == "api" and "alloc" not in e
            )
        )
        assert [e["service"] for e in starts] == ["api", "web"]
        assert passed < events.index(starts[1])


async def test_service_that_exits_before_its_database_is_healthy_is_restarted(
    tmp_path: Path,
) -> None:
    health = HealthCheckSpec(
        kind="command", command=("check",), interval_ms=100, deadline_ms=60_000
    )
    async with virtual_time_world(tmp_path, 1) as w:
        runtime = w.nodes["node-1"].runtime
        runtime.failing_starts["web"] = 1
        runtime.failing_probes.add("db")
        deploy = await w.deploy(service("db", health=health), service("web", health=health))
        await w.until(lambda s: any(a.restarts == 1 for a in s.active_allocs_of_service("web")))
        runtime.failing_probes.clear()
        assert (await w.has_ended(deploy)).outcome == "deployed"


@pytest.mark.slow
async def test_replaced_allocation_stops_after_in_flight_requests(tmp_path: Path) -> None:
    async with virtual_time_world(tmp_path, 1) as w:
        node = w.nodes["node-1"]
        await w.has_ended(
            await w.deploy(*(service(name, stop_timeout_ms=600_000) for name in ("idle", "web")))
        )
        old = {alloc.partition("-")[0]: alloc for alloc in w.containers()}
        node.busy = (w.ledger.state.allocations[old["web"]].address,)
        await w.has_ended(
            await w.deploy(
                *(service(name, user="7", stop_timeout_ms=600_000) for name in ("idle", "web"))
            )
        )
        async with asyncio.timeout(60):
            w.clock.ahead_s = 10.0
            await w.ledger.wait_until(lambda s: s.allocations[old["idle"]].status == "stopped")
            assert old["web"] in w.containers()
            node.busy = ()
            await w.ledger.wait_until(lambda s: s.allocations[old["web"]].status == "stopped")


@pytest.mark.parametrize("event", ["recreate", "drain"])
async def test_busy_allocation_stops_soon_if_its_service_is_down_meanwhile(
    tmp_path: Path, event: str
) -> None:
    async with virtual_time_world(tmp_path, 2) as w:
        await w.has_ended(await w.deploy(service("db", singleton=True, stop_timeout_ms=600_000)))
        (old,) = w.ledger.state.active_allocs_of_service("db")
        w.nodes[old.node].busy = (old.address,)
        if event == "drain":
            await w.ledger.propose_command(c.DrainNode(old.node))
        else:
            await w.deploy(service("db", user="7", strategy="recreate"))
        await w.until(lambda s: s.allocations[old.id].status == "stopping")

        def has_stopped(state: State) -> bool:
            return state.allocations[old.id].status == "stopped"

        assert not await w.ledger.wait_until_or_timeout(1, has_stopped)
        assert await w.ledger.wait_until_or_timeout(10, has_stopped)


@pytest.mark.parametrize("event", ["scale", "remove"])
@pytest.mark.parametrize(
    ("changes", "stops_soon"),
    [
        ({}, True),
        ({"volumes": ()}, False),
        ({"volumes": (), "stop_timeout_ms": DEFAULT_STOP_TIMEOUT_MS}, True),
        ({"routes": (Route(host="db.example.com"),)}, False),
        ({"listens": (ListenPortSpec(protocol="tcp", port=5432),)}, False),
    ],
)
async def test_stopped_database_does_not_wait_its_whole_timeout_for_connection_pools(
    tmp_path: Path, event: str, changes: dict, stops_soon: bool
) -> None:
    data = Volume(name="data", path="/data", size_bytes=1 << 20)
    settings = {"volumes": (data,), "stop_timeout_ms": 300_000, **changes}
    async with virtual_time_world(tmp_path, 1) as w:
        await w.has_ended(await w.deploy(service("db", **settings)))
        (old,) = w.ledger.state.active_allocs_of_service("db")
        w.nodes[old.node].busy = (old.address,)
        if event == "scale":
            await w.deploy(service("db", replicas=0, **settings), scale=True)
        else:
            await w.deploy(remove=("db",))
        await w.until(lambda s: s.allocations[old.id].status == "stopping")

        def has_stopped(_: State) -> bool:
            return old.id not in w.containers()

        assert not await w.ledger.wait_until_or_timeout(9, has_stopped)
        assert bool(await w.ledger.wait_until_or_timeout(6, has_stopped)) == stops_soon


@pytest.mark.slow
@pytest.mark.parametrize(("connect_delay_s", "is_kept"), [(5.0, True), (3_600.0, False)])
async def test_new_leader_waits_briefly_for_all_edges_before_it_stops_a_replaced_allocation(
    tmp_path: Path, connect_delay_s: float, is_kept: bool
) -> None:
    async with virtual_time_world(tmp_path, 2) as w:
        await w.has_ended(await w.deploy(service("web", stop_timeout_ms=600_000)))
        (old,) = w.ledger.state.active_allocs_of_service("web")
        (other,) = (node for name, node in w.nodes.items() if name != old.node)
        other.busy = (old.address,)
        await w.has_ended(await w.deploy(service("web", user="7", stop_timeout_ms=600_000)))
        await w.unlead()
        other.connect_delay_s = connect_delay_s
        w.lead()
        has_stopped = await w.ledger.wait_until_or_timeout(
            14, lambda s: s.allocations[old.id].status == "stopped"
        )
        assert has_stopped != is_kept


@pytest.mark.slow
async def test_replaced_allocation_outlasts_the_restart_of_an_agent_that_sends_it_requests(
    tmp_path: Path,
) -> None:
    """The node's Envoy keeps serving while its agent restarts, as it does in an upgrade."""
    async with virtual_time_world(tmp_path, 2) as w:
        await w.has_ended(await w.deploy(service("web", stop_timeout_ms=600_000)))
        (old,) = w.ledger.state.active_allocs_of_service("web")
        (other,) = (node for name, node in w.nodes.items() if name != old.node)
        other.busy = (old.address,)
        await w.has_ended(await w.deploy(service("web", user="7", stop_timeout_ms=600_000)))

        def has_stopped(state: State) -> bool:
            return state.allocations[old.id].status == "stopped"

        await other.down()
        assert not await w.ledger.wait_until_or_timeout(5, has_stopped)
        other.busy = ()
        await other.up()
        assert await w.ledger.wait_until_or_timeout(3, has_stopped)


@pytest.mark.slow
async def test_removed_allocation_without_deploy_stops_after_in_flight_requests(
    tmp_path: Path,
) -> None:
    """This applies to an allocation that healing started, or whose deploy was pruned."""
    async with virtual_time_world(tmp_path, 2) as w:
        await w.has_ended(await w.deploy(service("web", stop_timeout_ms=600_000)))
        await w.ledger.propose_command(c.DrainNode("node-1"))
        await w.until(lambda s: not list(s.active_allocs_on_node("node-1")))
        (web,) = w.ledger.state.active_allocs_of_service("web")
        assert web.deploy == ""
        w.nodes[web.node].busy = (web.address,)
        await w.has_ended(await w.deploy(remove=("web",)))
        await w.has_ended(await w.deploy(service("api")))
        assert web.id in w.containers()
        assert build_dns_zone(w.ledger.state).containers[web.id].kept_names == ("web",)
        w.nodes[web.node].busy = ()
        await w.until(lambda s: s.allocations[web.id].status == "stopped")


async def test_cancel_before_commit_ends_as_cancelled(tmp_path: Path) -> None:
    async with virtual_time_world(tmp_path) as w:
        deploy = await w.deploy(service("web", "sick"))
        await w.until(lambda s: any(a.status == "running" for a in s.allocations.values()))
        await w.ledger.propose_command(
            c.RollBackDeploy(deploy, DeployFailure(reason="cancelled", cancelled=True))
        )
        assert (await w.has_ended(deploy)).outcome == "cancelled"
        assert w.containers() == {}
        assert w.ledger.state.services == {}


async def test_node_fault_is_retried_once_on_another_node(tmp_path: Path) -> None:
    async with virtual_time_world(tmp_path) as w:
        deploy = await w.deploy(service("web", "nodefault"))
        ended = await w.has_ended(deploy)
        assert ended.outcome == "rolled_back"
        tried_nodes = [a.node for a in w.ledger.state.allocs_of_deploy(deploy)]
        assert len(tried_nodes) == 2
        assert len(set(tried_nodes)) == 2


async def test_exited_live_container_is_restarted_and_counted(tmp_path: Path) -> None:
    async with virtual_time_world(tmp_path) as w:
        await w.has_ended(await w.deploy(service("web")))
        ((alloc, node),) = w.containers().items()
        w.nodes[node].runtime.kill(alloc)
        state = await w.until(
            lambda s: (
                s.allocations[alloc].restarts == 1 and s.allocations[alloc].status == "healthy"
            )
        )
        assert "signal 9" in next(
            str(e.to_wire_format())
            for e in state.events_after(0)
            if "restarting" in str(e.to_wire_format())
        )


async def test_agent_restart_restarts_no_container(tmp_path: Path) -> None:
    async with world(tmp_path) as w:
        await w.has_ended(await w.deploy(service("web", replicas=3)))
        node = w.nodes["node-2"]
        started = list(node.runtime.started)
        await node.down()
        await node.up()
        async with asyncio.timeout(60):
            assert w.links is not None
            await w.links.wait_until(lambda: w.links is not None and w.links["node-2"].connected)
        deploy = await w.deploy(service("api", replicas=3))
        assert (await w.has_ended(deploy)).outcome == "deployed"
        assert [a for a in node.runtime.started if a.startswith("web")] == started


@pytest.mark.slow
async def test_queued_starts_do_not_exceed_health_deadline(tmp_path: Path) -> None:
    """The starts together take several times the deadline, which applies to each separately."""
    async with virtual_time_world(tmp_path, 1) as w:
        w.nodes["node-1"].runtime.start_s = 0.5
        health = HealthCheckSpec(
            kind="command", command=("check",), interval_ms=100, deadline_ms=1_500
        )
        deploy = await w.deploy(service("web", replicas=10 * MAX_CONCURRENT_STARTS, health=health))
        assert (await w.has_ended(deploy)).outcome == "deployed"
        assert w.nodes["node-1"].runtime.peak_starting == MAX_CONCURRENT_STARTS
        assert len(w.containers()) == 10 * MAX_CONCURRENT_STARTS


async def test_queued_start_is_dropped_if_deploy_is_cancelled(tmp_path: Path) -> None:
    async with virtual_time_world(tmp_path, 1) as w:
        w.nodes["node-1"].runtime.start_s = 0.5
        deploy = await w.deploy(service("web", replicas=10 * MAX_CONCURRENT_STARTS))
        await w.ledger.wait_until(
            lambda s: any(a.status == "running" for a in s.allocs_of_deploy(deploy))
        )
        await w.ledger.propose_command(
            c.RollBackDeploy(deploy, DeployFailure(reason="enough", cancelled=True))
        )
        assert (await w.has_ended(deploy)).outcome == "cancelled"
        assert not w.containers()
        assert len(w.nodes["node-1"].runtime.started) < 10 * MAX_CONCURRENT_STARTS


@pytest.mark.parametrize("kind", ["rollback", "manual"])
async def test_only_a_rollback_records_the_settings_that_it_changes(
    tmp_path: Path, kind: str
) -> None:
    async with virtual_time_world(tmp_path) as w:
        await w.has_ended(await w.deploy(service("web")))
        deploy = await w.deploy(service("web", user="7"), origin=DeployTrigger(kind=kind))
        warnings = "".join((await w.has_ended(deploy)).warnings)
        assert ("changes the settings of web: user" in warnings) is (kind == "rollback")


async def test_failed_deploy_names_only_its_own_migrations(tmp_path: Path) -> None:
    async with virtual_time_world(tmp_path) as w:
        await w.has_ended(await w.deploy(service("web"), tasks=(task("first", run="before"),)))
        deploy = await w.deploy(service("web", "exits"), tasks=(task("second", run="before"),))
        assert (await w.has_ended(deploy)).migrations_run == ("second",)


async def test_migration_that_is_cancelled_while_it_starts_may_have_run(tmp_path: Path) -> None:
    async with virtual_time_world(tmp_path, 1) as w:
        w.nodes["node-1"].runtime.start_s = 5
        deploy = await w.deploy(service("web"), tasks=(task("migrate", run="before"),))
        await w.until(lambda s: bool(s.runs))
        assert not await w.ledger.wait_until_or_timeout(1, lambda s: s.deploys[deploy].is_finished)
        await w.ledger.propose_command(
            c.RollBackDeploy(deploy, DeployFailure(reason="cancelled", cancelled=True))
        )
        assert (await w.has_ended(deploy)).migrations_run == ("migrate",)


async def test_migration_that_a_power_cut_has_ended_counts_as_run(tmp_path: Path) -> None:
    async with virtual_time_world(tmp_path, 1) as w:
        deploy = await w.deploy(service("web"), tasks=(task("migrate", "ok", run="before"),))
        await w.until(lambda s: any(run.status == "running" for run in s.runs.values()))
        node = w.nodes["node-1"]
        await node.down()
        node.runtime.cut_power(kept=True)
        await node.up()
        assert (await w.has_ended(deploy)).migrations_run == ("migrate",)


async def test_new_leader_does_not_repeat_the_warning_about_a_migration(tmp_path: Path) -> None:
    async with virtual_time_world(tmp_path, 1) as w:
        w.nodes["node-1"].runtime.stop_s = 5
        deploy = await w.deploy(service("web", "sick"), tasks=(task("migrate", run="before"),))
        await w.until(lambda s: bool(s.deploys[deploy].migrations_run))
        await w.unlead()
        w.lead()
        await w.has_ended(deploy)
        assert w.phases(deploy).count("warning") == 1


@pytest.mark.slow
async def test_rollback_waits_for_a_container_within_its_stop_timeout(tmp_path: Path) -> None:
    async with virtual_time_world(tmp_path, 1) as w:
        w.nodes["node-1"].runtime.stop_s = MAX_IDLE_S + 10
        deploy = await w.deploy(service("web", "sick", stop_timeout_ms=300_000))
        assert (await w.has_ended(deploy, 300)).outcome == "rolled_back"
        assert w.containers() == {}


@pytest.mark.slow
async def test_unrelated_task_does_not_prolong_a_rollback_that_cannot_succeed(
    tmp_path: Path,
) -> None:
    health = HealthCheckSpec(kind="command", command=("check",), deadline_ms=3_600_000)
    async with virtual_time_world(tmp_path, 1) as w:
        await w.has_ended(
            await w.deploy(service("db", health=health), tasks=(task("report", "ok"),))
        )
        report = w.ledger.state.tasks["report"]
        await w.ledger.propose_command(
            c.StartRun(
                run="report-now",
                name="report",
                spec_hash=report.spec_hash,
                digest=report.digest,
                node="node-1",
            )
        )
        w.nodes["node-1"].runtime.failing_starts["db"] = 1_000
        deploy = await w.deploy(service("db", user="7", strategy="recreate"))
        assert (await w.has_ended(deploy, 2 * MAX_IDLE_S)).outcome == "rollback_failed"
        assert "report-now" in w.containers()


async def test_new_leader_says_that_an_overdue_replica_was_never_healthy(tmp_path: Path) -> None:
    async with virtual_time_world(tmp_path, 1) as w:
        deploy = await w.deploy(service("web", "sick"))
        await w.until(lambda s: any(a.status == "running" for a in s.allocations.values()))
        await w.unlead()
        assert not await w.ledger.wait_until_or_timeout(3, lambda s: s.deploys[deploy].is_finished)
        w.lead()
        assert "was not healthy within 2 s" in (await w.has_ended(deploy)).failure.reason

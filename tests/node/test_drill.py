"""The guards that keep a recovery drill from affecting anything outside its cluster."""

from __future__ import annotations

import ast
import asyncio

import dns.message
import dns.rcode
import pytest
from msgspec.structs import replace

from reconciler.edge.dns.zone_resolver import ZoneResolver
from reconciler.executor.leader.container_start_request import alloc_start_request
from reconciler.fsm import commands as c
from reconciler.ledger.drill_gate import supervise_as_drill_allows
from reconciler.util.containment import FailureTracker, SupervisedLoop
from tests.edge.dns.lookups import build_dns_zone
from tests.failures.rows import ROOT
from tests.fsm.machine import make_cluster, make_service
from tests.support.fake_replica import memory_ledger

LOOPS_STOPPED_IN_A_DRILL = {
    *("alarms", "certificates", "log exports", "previews", "schedules", "sources", "statuses"),
    *("outside", "updates", "verifications"),
}


def test_every_loop_that_reaches_outside_the_cluster_is_stopped_in_a_drill() -> None:
    stopped = {
        call.args[0].value
        for path in (ROOT / "reconciler").rglob("*.py")
        if "SupervisedLoop(" in (text := path.read_text())
        for call in ast.walk(ast.parse(text))
        if isinstance(call, ast.Call) and getattr(call.func, "id", "") == "SupervisedLoop"
        if [ast.unparse(k.value) for k in call.keywords if k.arg == "in_drill"] == ["False"]
    }
    assert stopped == LOOPS_STOPPED_IN_A_DRILL


def test_only_an_empty_cluster_becomes_a_drill() -> None:
    machine = make_cluster()
    machine.deploy(make_service("web"))
    assert "service web" in machine.submit(c.BeginDrill())
    assert not machine.state.drill


async def test_loop_that_may_not_run_in_a_drill_stops_and_never_starts_again() -> None:
    ledger, _ = memory_ledger()
    started = asyncio.Queue[bool]()

    def start(in_drill: bool) -> asyncio.Task[None]:
        async def run() -> None:
            started.put_nowait(in_drill)
            await asyncio.Event().wait()

        loop, tracker = SupervisedLoop("test", run, in_drill), FailureTracker(ledger.clock)
        return asyncio.create_task(supervise_as_drill_allows(ledger, loop, tracker))

    allowed, forbidden = start(True), start(False)
    assert {await started.get(), await started.get()} == {True, False}
    await ledger.propose_command(c.BeginDrill())
    await forbidden
    await start(False)
    assert (started.empty(), allowed.done()) == (True, False)
    allowed.cancel()


@pytest.mark.parametrize("drill", [False, True])
def test_containers_of_a_drill_are_isolated_and_resolve_only_each_other(drill: bool) -> None:
    machine = make_cluster()
    machine.deploy(make_service("web"))
    state = replace(machine.state, drill=drill)
    request = alloc_start_request(state, next(iter(state.allocations.values())), 1)
    assert request is not None
    assert request.drill == drill
    resolver = ZoneResolver(build_dns_zone(state), 1)

    def resolve(name: str) -> int | None:
        wire = resolver.resolve(dns.message.make_query(name, "A").to_wire(), tcp=False)
        return None if wire is None else dns.message.from_wire(wire).rcode()

    assert resolve("web.mill") == dns.rcode.NOERROR
    assert resolve("example.com") == (dns.rcode.SERVFAIL if drill else None), "None: forwarded"

"""The incidents, and how their results are judged."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from functools import partial
from statistics import fmean
from typing import Literal, NamedTuple

from tests.proof.incidents.pair import THREADS, WORK_S, Pair
from tests.proof.incidents.visitors import PATIENCE_S, Visit

TOLERANCE = 0.02
AFTER_S = 60
DRAIN_S = 70
"""The queue of a peak of 90 s lasts this much longer."""
RESTART_S = 40
"""A restart may fail the requests that were waiting, and those of this time after it."""
MAX_EXCUSED_SHARE = 1 / 3
"""A replica restarts at most every five minutes, which excuses about a quarter of the requests."""
MAX_LATENCY_FACTOR = 1.5
LATENCY_SLACK_S = 2
"""mill's mean response time may be that factor times nginx's, plus this time."""
PAGES = ("/about", "/about", "/about", "/about", "/")

Script = Callable[[Pair], Awaitable[object]]


class Incident(NamedTuple):
    """A row of the table.

    `floor` is the least share of right responses on mill, a little below the published one.
    `needs`: the home page, which is also the health path, needs a `service` or a `database`.
    `release` is what must become of the script's release. `is_unseen`: no visitor need notice the
    fault, so the script checks that mill did. `is_alone`: the fault would also hit other rows.
    """

    script: Script
    promise: Literal["no worse", "no worse between restarts", "better", "fewer slow responses"]
    floor: float
    replicas: int = 1
    needs: str = ""
    app: str = "flask"
    tolerance: float = TOLERANCE
    release: Literal["", "served", "rolled back", "never healthy"] = ""
    server: Literal["gunicorn", "many threads", "starving"] = "gunicorn"
    is_unseen: bool = False
    is_alone: bool = False


async def _later(delay_s: float, action: Callable[[], Awaitable[object]]) -> None:
    await asyncio.sleep(delay_s)
    await action()


async def peak(pair: Pair, duration_s: float = 90) -> None:
    await pair.send(["/work"], 1.15 * pair.capacity, duration_s)
    await pair.send(["/work"], 0.8 * pair.capacity, DRAIN_S + AFTER_S)


def peak_with(action: Script) -> Script:
    return lambda pair: asyncio.gather(peak(pair), _later(55, partial(action, pair)))


async def peak_in_watch(pair: Pair) -> None:
    await pair.release()
    await peak(pair)


async def outage(pair: Pair, duration_s: float = 720) -> None:
    paths = ("/about", "/about", "/about", "/about", "/actuator/health")
    paths = paths if pair.app == "spring" else PAGES
    await pair.set_service(is_up=False)
    await pair.send(paths, 1, duration_s)
    await pair.set_service(is_up=True)
    await pair.send(paths, 1, AFTER_S)


async def outage_before_release(pair: Pair) -> None:
    await asyncio.gather(outage(pair), _later(45, pair.release))


async def outage_in_watch(pair: Pair) -> None:
    await pair.release()
    await outage(pair)


async def database_down(pair: Pair) -> None:
    allow = f'alter database "{pair.name}" allow_connections '
    await pair.run_sql(allow + "false", database="postgres")
    await pair.send(PAGES, 2, 120)
    await pair.run_sql(allow + "true", database="postgres")
    await pair.send(PAGES, 2, AFTER_S)


async def database_locked(pair: Pair) -> None:
    lock = pair.run_sql("begin; lock products; select pg_sleep(120); commit")
    await asyncio.gather(lock, pair.send(PAGES, 2, 120 + AFTER_S))


async def downloads(pair: Pair, connection: str) -> None:
    # Whether an end is lost depends on where it lies when the kernel's buffer is full.
    paths = [f"/download/{size}" for size in range(7_000_000, 10_000_000, 130_000)]
    await asyncio.gather(pair.send(paths, 0.3, 80, connection), pair.send(PAGES, 0.5, 80 + AFTER_S))


async def broken_replicas(pair: Pair, count: int, fault: str) -> None:
    async with pair.break_replicas(count, fault):
        await pair.send(PAGES, 3, 120)
    await pair.send(PAGES, 3, AFTER_S)


async def stuck_replica(pair: Pair) -> None:
    paths = ("/about", "/about", "/")
    async with pair.break_replicas(1, "stuck"):
        await pair.send(paths, 3, 180)
    await pair.send(paths, 3, AFTER_S)


async def hung_probe(pair: Pair) -> None:
    async with pair.break_replicas(1, "probe"):
        await pair.send(["/work"], 0.8 * pair.capacity, 180)
        allocs = await pair.list_allocs()
        assert any(alloc["status"] != "healthy" for alloc in allocs), allocs
    await pair.send(["/work"], 0.8 * pair.capacity, AFTER_S)


async def agents_away(pair: Pair) -> None:
    """Stop each agent in turn for a minute. nginx has no agent, so nothing happens to it."""
    (first,) = await pair.list_allocs()
    paths = ("/about", "/", "/work", "/about")
    for number in list(pair.machines.agents):
        async with pair.stop_agent(number):
            await pair.send(paths, 3, 60)
            assert await pair.list_failing_ingresses() == [number]
        await pair.send(paths, 3, 20)
        assert await pair.list_failing_ingresses() == []
    assert first["id"] not in [alloc["id"] for alloc in await pair.list_allocs()]


async def hung_threads(pair: Pair) -> None:
    for _ in range(THREADS):
        pair.request("/hang")
    await pair.send(PAGES, 0.5, 600)


async def bad_release(pair: Pair, bug: str) -> None:
    await asyncio.gather(
        pair.send(PAGES, 2, 120 + AFTER_S), _later(10, partial(pair.release, bug=bug))
    )


INCIDENTS = {
    "outage": Incident(outage, "no worse", 0.78, needs="service"),
    "outage-spring": Incident(outage, "no worse", 0.76, needs="service", app="spring"),
    "outage-before-release": Incident(
        outage_before_release, "no worse", 0.79, 2, "service", release="never healthy"
    ),
    "outage-in-watch": Incident(outage_in_watch, "no worse", 0.79, 2, "service", release="served"),
    "long-peak": Incident(partial(peak, duration_s=600), "no worse between restarts", 0.30, 2),
    "hung-threads": Incident(hung_threads, "better", 0.38),
    **{f"peak-{count}": Incident(peak, "no worse", 0.98, count) for count in (1, 2, 3)},
    "peak-scale": Incident(peak_with(Pair.add_replica), "no worse", 0.98, 3),
    "peak-restart": Incident(peak_with(Pair.restart), "no worse", 0.98, 2),
    "peak-release": Incident(
        peak_with(partial(Pair.release, work_s=0.95 * WORK_S)),
        "no worse",
        0.98,
        2,
        release="served",
    ),
    "peak-in-watch": Incident(peak_in_watch, "no worse", 0.98, 2, release="served"),
    "peak-starving": Incident(peak_with(Pair.add_replica), "no worse", 0.98, 3, server="starving"),
    "one-stuck": Incident(stuck_replica, "better", 0.96, 2, server="many threads"),
    "hung-probe": Incident(hung_probe, "no worse", 0.98, 2, is_unseen=True),
    "agents-away": Incident(agents_away, "no worse", 1.0, is_unseen=True, is_alone=True),
    "database-down": Incident(database_down, "no worse", 0.84, 2, "database"),
    # A published limit: each probe of the locked page blocks a thread too, so they run out sooner.
    "database-locked": Incident(database_locked, "no worse", 0.57, 2, "database", tolerance=0.04),
    "downloads": Incident(partial(downloads, connection="keep-alive"), "no worse", 0.94),
    "downloads-close": Incident(partial(downloads, connection="close"), "no worse", 0.94),
    "one-slow": Incident(
        partial(broken_replicas, count=1, fault="slow"), "fewer slow responses", 0.98, 3
    ),
    "one-frozen": Incident(partial(broken_replicas, count=1, fault="frozen"), "better", 0.94, 3),
    "one-failing": Incident(partial(broken_replicas, count=1, fault="errors"), "better", 0.92, 3),
    "two-frozen": Incident(partial(broken_replicas, count=2, fault="frozen"), "better", 0.89, 3),
    **{
        f"release-{bug}": Incident(
            partial(bad_release, bug=bug), "better", floor, release="rolled back"
        )
        for bug, floor in (("crash", 0.97), ("hang", 0.86), ("errors", 0.90))
    },
}
"""The longest come first."""


def compute_share(visits: Sequence[Visit]) -> float:
    return sum(visit.is_right for visit in visits) / len(visits)


def count_slow(visits: Sequence[Visit]) -> int:
    return sum(visit.is_slow for visit in visits)


def compute_latencies_s(visits: Sequence[tuple[Visit, Visit]]) -> tuple[float, float]:
    """Return each side's mean time for the requests to which both gave a right response."""
    right = [pair for pair in visits if all(visit.is_right for visit in pair)]
    if not right:
        return 0, 0
    return fmean(mill.duration_s for mill, _ in right), fmean(
        plain.duration_s for _, plain in right
    )


def find_violation(
    incident: Incident,
    visits: Sequence[tuple[Visit, Visit]],
    restarts_s: Sequence[float],
    push_output: str = "",
) -> str:
    """Return how mill, whose visits come first in each pair, breaks the promise; or ""."""
    if not visits:
        return "no request was sent"
    mill, plain = zip(*visits, strict=True)
    if compute_share(mill) < incident.floor:
        return f"below the floor of {incident.floor:.0%}"
    if missing := _find_missing_event(incident, mill, plain, push_output):
        return missing
    if incident.promise == "no worse between restarts":
        visits = [
            pair
            for pair in visits
            if not any(-PATIENCE_S < pair[0].started_s - at_s < RESTART_S for at_s in restarts_s)
        ]
        if len(visits) < (1 - MAX_EXCUSED_SHARE) * len(mill):
            return "restarts took too much of the time"
    mill, plain = zip(*visits, strict=True)
    lead = compute_share(mill) - compute_share(plain)
    if lead < -incident.tolerance:
        return "worse"
    mill_s, plain_s = compute_latencies_s(visits)
    if mill_s > MAX_LATENCY_FACTOR * plain_s + LATENCY_SLACK_S:
        return "slower"
    if incident.promise == "better" and lead <= TOLERANCE:
        return "not better"
    if incident.promise == "fewer slow responses" and count_slow(mill) >= count_slow(plain):
        return "no fewer slow responses"
    return ""


def _find_missing_event(
    incident: Incident, mill: Sequence[Visit], plain: Sequence[Visit], push_output: str
) -> str:
    """Return which fault or release of the script did not take place; or ""."""
    has_new_version = any(visit.version for visit in mill)
    if incident.release == "never healthy":
        if has_new_version or "GET /" not in push_output:
            return "the release did not fail its health check"
    elif incident.release and not has_new_version:
        return "the release never served"
    if incident.is_unseen:
        return ""
    if not _has_suffered(plain):
        return "the fault had no effect on nginx"
    if incident.release == "rolled back":  # retries may hide its fault from the visitors
        return "" if mill[-1].version == 0 else "the release was not rolled back"
    return "" if _has_suffered(mill) else "the fault had no effect on mill"


def _has_suffered(visits: Sequence[Visit]) -> bool:
    return any(visit.is_slow or not visit.is_right for visit in visits)

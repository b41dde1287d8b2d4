"""Compare mill with Kamal 2: a push, a rollback and a failing release, each under traffic.

Both sides use their real clients. Kamal has its fastest ordinary settings.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from bench.figures import COUNT, Baseline, Figure, in_turns, rounds, run_benchmark
from bench.kamal_site import FAILURE_DEADLINE_S, KamalApp, MillApp, Release, find_kamal, open_site

ROUNDS = 9
STOPPED = Figure(
    "from the command until a changed line in an app of 2,000 files is built and serves, with "
    "mill's BuildKit stopped at first",
    "s",
    (Baseline("Kamal", max_ratio=0.65),),
    is_headline=True,
    short_name="from push to live, 2,000 files",
)
EQUAL = Figure(
    "that push with equal settings, so that both sides switch at their first passing health check",
    "s",
    (Baseline("Kamal", max_ratio=0.5),),
    is_headline=True,
    short_name="that push, switching as early as Kamal",
)
RUNNING = Figure(
    "from the command until an app of 2,000 files serves, with BuildKit running",
    "s",
    (Baseline("Kamal"),),
)
ROLLBACK = Figure(
    "from the command for a rollback until the previous version serves",
    "s",
    (Baseline("Kamal", max_ratio=0.45),),
    is_headline=True,
    short_name="a rollback",
)
FAILURE = Figure(
    f"until the command ends for a release that fails its health check for {FAILURE_DEADLINE_S} s",
    "s",
    (Baseline("Kamal"),),
)
FAILED_ON_MILL = Figure(
    "requests that fail during good and failing releases on mill", COUNT, limit=0
)
FAILED_ON_KAMAL = Figure("requests that fail during good and failing releases on Kamal", COUNT)


def run_in_turns(number: int, *steps: Callable[[], Release]) -> list[Release]:
    """Return the results of the steps in their given order, whichever has run first."""
    results = {step: step() for step in in_turns(number, steps)}
    return [results[step] for step in steps]


def record_requests(figure: Figure, *releases: Release) -> None:
    failed = sum(release.failed_requests for release in releases)
    figure.record_count(failed, among=sum(release.requests for release in releases))


def main() -> None:
    with open_site(find_kamal()) as site:
        mill = MillApp(site, "shop", site.real_app)
        kamal = KamalApp(site, "shop", site.real_app)
        mill_failing = MillApp(site, "tiny", site.tiny_app)
        kamal_failing = KamalApp(site, "tiny", site.tiny_app)
        mill.deploy("warm")
        kamal.deploy("warm")

        def deploy_after_pause(version: str, settings: str = "") -> Release:
            site.make_node_idle()
            return mill.deploy(version, settings=settings)

        for number in rounds(at_least=ROUNDS):
            first = f"a{number}"
            second = f"b{number}"
            third = f"c{number}"
            equal = run_in_turns(
                number,
                partial(deploy_after_pause, third, 'bake = "1ms"'),
                partial(kamal.deploy, third),
            )
            stopped = run_in_turns(
                number, partial(deploy_after_pause, first), partial(kamal.deploy, first)
            )
            running = run_in_turns(
                number, partial(mill.deploy, second), partial(kamal.deploy, second)
            )
            rollback = run_in_turns(number, mill.roll_back, kamal.roll_back)
            failure = run_in_turns(
                number,
                partial(mill_failing.deploy, first, is_broken=True),
                partial(kamal_failing.deploy, first, is_broken=True),
            )
            STOPPED.record(*(release.live_s for release in stopped))
            EQUAL.record(*(release.live_s for release in equal))
            ROLLBACK.record(*(release.live_s for release in rollback))
            RUNNING.record(*(release.live_s for release in running))
            FAILURE.record(*(release.returned_s for release in failure))
            on_mill, on_kamal = zip(equal, stopped, running, rollback, failure, strict=True)
            record_requests(FAILED_ON_MILL, *on_mill)
            record_requests(FAILED_ON_KAMAL, *on_kamal)


if __name__ == "__main__":
    run_benchmark(main)

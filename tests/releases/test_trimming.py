"""Trimming the deploy records changes no decision about the releases that mill keeps."""

from __future__ import annotations

import contextlib
import random
from collections.abc import Iterable
from itertools import islice

import pytest
from msgspec.structs import replace

from reconciler.errors import MillError
from reconciler.executor.leader.control_loops import trim_history_command
from reconciler.fsm import commands as c
from reconciler.fsm.apply import apply
from reconciler.fsm.codec import LogEntry
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Deploy, DeployTrigger
from reconciler.plan.releases import next_step, rollback_targets, rolled_back, running
from reconciler.plan.releases.history import Release, find_release_history
from reconciler.plan.releases.hotfixes import list_hotfixed_workloads
from reconciler.plan.releases.promotion import find_promotable_commits
from reconciler.plan.releases.retention import RETAINED_RELEASES
from reconciler.plan.watch.handover import make_early_watch_end
from tests.executor.admission_harness import AdmissionHarness, service_manifest
from tests.executor.leader.release_shop import ADA, YEAR_MS, Shop, app
from tests.executor.leader.source_with_secrets import FILES, FROM_FILE
from tests.plan.cluster import make_three_node_cluster
from tests.releases.model import World

pytestmark = [pytest.mark.asyncio, pytest.mark.slow]

STEPS = 30
WEIGHTS = {
    "commit": 8,
    "retry": 2,
    "fail": 2,
    "hotfix": 5,
    "discard": 2,
    "rollback": 2,
    "rollback-service": 1,
    "scale": 2,
    "restart": 2,
}
OTHER_DEPLOYS = {
    f"d-{number}": Deploy(
        id=f"d-{number}", changes=(), origin=DeployTrigger(), started_ms=0, deadline_ms=0
    )
    for number in range(10**9, 10**9 + 20)
}
"""A trim keeps the newest 20 deploys of the cluster."""


class RandomHistory:
    """A source with two services and a secret, and users who act at random."""

    def __init__(self, seed: int) -> None:
        parser = World(State(), (), {})
        self.shop = Shop(AdmissionHarness(parser, "", make_three_node_cluster()))
        self.steps: list[str] = []
        self._rng = random.Random(seed)
        self._head = {"web": 0, "worker": 0, "secret": 0}

    async def take_step(self) -> None:
        rng, shop = self._rng, self.shop
        (step,) = rng.choices(list(WEIGHTS), list(WEIGHTS.values())) if self.steps else ["commit"]
        name, version = rng.choice(("web", "worker")), rng.randrange(12)
        self.steps.append(f"{shop.state.index}: {step} {name} {version}")
        with contextlib.suppress(MillError):
            await self._act(step, name, version)
        for watched in shop.state.deploys_in_post_deploy_watch():
            result = rng.choice(("passed", "passed", "passed", "failed", "interrupted"))
            self.steps[-1] += f", {result}"
            if result == "failed":
                shop.revert()
            elif result == "passed":
                shop.harness.cluster.submit(c.EndDeployWatch(watched.id))
            else:
                shop.harness.cluster.submit(make_early_watch_end(shop.state, watched, "drained"))

    async def _act(self, step: str, name: str, version: int) -> None:
        shop, harness, head = self.shop, self.shop.harness, self._head
        if step in ("commit", "fail"):
            head[self._rng.choice((name, name, name, "secret", "readme"))] = version
        text, file = app(head["web"], worker=head["worker"]), [*FILES.values()][head["secret"] % 3]
        match step:
            case "commit" | "retry" | "discard":
                if shop.state.sources["shop"].hold:
                    harness.cluster.submit(c.ReleaseSourceHold("shop"))
                await shop.push(
                    text,
                    file,
                    retry=step == "retry",
                    discards=(name,) * (step == "discard"),
                    rollbacks=shop.state.sources["shop"].resumed,
                )
            case "fail":
                shop.fail(await shop.start(text, file))
            case "hotfix" if name == "web":
                await harness.deploy(app(version, worker=version).removeprefix(FROM_FILE))
            case "hotfix":
                await harness.deploy(service_manifest(name, extra=f'user = "{version}"'))
            case "rollback":
                await shop.roll_back()
            case "rollback-service":
                harness.execute(await harness.rollback(name, None, ADA))
            case "scale":
                harness.execute(
                    await harness.scale(name, 1 + version % 2, DeployTrigger(kind=step))
                )
            case _:
                harness.execute(await harness.restart(name, origin=DeployTrigger(kind=step)))


def trim(state: State) -> State:
    """Return the state with the deploys that outlast a year in a busy cluster."""
    command = trim_history_command(state, state.time_ms + YEAR_MS)
    busy = replace(state, deploys=state.deploys | OTHER_DEPLOYS)
    kept = apply(busy, state.index + 1, LogEntry(state.time_ms, command))[0].deploys
    return replace(state, deploys={key: kept[key] for key in state.deploys if key in kept})


def describe(release: Release) -> object:
    versions = {name: version.identity for name, version in release.workloads.items()}
    return release.id, release.commit, release.secrets, release.hotfixed, versions


def list_decisions(state: State) -> dict[str, object]:
    history, source = find_release_history(state, "shop"), state.sources["shop"]
    targets = islice(rollback_targets.list_earlier_good_releases(history), RETAINED_RELEASES - 1)
    watch, services = history.watches.get(history.live.commit), state.services
    promotable = find_promotable_commits(state, "shop", state.time_ms + YEAR_MS).commits
    return {
        "live": describe(history.live),
        "targets": list(map(describe, targets)),
        "revisions": [rollback_targets.find_previous_revision(state, s) for s in services.values()],
        "failed": {(f.name, f.deploy.id) for f in rolled_back.list_failed_versions(state, "shop")},
        "secrets": set(find_release_history(state, "shop").rolled_back_secrets),
        "watch": watch and watch.result,
        "promotable": source.applied in promotable,
        "differences": [(d.name, d.kind) for d in running.list_differences_from_git(state, source)],
        "hotfixes": [(h.workload, h.record) for h in list_hotfixed_workloads(state, "shop")],
        "discards": [running.list_workloads_of_same_hotfix(state, "shop", n) for n in services],
        "advice": next_step.find_next_step_for_source(state, source),
    }


async def check_history(seed: int) -> None:
    history = RandomHistory(seed)
    for _ in range(STEPS):
        await history.take_step()
        state = history.shop.state
        expected = list_decisions(state)
        # A second trim removes the records that only the removed ones needed.
        for trimmed in (once := trim(state), trim(once)):
            assert list_decisions(trimmed) == expected, (seed, history.steps)
        history.shop.harness.cluster.state = trimmed if seed % 2 else state


@pytest.mark.parametrize(
    "seeds", [(28, 42, 55, 57, 160), pytest.param(range(300), marks=pytest.mark.soak)]
)
async def test_trim_changes_no_decision(seeds: Iterable[int]) -> None:
    for seed in seeds:
        await check_history(seed)

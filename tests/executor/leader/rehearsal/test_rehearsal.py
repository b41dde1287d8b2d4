"""Deploy rehearsals. Earlier deploys are simulated too, so no cluster is needed.
`end_to_end/test_rehearsals.py` compares the predictions with real deploys.
"""

from __future__ import annotations

import asyncio
import tempfile
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass
from itertools import islice
from math import inf
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio
from msgspec.structs import replace

from reconciler.executor.leader.admission.deploy_admission import DeployAdmission
from reconciler.executor.leader.admission.deploy_commands import AdmittedDeploy
from reconciler.executor.leader.admission.manifest_parser_pool import ParserPool
from reconciler.executor.leader.rehearsal import simulation_process as rehearsing
from reconciler.executor.leader.rehearsal import simulation_runner
from reconciler.executor.leader.rehearsal.deploy_simulation import (
    DeployRehearsalInput,
    DeployRehearsalScenario,
    InjectedFault,
)
from reconciler.executor.leader.rehearsal.simulation_process import (
    OBSERVE_AFTER_CRASH_S,
    estimate_container_and_pull_times,
    run_scenarios,
)
from reconciler.executor.leader.rehearsal.simulation_report import (
    RehearsalReport,
    RehearsalScenarioResult,
)
from reconciler.executor.leader.rehearsal.simulation_runner import TMPFS_DIR, run_rehearsal
from reconciler.executor.requests import DeployRequest
from reconciler.fsm import commands as c
from reconciler.fsm.state import State
from reconciler.versioned_structs import FORMAT
from tests.executor.admission_harness import decrypt_secret
from tests.git.small_cluster import create_single_node_ledger

pytestmark = pytest.mark.asyncio(loop_scope="session")

OLD, NEW = "1" * 64, "2" * 64
NODES = ("node-1", "node-2", "node-3")


def web_manifest(digest: str, extra: str = "") -> str:
    return f"""
service "web" {{
  image = "example.com/web@sha256:{digest}"
  port = 80
  replicas = 2
  {extra}
  health {{ path = "/"; deadline = "20s" }}
  route "web.example.com" {{ path = "/" }}
}}
"""


def db_manifest(digest: str) -> str:
    return f"""
service "db" {{
  image = "example.com/db@sha256:{digest}"
  port = 80
  health {{ path = "/" }}
  volume "data" {{ path = "/data"; size = "10M" }}
}}
"""


@dataclass
class RehearsalHarness:
    """The state of a three-node cluster on which deploys are simulated."""

    reader: ParserPool
    state: State

    async def admit(self, text: str) -> AdmittedDeploy:
        async def state() -> State:
            return self.state

        async def resolve_unexpected(_name: str, _auth: str | None) -> str:
            raise AssertionError("all images are pinned")

        return await DeployAdmission(
            state, self.reader, resolve_unexpected, decrypt_secret
        ).admit_dry_run(self.state, DeployRequest(files={"a.mill": text.encode()}))

    async def copy(self, text: str) -> DeployRehearsalInput:
        admitted = await self.admit(text)
        return DeployRehearsalInput(
            self.state,
            (*admitted.store_commands, admitted.start),
            {},
            "node-1",
            self.state.time_ms,
            *estimate_container_and_pull_times(self.state),
        )

    async def deploy(self, text: str) -> RehearsalScenarioResult:
        """Simulate a deploy and keep the resulting state."""
        copy = await self.copy(text)

        def play(directory: Path) -> DeployRehearsalScenario:
            world = DeployRehearsalScenario(copy, InjectedFault(observe_s=5.0), directory)
            self.played = world.simulate()
            return world

        self.state = (await run_in_thread(play)).ledger.state
        return self.played

    async def rehearse(
        self, text: str, full: tuple[str, ...] = (), max_scenarios: int | None = None
    ) -> RehearsalReport:
        """Return the final rehearsal result, or the result after `max_scenarios` scenarios."""
        copy = await self.copy(text)
        return (
            await run_in_thread(
                lambda directory: list(islice(run_scenarios(copy, full, directory), max_scenarios))
            )
        )[-1]


async def run_in_thread[T](work: Callable[[Path], T]) -> T:
    """Run `work` in a thread, because a simulation has its own event loop."""
    with tempfile.TemporaryDirectory(dir=TMPFS_DIR) as directory:
        return await asyncio.to_thread(work, Path(directory))


@pytest_asyncio.fixture(scope="module", loop_scope="session")
async def rehearsal_harness(reader: ParserPool) -> AsyncIterator[RehearsalHarness]:
    ledger, _ = create_single_node_ledger()
    await ledger.propose_command(c.InitCluster("test", "t", "0" * 64))
    for number, name in enumerate(NODES, 1):
        await ledger.propose_command(
            c.RegisterNode(
                name=name,
                number=number,
                api="",
                agent="",
                cpu_milli=4000,
                memory_bytes=8 << 30,
                format=FORMAT,
            )
        )
    stage = RehearsalHarness(reader, ledger.state)
    assert (await stage.deploy(web_manifest(OLD) + db_manifest(OLD))).outcome == "deployed"
    with pytest.MonkeyPatch.context() as patched:  # run all scenarios even on a busy machine
        patched.setattr(rehearsing, "CPU_BUDGET_S", inf)
        patched.setattr(rehearsing, "WALL_TIME_BUDGET_S", inf)
        yield stage


@pytest.mark.slow
async def test_surge_is_fine_and_crash_is_rolled_back(
    rehearsal_harness: RehearsalHarness,
) -> None:
    result = await rehearsal_harness.rehearse(web_manifest(NEW))
    assert result.verdict == "fine"
    assert result.lines[0].endswith("with no downtime")
    assert result.lines[1].startswith(
        "if the new web crashes soon after becoming healthy: requests to web wait up to "
    )
    assert not any("watch" in line for line in result.lines)
    assert [world.outcome for world in result.worlds].count("taken_back") == 1
    assert result.played == result.of == len(result.worlds) >= 15


@pytest.mark.slow
async def test_crash_of_watched_service_has_no_impact(rehearsal_harness: RehearsalHarness) -> None:
    result = await rehearsal_harness.rehearse(
        web_manifest(NEW, 'watch = "1m"; standby = true'), max_scenarios=3
    )
    assert (result.verdict, result.lines[1:]) == (
        "fine",
        ("2 of 2 simulated failures have no impact",),
    )


@pytest.mark.slow
async def test_crash_of_a_backend_restores_the_whole_release_without_stopping_the_site(
    rehearsal_harness: RehearsalHarness,
) -> None:
    def release(digest: str) -> str:
        image = f'image = "example.com/web@sha256:{digest}"'
        return web_manifest(digest, 'depends_on = ["api"]') + (
            f'service "api" {{ {image}; port = 80; health {{ path = "/" }} }}\n'
            f'task "migrate" {{ {image}; run = "before" }}\n'
        )

    harness = RehearsalHarness(rehearsal_harness.reader, rehearsal_harness.state)
    await harness.deploy(release(OLD))
    inputs = await harness.copy(release(NEW))

    def play(directory: Path) -> tuple[RehearsalScenarioResult, State]:
        fault = InjectedFault(service="api", behavior="falls", observe_s=OBSERVE_AFTER_CRASH_S)
        scenario = DeployRehearsalScenario(inputs, fault, directory)
        return scenario.simulate(), scenario.ledger.state

    result, state = await run_in_thread(play)
    assert (result.outcome, list(result.visitors)) == ("taken_back", ["api"])
    (revert,) = (deploy for deploy in state.deploys.values() if deploy.reverts)
    started_first = {c.service for c in revert.changes if all(slot.keep for slot in c.slots)}
    assert started_first == {"api", "web"}


@pytest.mark.slow
async def test_time_to_recover_is_not_advised_against(
    rehearsal_harness: RehearsalHarness,
) -> None:
    manifest = db_manifest(NEW).replace('"/" }', '"/"; deadline = "1h" }')
    result = await rehearsal_harness.rehearse(manifest, max_scenarios=2)
    assert "never becomes healthy" in "".join(result.lines)
    assert "set deadline" not in "".join(result.lines)


@pytest.mark.slow
async def test_volume_causes_pause_and_unrelated_failures_are_omitted(
    rehearsal_harness: RehearsalHarness,
) -> None:
    result = await rehearsal_harness.rehearse(db_manifest(NEW), full=NODES)
    assert result.verdict == "pause"
    assert "requests to db wait up to" in result.lines[0]
    assert 'set deadline = "5s" in its health block to recover sooner' in "".join(result.lines)
    full = [item for item in result.worlds if "disk" in item.trouble]
    assert sorted(item.outcome for item in full) == ["deployed", "deployed", "rolled_back"]
    lost = [item for item in result.worlds if "goes down" in item.trouble]
    assert {item.subject for item in lost} == set(NODES)
    assert "rollback_failed" in {item.outcome for item in lost}  # that node had the data
    assert not any("lost" in line for line in result.lines)


async def test_start_slower_than_health_deadline_fails(rehearsal_harness: RehearsalHarness) -> None:
    result = await rehearsal_harness.rehearse(
        web_manifest(NEW).replace('"20s"', '"100ms"'), max_scenarios=1
    )
    assert result.verdict == "fails"
    assert "not healthy within 0.1 s" in result.lines[0]


@pytest.mark.slow
async def test_first_version_is_estimated_and_unchanged_manifest_is_reported(
    rehearsal_harness: RehearsalHarness,
) -> None:
    new = await rehearsal_harness.rehearse(
        web_manifest(NEW).replace("web", "shop"), max_scenarios=3
    )
    assert new.lines[0].startswith("an estimated ")
    assert new.lines[1:] == (
        "2 of 2 simulated failures have no impact",
    )  # no client depends on it yet
    same = await rehearsal_harness.rehearse(web_manifest(OLD))
    assert (same.verdict, same.lines) == ("fine", ("nothing changes",))


@pytest.mark.slow
async def test_rehearsal_runs_in_subprocess_and_leaves_no_files(
    rehearsal_harness: RehearsalHarness, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(simulation_runner, "TMPFS_DIR", str(tmp_path))

    class NoLinks:
        def all_connections(self) -> list[Any]:
            return []

    # With two nodes no scenario loses the leader, which keeps their number small.
    state = replace(
        rehearsal_harness.state,
        nodes={name: rehearsal_harness.state.nodes[name] for name in NODES[:2]},
        services={},
        allocations={},
        volumes={},
    )
    admitted = await RehearsalHarness(rehearsal_harness.reader, state).admit(web_manifest(NEW))
    result = [
        item async for item in run_rehearsal(state, admitted, NoLinks(), "node-1", state.time_ms)
    ]
    played_all = result[-1].played  # may be fewer than all on a busy machine
    assert [item.played for item in result] == [*range(1, played_all + 1), played_all]
    assert result[-1].worlds
    assert not any(result[0].worlds)
    assert not list(tmp_path.iterdir())


async def test_time_limit_of_a_deploy_covers_the_first_start_on_a_new_volume(
    rehearsal_harness: RehearsalHarness,
) -> None:
    with_new_volume = db_manifest(OLD).replace('volume "data"', 'volume "new"')
    old, new = [
        (await rehearsal_harness.admit(text)).start.budget_ms
        for text in (db_manifest(NEW), with_new_volume)
    ]
    assert new - old == 9 * 60_000


async def test_deadline_beyond_the_simulation_is_not_waited_for(
    rehearsal_harness: RehearsalHarness,
) -> None:
    """Half an hour of probes would use up the time of all other scenarios."""
    manifest = db_manifest(NEW).replace('{ path = "/" }', '{ path = "/"; deadline = "1h" }')
    copy = await rehearsal_harness.copy(manifest)
    fault = InjectedFault(service="db", behavior="never")
    result = await run_in_thread(lambda path: DeployRehearsalScenario(copy, fault, path).simulate())
    assert result.impact_summary == "db is down until an operator intervenes"
    assert 0 < result.elapsed < 120  # simulated seconds

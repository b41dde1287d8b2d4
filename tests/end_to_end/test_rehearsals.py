"""Real deploys under load, good and broken, behave as their rehearsals predict.

`MILL_REHEARSALS=20` sets the number of deploys. A rehearsal cannot know that an image is broken, so
a broken deploy is compared with the scenario that has the same fault.
"""

from __future__ import annotations

import os
from itertools import cycle, islice
from statistics import median
from typing import NamedTuple

import pytest

from reconciler.api.calls.deploys import ListDeploys
from reconciler.api.client import DeployOptions
from tests.end_to_end import load as loads
from tests.end_to_end.conftest import EndToEndCluster, eventually
from tests.end_to_end.load import WORKERS, generate_load

pytestmark = [pytest.mark.containers, pytest.mark.timeout(1800)]

NEVER_HEALTHY, CRASHES = "never becomes healthy", "crashes soon after becoming healthy"


class DeployCase(NamedTuple):
    """A deploy and the fault that occurs in it."""

    tag: str
    extra: str = ""
    env: str = ""
    fault: str = ""
    strategy: str = ""


DATA = 'volume "data" { path = "/data"; size = "10M" }'
DEPLOY_CASES = (
    DeployCase("v2"),
    DeployCase("vbad", fault=NEVER_HEALTHY),
    DeployCase("v1", strategy="recreate"),
    DeployCase("vbad", strategy="recreate", fault=NEVER_HEALTHY),
    DeployCase("v2", strategy="rolling"),
    DeployCase("v1", 'watch = "30s"; standby = true', 'EXIT_AFTER_MS = "5500"', CRASHES),
    DeployCase("v1", "replicas = 3"),
    DeployCase("v2", "replicas = 1"),
    DeployCase("v1", f"replicas = 1; {DATA}"),
    DeployCase("vbad", f"replicas = 1; {DATA}", fault=NEVER_HEALTHY),
)
DEFAULT_CASE_COUNT = 3


def manifest(case: DeployCase, number: int) -> str:
    extra = case.extra if "replicas" in case.extra else f"replicas = 2; {case.extra}"
    # Requests wait until the deploy fails and is rolled back, so keep that time short.
    deadline = "2s" if case.fault == NEVER_HEALTHY else "10s"
    return f'''
service "web" {{
  image = "REG/web:{case.tag}"
  port = 3000; cpu = 0.1; memory = "64M"
  {extra}
  env {{ READY_AFTER_MS = "500"; TRY = "{number}"; {case.env} }}
  health {{ path = "/health"; interval = "1s"; deadline = "{deadline}" }}
  route "app.example.com" {{ path = "/" }}
}}
'''


@pytest.mark.soak
async def test_deploy_outcome_and_duration_match_rehearsal(
    cluster: EndToEndCluster, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(loads, "TIMEOUT_S", 20.0)  # a request may wait 12 s during a recreate
    await cluster.deploy(manifest(DeployCase("v1"), 0))  # provides timings for the rehearsals
    ports = (cluster.http_port("node-1"), cluster.http_port("node-2"))
    relative_errors: list[float] = []
    cases = islice(cycle(DEPLOY_CASES), int(os.environ.get("MILL_REHEARSALS", DEFAULT_CASE_COUNT)))
    async with (
        generate_load(*ports, host="app.example.com") as traffic,
        cluster.client("node-2") as client,
    ):
        for number, case in enumerate(cases, 1):
            text = manifest(case, number).replace("REG", cluster.registry)
            rehearsal = await client.rehearse(
                {"app.mill": text}, DeployOptions(strategy=case.strategy)
            )
            scenario = next(
                candidate
                for candidate in rehearsal.worlds
                if candidate.trouble.endswith(case.fault)
            )
            before = len(traffic.failures)
            await cluster.deploy(text, strategy=case.strategy, allow_unsafe=("web",))
            if case.fault == CRASHES:
                await eventually(lambda: is_latest_deploy_done(client, reverts=True))
            record = next(
                candidate
                for candidate in (await client.call(ListDeploys())).deploys
                if not candidate.reverts
            )
            failed = traffic.failures[before:]
            with capsys.disabled():
                print(
                    f"\n{case.tag} {case.strategy or 'auto'}: {scenario.outcome} after "
                    f"{scenario.elapsed:.1f} s foretold, {record.elapsed:.1f} s happened",
                    end="",
                )
            assert scenario.outcome == ("taken_back" if record.reverted_by else record.outcome)
            relative_errors.append(
                abs(scenario.elapsed - record.elapsed) / max(scenario.elapsed, record.elapsed)
            )
            assert len(failed) <= (WORKERS if case.fault == CRASHES else 0) or any(
                impact.down
                for candidate in (rehearsal.worlds[0], scenario)
                for impact in candidate.visitors.values()
            ), failed
    # With few samples use the median: other tests may starve one deploy of CPU.
    assert (max if len(relative_errors) > DEFAULT_CASE_COUNT else median)(relative_errors) <= 0.5, (
        relative_errors
    )


async def is_latest_deploy_done(client: object, *, reverts: bool) -> bool:
    deploy = (await client.call(ListDeploys())).deploys[0]
    return bool(deploy.reverts) == reverts and deploy.outcome == "deployed"

"""Which deploys are planned with the default watch, also during an upgrade."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from reconciler.fsm.state_records import DeployTrigger
from reconciler.language.spec import ServiceSpec
from reconciler.plan.watch.planner import with_watches
from reconciler.versioned_structs import min_data_format_version_for
from tests.executor.admission_harness import AdmissionHarness, service_manifest

pytestmark = pytest.mark.asyncio(loop_scope="session")

ROUTE = 'route "web.test" { }'
SHARED = 'volume "files" { path = "/files"; size = "1Gi"; shared = true }'


async def plan_update(harness: AdmissionHarness, settings: str):
    await harness.deploy(service_manifest(extra=settings))
    return await harness.admit(service_manifest(extra=f'user = "2"\n{settings}'))


@pytest.mark.parametrize(
    ("settings", "period_s"),
    [
        ("", 60),
        ("singleton = true", 60),
        ("standby = true", 60),
        ('volume "cache" { path = "/cache"; ephemeral = true }', 60),
        (f'strategy = "surge"; {SHARED}', 60),
        (SHARED, 0),
        ("watch = false", 0),
        ('watch = "5m"; strategy = "rolling"; standby = true', 300),
    ],
)
async def test_update_is_watched_without_a_standby_unless_exempt(
    harness: AdmissionHarness, settings: str, period_s: int
) -> None:
    admitted = await plan_update(harness, f"{ROUTE}\n{settings}")
    (change,) = admitted.start.changes
    assert (change.watch_period_ms, change.keeps_standby) == (1000 * period_s, False)
    assert not any("watch" in warning for warning in admitted.start.warnings)
    assert min_data_format_version_for(admitted.start).format <= 18


@pytest.mark.parametrize(
    ("settings", "keeps_standby"),
    [("", False), ('watch = "1m"', True), ('watch = "1m"; standby = true', True)],
)
async def test_old_defaults_apply_until_all_nodes_are_upgraded(
    harness: AdmissionHarness, settings: str, keeps_standby: bool
) -> None:
    state = harness.cluster.state
    nodes = state.nodes | {"node-1": replace(state.nodes["node-1"], format=21)}
    harness.cluster.state = replace(state, nodes=nodes)
    (change,) = (await plan_update(harness, f"{ROUTE}\n{settings}")).start.changes
    assert (change.default_watch_ms, change.keeps_standby) == (0, keeps_standby)


async def test_exempt_service_that_keeps_its_containers_exempts_nothing(
    harness: AdmissionHarness,
) -> None:
    def manifest(user: int) -> str:
        exempt = service_manifest("tool", extra=f'user = "{user}"; watch = false')
        return exempt + service_manifest(extra=f'user = "{user}"')

    await harness.deploy(manifest(1))
    admitted = await harness.admit(manifest(2))
    for command in admitted.store_commands:
        state = harness.cluster.submit(command)
    tool, web = admitted.start.changes
    assert not web.watch_ms
    built = (replace(tool, action="unchanged"), web)
    assert with_watches(state, DeployTrigger(), built, state.specs)[1].default_watch_ms
    spec: ServiceSpec = replace(state.specs[web.spec_hash], preview_alias="web")
    previews = {**state.specs, web.spec_hash: spec}
    assert not with_watches(state, DeployTrigger(), built, previews)[1].watch_ms

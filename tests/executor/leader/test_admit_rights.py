"""Admission: who may deploy containers with access to the host."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from reconciler.executor.leader.admission.authorization import ManifestForbiddenError
from reconciler.executor.requests import DeployRequest
from reconciler.fsm import commands as c
from reconciler.fsm.node_versions import OutdatedNodeError
from reconciler.fsm.state_records import DeployTrigger, Source
from reconciler.language.source_text_and_errors import InvalidManifestError
from tests.executor.admission_harness import AdmissionHarness

pytestmark = pytest.mark.asyncio(loop_scope="session")


@pytest.mark.parametrize(
    ("setting", "field"),
    [
        ("privileged = true", "privileged"),
        ('devices = ["/dev/sda"]', "devices"),
        ('capabilities = ["NET_ADMIN", "SYS_ADMIN"]', "capabilities"),
    ],
)
async def test_host_access_requires_admin_and_error_gives_position(
    harness: AdmissionHarness, setting: str, field: str
) -> None:
    harness.push("tool", "tool")
    text = f'service "tool" {{\n  image = "{harness.host}/tool:v1"\n  {setting}\n}}\n'
    with pytest.raises(ManifestForbiddenError) as caught:
        await harness.admit(text)
    (problem,) = caught.value.problems
    assert (problem.line, problem.column) == (3, 3)
    assert f"`{field}`" in problem.message
    assert "admin role" in problem.message
    assert (await harness.admit(text, privileged=True)).start.changes


async def test_unchanged_privileged_service_does_not_block_non_admin_deploy(
    harness: AdmissionHarness,
) -> None:
    harness.push("agent", "agent")
    harness.push("web", "web")
    agent = f'service "agent" {{ image = "{harness.host}/agent:v1"; privileged = true }}\n'
    await harness.deploy(agent, privileged=True)
    web = f'service "web" {{ image = "{harness.host}/web:v1" }}\n'
    changed = await harness.admit(agent + web)
    assert [change.service for change in changed.start.changes] == ["web"]
    with pytest.raises(ManifestForbiddenError):
        await harness.admit(agent.replace("privileged", 'command = ["other"]; privileged') + web)


async def test_privileged_service_of_source_requires_privileged_source(
    harness: AdmissionHarness,
) -> None:
    harness.push("tool", "tool")
    harness.cluster.submit(c.PutSource(Source(name="shop", url="/repo")))
    request = DeployRequest(
        files={
            "a.mill": f'service "t" {{ image = "{harness.host}/tool:v1"; privileged = '
            "true }".encode()
        },
        owner="shop",
        origin=DeployTrigger(kind="git", source="shop", commit="a" * 40),
    )
    with pytest.raises(ManifestForbiddenError, match="source shop is not privileged"):
        await harness.admission.admit(harness.cluster.state, request)
    assert await harness.admission.admit(harness.cluster.state, replace(request, privileged=True))


@pytest.mark.parametrize(
    ("setting", "expected"),
    [
        ('shm_size = "1G"', "shm_size of a"),
        ('file "/etc/a" { content = "a" }', "file of a"),
        ("ulimits { nofile = 100 }", "ulimits of a"),
    ],
)
async def test_feature_unsupported_by_older_node_is_reported_by_manifest_name(
    harness: AdmissionHarness, setting: str, expected: str
) -> None:
    text = f'service "a" {{\n image = "{harness.host}/a:v1"\n {setting}\n}}\n'
    state = harness.cluster.state
    old = {name: replace(node, format=1) for name, node in state.nodes.items()}
    request = DeployRequest(files={"a.mill": text.encode()})
    with pytest.raises(OutdatedNodeError, match=f"{expected} requires a newer version"):
        await harness.admission.admit(replace(state, nodes=old), request)


async def test_watch_errors_is_rejected_while_a_node_is_older(harness: AdmissionHarness) -> None:
    text = (
        f'service "a" {{ image = "{harness.host}/a:v1"; port = 80; route "a" {{}}; '
        'watch = "1m"; watch_errors = 5 }'
    )
    state = harness.cluster.state
    state = replace(state, nodes=state.nodes | {"node-2": replace(state.nodes["node-2"], format=5)})
    with pytest.raises(OutdatedNodeError, match=r"watch_errors of a .* node-2 runs mill"):
        await harness.admission.admit(state, DeployRequest(files={"a.mill": text.encode()}))


async def test_alarm_deploys_by_itself_and_is_denied_to_service_scoped_token(
    harness: AdmissionHarness,
) -> None:
    text = 'alarm "team" { slack = "team.slack" }'
    with pytest.raises(InvalidManifestError, match=r"secret team\.slack not found"):
        await harness.admit(text)
    harness.set_secret("team.slack", "https://hooks.slack.com/x")
    admitted = await harness.admit(text)
    assert [(change.alarm, change.action) for change in admitted.start.alarms] == [
        ("team", "create")
    ]
    with pytest.raises(InvalidManifestError, match="outside the scope of this token or source"):
        await harness.admit(text, allowed_services=("web",))
    harness.cluster.run_deploy(admitted.start)
    assert not (await harness.admit(text)).start.alarms
    (removed,) = (await harness.admit("", prune=True)).start.alarms
    assert (removed.alarm, removed.action) == ("team", "remove")

"""`mill git gate`, `mill git approve` and `mill git sync --now`, through a follower's API."""

from __future__ import annotations

import ast
import json
from pathlib import Path

import pytest
from msgspec.structs import force_setattr, replace

from reconciler.api.server.audit_log import AuditLog
from reconciler.executor.leader.admission.manifest_checks import find_unusable_follow_attributes
from reconciler.fsm import commands as c
from reconciler.fsm.state_records import DeployTrigger, GateState, GateVerdict, ReleaseGates, Source
from reconciler.language.read import read_manifest
from tests.api.cluster import TOKENS, ApiTestCluster
from tests.cli.conftest import CliRunner
from tests.support.fake_forge import running_forge

WAITING, HEAD = "a" * 40, "b" * 40
"""`HEAD` is the commit that the fake source operations read."""
PROD = Source(
    name="prod", url="https://git.example.com/team/app.git", forge_kind="gitea", forge_secret="t"
)


@pytest.fixture
async def cluster(
    two_node_cluster: ApiTestCluster, offline: CliRunner, tmp_path: Path
) -> ApiTestCluster:
    ledger, follower = two_node_cluster.nodes[0].ledger, two_node_cluster.nodes[1]
    await ledger.propose_command(c.PutSource(PROD))
    await ledger.propose_command(c.PutSource(replace(PROD, name="staging", forge_kind="")))
    audit = AuditLog(tmp_path / "audit", two_node_cluster.clock)
    force_setattr(follower.server.api.server_context.backend, "audit", audit)
    offline.address = follower.url
    return two_node_cluster


def get_prod(cluster: ApiTestCluster) -> Source:
    return cluster.nodes[0].state.sources["prod"]


async def wait_for_approval(cluster: ApiTestCluster) -> None:
    """Record what the source controller would for a commit that needs approval."""
    gates, detail = ReleaseGates(approval=True), "it needs approval"
    verdict = GateVerdict(
        commit=WAITING, subject="Fix login", states=(GateState("approval", False, detail),)
    )
    for command in (
        c.SetReleaseGates("prod", gates),
        c.RecordGateVerdict("prod", gates, verdict),
        c.RecordSourcePoll(name="prod", status="gated", reason=detail, head=WAITING),
    ):
        await cluster.nodes[0].ledger.propose_command(command)


async def test_gates_add_up_and_turn_off_one_by_one(
    cluster: ApiTestCluster, offline: CliRunner
) -> None:
    async def gate(*arguments: str) -> str:
        result = await offline.run_async("git", "gate", "prod", *arguments)
        assert result.code == 0, result.err
        return result.out

    await gate("--checks", "test (3.12, arm),lint", "--after", "staging")
    await gate("--window", "*  9-15 * * MON-THU", "--timezone", "Europe/Berlin", "--approval")
    assert get_prod(cluster).gates == ReleaseGates(
        checks=("test (3.12, arm)", "lint"),
        after="staging",
        window="* 9-15 * * mon-thu",
        timezone="Europe/Berlin",
        approval=True,
    )
    assert "  window     * 9-15 * * mon-thu (Europe/Berlin)\n" in await gate()
    await gate("--no-checks", "--no-window", "--no-after")
    assert get_prod(cluster).gates == ReleaseGates(approval=True)
    assert "no gates" in await gate("--off")


async def test_repeated_windows_add_up_and_are_replaced_together(
    cluster: ApiTestCluster, offline: CliRunner
) -> None:
    windows = ("--window", "* 9-15 * * 1-4", "--window", "* 9-11 * * FRI")
    shown = await offline.run_async("git", "gate", "prod", *windows)
    assert "  window     * 9-15 * * 1-4; * 9-11 * * fri (UTC)\n" in shown.out
    await offline.run_async("git", "gate", "prod", "--window", "* 9 * * *")
    assert get_prod(cluster).gates == ReleaseGates(window="* 9 * * *")


async def test_names_that_the_forge_reports_are_listed(
    cluster: ApiTestCluster, offline: CliRunner
) -> None:
    await cluster.client().put("/v1/secrets/t", json={"value": "token"})
    with running_forge() as forge:
        forge.kind = "gitea"
        forge.report_check(WAITING, "CI / test (push)", "success")
        source = replace(PROD, name="app", forge_url=forge.url, head=HEAD, applied=WAITING)
        source = replace(source, gates=ReleaseGates(checks=("typo",)))
        await cluster.nodes[0].ledger.propose_command(c.PutSource(source))
        for options in ((), ("--checks", "test: [a, b]")):
            shown = await offline.run_async("git", "gate", "app", *options)
            assert shown.out.endswith("reports these checks for aaaaaaa:\n  CI\n  test\n"), shown
        forge.read_error = (401, {})
        shown = await offline.run_async("git", "gate", "app")
    assert (shown.code, "HTTP 401" in shown.err) == (0, True), shown
    assert cluster.nodes[0].state.sources["app"].gates == ReleaseGates(checks=("test: [a, b]",))


@pytest.mark.slow
async def test_invalid_gate_is_rejected_and_changes_nothing(
    cluster: ApiTestCluster, offline: CliRunner
) -> None:
    await offline.run_async("git", "gate", "staging", "--after", "prod")
    for arguments, message in (
        (("prod", "--after", "prod"), "cannot wait for itself"),
        (("prod", "--after", "staging"), "would wait for each other"),
        (("prod", "--after", "typo"), "no such source"),
        (("prod", "--checks", ""), "--checks is empty"),
        (("prod", "--checks", "mill/staging"), "mill itself reports"),
        (("staging", "--checks", "test"), "has no forge"),
        (("prod", "--approval", "--window", "* 25 * * *"), "invalid hour"),
        (("prod", "--window", "* * * * *", "--timezone", "berlin"), "Europe/Berlin"),
        (("prod", "--window", "* 9 * * *", "--window", ""), "five fields"),
        (("prod", "--window", "* 22-2 * * *"), "22-23,0-5"),
        (("prod", "--window", "* * * * * 2027"), "six fields"),
        (("prod", "--window", "* * 30 2 mon"), "never opens"),
        (("prod", "--window", "* * * * *", "--timezone", "localtime"), "Europe/Berlin"),
        (("prod", "--timezone", "UTC"), "has no deploy window"),
    ):
        result = await offline.run_async("git", "gate", *arguments)
        assert (result.code != 0, message in result.err) == (True, True), result.err
    assert get_prod(cluster).gates is None


async def test_waiting_commit_is_shown_and_its_approval_is_recorded(
    cluster: ApiTestCluster, offline: CliRunner
) -> None:
    await wait_for_approval(cluster)
    shown = await offline.run_async("git", "show", "prod")
    assert "  waiting    aaaaaaa Fix login\n    approval closed  it needs approval\n" in shown.out
    waited = await offline.run_async("git", "wait", "prod", "--timeout", "1ms")
    assert "prod is gated at aaaaaaa: it needs approval" in waited.err
    metrics = (await cluster.client().get("/v1/metrics")).text
    assert 'mill_source_gate_open{source="prod",gate="approval"} 0' in metrics
    stale = await offline.run_async("git", "approve", "prod", "--commit", "ccccccc")
    assert "the next commit of prod is aaaaaaa" in stale.err
    assert "approved aaaaaaa" in (await offline.run_async("git", "approve", "prod")).out
    await offline.run_async("git", "approve", "prod", "--commit", HEAD[:7])  # not polled yet
    assert [item.commit for item in get_prod(cluster).gate_progress.approvals] == [WAITING, HEAD]


async def test_bypass_and_approval_appear_in_audit_log_receipt_and_changes(
    cluster: ApiTestCluster, offline: CliRunner
) -> None:
    ledger = cluster.nodes[0].ledger
    await wait_for_approval(cluster)
    await ledger.propose_command(c.ApproveCommit("prod", HEAD, "ada"))
    assert (await offline.run_async("git", "sync", "prod", "--now")).code == 0
    origin = DeployTrigger(kind="git", source="prod", commit=HEAD)
    deploy = (
        f"d-{await ledger.propose_command(c.StartDeploy(changes=(), origin=origin, budget_ms=1))}"
    )
    await ledger.propose_command(c.FinishDeploy(deploy))
    assert get_prod(cluster).gate_progress.bypass is None
    for command in (("changes",), ("receipt", deploy), ("deploy-show", deploy)):
        result = await offline.run_async(*command)
        assert "(approved by ada, gates bypassed by t-admin)" in result.out, result
    calls = json.loads((await offline.run_async("--json", "audit")).out)["calls"]
    assert [(call["name"], call["detail"]) for call in calls] == [("prod", "now=true")]


async def test_python_example_of_the_manual_approves_a_commit(cluster: ApiTestCluster) -> None:
    await wait_for_approval(cluster)
    page = (Path(__file__).parents[2] / "docs/reference/api.md").read_text()
    example = page.partition("```python\n")[2].partition("```")[0]
    for shown, real in (
        ("10.0.0.1:4400", cluster.nodes[1].url),
        ("shop", "prod"),
        ("4f2a9c1", WAITING[:7]),
    ):
        example = example.replace(shown, real)
    names = {"token": TOKENS["admin"], "ca": None}
    await eval(compile(example, "api.md", "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT), names)
    assert names["source"].name == "prod"
    assert [item.commit for item in get_prod(cluster).gate_progress.approvals] == [WAITING]


async def test_deploy_token_may_only_approve(cluster: ApiTestCluster) -> None:
    await wait_for_approval(cluster)
    cluster.add_token("deploy")
    cluster.add_token("read")
    body = {"role": "deploy", "services": ["web"]}
    limited = (await cluster.client().post("/v1/tokens", json=body)).json()["token"]
    for token, method, path, status in (
        ("deploy", "PUT", "gates", 403),
        ("deploy", "DELETE", "gates", 403),
        ("deploy", "POST", "sync?now=true", 403),
        ("read", "POST", "approve", 403),
        (limited, "POST", "approve", 403),
        ("deploy", "POST", "approve", 200),
    ):
        response = await cluster.client(1, token).request(method, f"/v1/sources/prod/{path}")
        assert response.status_code == status, (method, path)
    assert get_prod(cluster).gate_progress.bypass is None


async def test_follow_is_rejected_in_a_source_with_checks(cluster: ApiTestCluster) -> None:
    ledger = cluster.nodes[0].ledger
    text = b'service "web" {\n  image = "nginx:1.2"\n  follow = "1.*"\n}\n'
    reading = read_manifest({"web.mill": text}, {})
    reading.require_valid()
    assert not list(find_unusable_follow_attributes(reading, ledger.state, "prod"))
    await ledger.propose_command(c.SetReleaseGates("prod", ReleaseGates(checks=("test",))))
    (problem,) = find_unusable_follow_attributes(reading, ledger.state, "prod")
    assert (problem.line, "[skip ci]" in problem.message) == (3, True)

"""A refused command says why, and leaves the releases, the sources and the containers unchanged."""

from __future__ import annotations

import contextlib
import dataclasses
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from reconciler.errors import MillError
from reconciler.executor.leader.nodes.admin_operations import NodeOperations
from reconciler.executor.rpc.messages import PullReport, PullRequest
from reconciler.fsm.state_records import DeployTrigger
from reconciler.git.reader.reader_messages import ListBuildContext, RepositoryUnreachable
from tests.releases.ordinary_stack import PARTS, Fault, Stack, running_stack
from tests.side_effects import outside

pytestmark = pytest.mark.slow

INVALID_MANIFESTS = {
    "no-context.mill": 'service "new" { build { context = "web" } }',
    "no-dockerfile.mill": 'service "new" { build { context = "." } }',
    "huge.mill": 'task "huge" { image = "registry.test/db:v1"; run = "before"; memory = "1000Gi" }',
}
INVALID_REQUESTS = {
    "mill hotfix discard nothing": "service or task nothing not found",
    "mill hotfix discard blog": "blog has no hotfix",
    "mill restart migrate": "migrate is a task",
    "mill deploy no-context.mill": "build context `web/` not found",
    "mill deploy no-dockerfile.mill": "`Dockerfile` not found in",
    "mill deploy huge.mill": "of huge do not fit",
    "mill rollback nothing": "not found",
    "mill git rollback nothing": "source nothing not found",
    "mill git approve prod --off --commit xyz": "invalid commit id",
    "mill git set prod --forge gitea": "it has no forge token",
    "mill drain node-9": "node node-9 not found",
}


@pytest.fixture
def stack(tmp_path: Path) -> Iterator[Stack]:
    with running_stack(tmp_path) as stack:
        stack.settle()
        yield stack


@contextlib.contextmanager
def expect_no_change(stack: Stack) -> Iterator[None]:
    def observe() -> list[object]:
        source = stack.show()
        return [
            [stack.list_serving(name) for name in PARTS],
            [row["id"] for row in stack.reader.get_json("/v1/deploys")["deploys"]],
            stack.reader.get_json("/v1/hotfixes")["hotfixes"],
            [source.get(key) for key in ("status", "hold", "gates", "forge")],
        ]

    stack.settle()
    before = observe()
    yield
    stack.settle()
    assert observe() == before


def assert_refused(stack: Stack, request: str, reason: str) -> None:
    """Run a command or send a POST request to a path, and check that it fails."""
    if request.startswith("/"):
        response = stack.user.post(request)
        assert response.is_client_error, response.text
        assert reason in response.text, response.text
    else:
        result = stack.run(request)
        assert result.code != 0, result.text
        assert reason in result.stderr, result.text


def deploy_hotfix_of_blog(stack: Stack) -> None:
    stack.edit("fix", "blog")
    assert stack.run("mill deploy --yes blog.mill --hold").code == 0
    stack.git("checkout", "-q", ".")


def test_invalid_requests_change_nothing(stack: Stack) -> None:
    for name, text in INVALID_MANIFESTS.items():
        (stack.checkout / name).write_text(text)
    with expect_no_change(stack):
        for request, reason in INVALID_REQUESTS.items():
            assert_refused(stack, request, reason)


def test_hotfix_ends_only_if_it_and_the_commit_are_the_reviewed_ones(stack: Stack) -> None:
    deploy_hotfix_of_blog(stack)
    assert stack.run("mill scale worker=2").code == 0
    with expect_no_change(stack):
        for request, reason in (
            ("mill hotfix resolve blog", "the branch has no commit after"),
            ("mill hotfix resolve worker", "no changes are recorded"),
            (f"/v1/hotfixes/blog/resolve?commit={'0' * 40}", "the branch has moved"),
            ("/v1/hotfixes/blog/resolve?hotfix=d-0", "no longer runs hotfix d-0"),
            ("/v1/hotfixes/blog/discard?hotfix=d-0", "no longer runs hotfix d-0"),
        ):
            assert_refused(stack, request, reason)


def test_discard_does_not_retry_a_head_whose_pull_failed(
    stack: Stack, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail_pull(request: PullRequest, send_report: Callable[[PullReport], None]) -> None:
        send_report(
            PullReport(image=request.image, digest=request.digest, state="failed", error="timeout")
        )

    deploy_hotfix_of_blog(stack)
    for runtime in stack.cluster.runtimes.values():
        monkeypatch.setattr(runtime, "pull_image", fail_pull)
    head = stack.push("v2", "db")
    stack.wait_until(lambda: not stack.cluster.is_idle, "the deploy starts")
    stack.wait_until(lambda: stack.cluster.is_idle, "the deploy has failed")
    plan = stack.user.post("/v1/hotfixes/blog/discard/plan")
    assert f"{head[:7]} failed in d-" in plan.text, plan.text
    assert plan.json()["commit"] == stack.git("rev-parse", "HEAD~")


def test_discard_after_a_resume_does_not_choose_the_head_that_was_rolled_back(stack: Stack) -> None:
    head = stack.push("bug", "db")
    stack.settle()
    assert stack.run("mill git rollback prod --yes").code == 0
    deploy_hotfix_of_blog(stack)
    stack.settle()
    assert stack.user.post("/v1/sources/prod/resume").is_success
    plan = stack.user.post("/v1/hotfixes/blog/discard/plan")
    assert f"{head[:7]} was rolled back" in plan.text, plan.text
    assert plan.json()["commit"] == stack.git("rev-parse", "HEAD~")


def test_commit_waits_until_its_files_can_be_compared_with_a_hotfix(stack: Stack) -> None:
    run_query = outside.run_query

    def fail_listings(query: object, *arguments: object) -> object:
        if isinstance(query, ListBuildContext):
            return RepositoryUnreachable("the forge is down")
        return run_query(query, *arguments)

    stack.edit("fix", "app")
    assert stack.run("mill deploy --yes app.mill --hold").code == 0
    stack.settle()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(outside, "run_query", fail_listings)
        stack.push("v2", "app")
        stack.settle()
        assert "cannot tell whether the commit undoes a hotfix" in stack.show()["reason"]
        assert stack.list_serving("web") == {frozenset({"v1", "fix"})}
    stack.wait_until(lambda: stack.is_serving("web", "v2"), "the commit is deployed")


def test_discard_does_not_deploy_a_head_that_would_undo_another_hotfix(stack: Stack) -> None:
    deploy_hotfix_of_blog(stack)
    stack.edit("urgent", "app")
    assert stack.run("mill deploy --yes app.mill --hold").code == 0
    stack.git("clean", "-qf")
    stack.settle()
    stack.push("v2", "app")  # not built yet, so admission would let it start
    output = stack.run("mill hotfix discard blog --yes").text
    assert "would undo the hotfix of" in output, output
    stack.settle()
    assert stack.list_serving("blog") == {frozenset({"v1"})}
    assert stack.list_serving("web") == {frozenset({"v1", "urgent"})}


def test_used_approval_is_not_withdrawn_and_a_failed_commit_does_not_skip_the_gate(
    stack: Stack,
) -> None:
    stack.reader.read("mill git gate prod --approval")
    stack.faults["web", "bug"] = Fault("crash", 10)
    commit = stack.push("bug", "app")
    stack.settle()
    assert stack.user.post(f"/v1/sources/prod/approve?commit={commit}").is_success
    stack.wait_until(lambda: stack.has_container("migrate", "bug"), "the deploy runs")
    assert_refused(stack, "mill git approve prod --off", "is being deployed")
    stack.wait_until(lambda: stack.is_serving("web", "bug"), "the deploy has switched")
    with expect_no_change(stack):
        assert_refused(stack, "mill git sync prod --now", "now: it was rolled back before")


def test_discard_is_refused_if_another_hotfix_is_deployed_while_it_plans(stack: Stack) -> None:
    deploy_hotfix_of_blog(stack)
    stack.push("v2", "blog")
    stack.settle()
    stack.edit("urgent", "app")
    assert stack.run("mill deploy --yes app.mill --hold --detach").code == 0
    stack.registry.fault = "slow"
    assert_refused(stack, "/v1/hotfixes/blog/discard", "another hotfix has been deployed")
    stack.registry.fault = ""
    stack.settle()
    assert stack.is_serving("blog", "fix")
    assert stack.is_serving("web", "urgent")


def test_rollback_to_a_revision_with_the_running_version_is_refused(stack: Stack) -> None:
    stack.push("v2", "blog")
    stack.settle()
    assert stack.run("mill rollback blog --hold").code == 0
    with expect_no_change(stack):
        assert_refused(stack, "mill rollback blog --to 1", "nothing to roll back")


def test_second_cancel_does_not_disturb_the_rollback_of_the_first(stack: Stack) -> None:
    stack.push("v2", "db")
    stack.wait_until(lambda: stack.has_container("db", "v2"), "the new version starts")
    deploys = stack.reader.get_json("/v1/deploys")["deploys"]
    (deploy,) = (row["id"] for row in deploys if row["outcome"] == "running")
    assert stack.user.post(f"/v1/deploys/{deploy}/cancel").is_success
    assert_refused(stack, f"/v1/deploys/{deploy}/cancel", "it is already rolling back")
    stack.settle()
    assert stack.list_serving("db") == {frozenset({"v1"})}


def test_leader_checks_again_what_may_have_changed_since_the_api_checked_it(stack: Stack) -> None:
    node = stack.cluster.processes[stack.cluster.log.leader].node
    (finished,) = node.ledger.state.deploys
    starting = dataclasses.replace(node.leadership, agents=None)
    web = node.ledger.state.live_spec("web")
    with expect_no_change(stack):
        for request, reason in (
            (lambda: node.deploys.cancel("d-0"), "deploy d-0 not found"),
            (lambda: node.deploys.cancel(finished), "has already finished"),
            (lambda: NodeOperations(node.ledger).remove("node-9"), "node node-9 not found"),
            (
                lambda: starting.build_before_deploy(web, DeployTrigger(), print, "b-1"),
                "is still starting",
            ),
        ):
            with pytest.raises(MillError, match=reason):
                stack.cluster.loop.run(request())

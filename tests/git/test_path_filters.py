"""With path filters, a workflow's failure blocks later commits until that workflow passes."""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import get_args

import pytest

from reconciler.fsm import commands as c
from reconciler.fsm.state_records import ForgeKind, ReleaseGates
from reconciler.git.forges import check_poller
from reconciler.git.forges.check_matching import (
    MANUAL_RANK,
    PUSH_RANK,
    SCHEDULE_RANK,
    CheckReport,
    ReportedCheck,
    UnlistedJobs,
    decide_workflow_outcomes,
)
from reconciler.git.forges.forge_checks import CheckResults, WorkflowResult
from reconciler.git.forges.skipped_jobs import SkippedJobTracker
from reconciler.git.forges.workflow_files import may_have_workflow
from reconciler.git.sources.release_gate_decisions import MAX_EARLIER_COMMITS
from reconciler.git.sources.workflow_history import order_earlier_commits
from tests.git.git_fixtures import GitServer, GitWorkTree, git
from tests.git.helpers import set_gates, wait_until_gated
from tests.git.leader_harness import LeaderHarness
from tests.support.fake_forge import FakeForge
from tests.support.wait import wait_until

CHECKS = ReleaseGates(checks=("test",))
AT_BOTH_FORGES = pytest.mark.parametrize("shop", ["github", "gitea"], indirect=True)


@dataclass
class Monorepo:
    """A repository with the workflows `web` and `api`. The source sees only pushed commits."""

    leader: LeaderHarness
    repository: GitWorkTree
    forge: FakeForge
    first: str = ""

    def commit(self, **results: str) -> str:
        commit = self.repository.commit({"web.mill": f"v{len(self.forge.jobs)}"})
        self.report(commit, **results)
        return commit

    def push(self, **results: str) -> str:
        commit = self.commit(**results)
        git(self.repository.directory, "branch", "-f", "main")
        return commit

    def push_merge(self, first_parent: str, second_parent: str, **results: str) -> str:
        """Merge and push. `git pull` makes the branch's pushed commits the second parent."""
        git(self.repository.directory, "reset", "-q", "--hard", first_parent)
        git(self.repository.directory, "merge", "-q", "--no-ff", "--strategy=ours", second_parent)
        commit = git(self.repository.directory, "rev-parse", "HEAD")
        self.report(commit, **results)
        git(self.repository.directory, "branch", "-f", "main")
        return commit

    def commit_beside(self, parent: str) -> str:
        git(self.repository.directory, "reset", "-q", "--hard", parent)
        return self.repository.commit({"README": parent})

    def report(self, commit: str, **results: str) -> None:
        for name, result in results.items():
            self.forge.report_workflow(commit, name, "test", result)

    def push_jobs(self, **jobs: str) -> str:
        """Push a commit for which the workflow `api` has these jobs."""
        commit = self.commit()
        self.forge.report_jobs(commit, "api", jobs)
        git(self.repository.directory, "branch", "-f", "main")
        return commit

    async def expect_deploys(self, *commits: str) -> None:
        await self.leader.wait_until(lambda _: self.leader.app_source.applied == commits[-1])
        assert self.leader.executor.requested_commits == [self.first, *commits]


@pytest.fixture
async def shop(
    request: pytest.FixtureRequest,
    leader: LeaderHarness,
    repository: GitWorkTree,
    forge: FakeForge,
    server: GitServer,
    monkeypatch: pytest.MonkeyPatch,
) -> Monorepo:
    """Return a monorepo whose first deploy has followed a failure."""
    monkeypatch.setattr(check_poller, "RUN_CREATION_S", 0.01)
    forge.kind = getattr(request, "param", "github")
    shop = Monorepo(leader, repository, forge)
    repository.commit({f".{forge.kind}/workflows/{name}.yml": "" for name in ("web", "api")})
    git(repository.directory, "checkout", "-qb", "work")
    shop.commit(api="failure")
    shop.first = shop.push(web="success")
    settings = {"forge_kind": forge.kind, "forge_url": forge.url, "forge_secret": "forge"}
    await leader.add_source(server.url(repository), gates=CHECKS, **settings)
    await leader.wait_for_status("synced", shop.first)
    return shop


@pytest.mark.slow
@AT_BOTH_FORGES
@pytest.mark.parametrize("way_out", ["rerun", "fix", "delete", "bypass"])
async def test_failure_blocks_another_apps_commit_until_a_way_out(shop: Monorepo, way_out: str):
    good = shop.commit(api="success")
    bad = shop.commit(api="failure")
    head = shop.push(web="success")
    await shop.expect_deploys(good)
    await wait_until_gated(
        shop.leader, head, f"api.yml of the earlier commit {bad[:7]} failed; rerun"
    )
    if way_out == "rerun":
        shop.report(bad, api="success")
    elif way_out == "fix":
        shop.commit(api="success")
        head = shop.push(web="success")
    elif way_out == "delete":
        git(shop.repository.directory, "rm", "-q", f".{shop.forge.kind}/workflows/api.yml")
        head = shop.push(web="success")
    else:
        await shop.leader.ledger.propose_command(c.BypassReleaseGates("app", head, "root"))
    await shop.expect_deploys(good, head)
    await shop.expect_deploys(good, head, shop.push(web="success"))


@pytest.mark.slow
@AT_BOTH_FORGES
async def test_pending_or_unreadable_result_blocks_and_a_later_pass_does_not_count(shop: Monorepo):
    slow = shop.commit(api="pending")
    shop.forge.read_error_path = slow
    shop.forge.read_error = (502, {})
    blocked = shop.push(web="success")
    await wait_until_gated(shop.leader, blocked, "HTTP 502")
    shop.forge.read_error = None
    await wait_until_gated(shop.leader, blocked, f"{slow[:7]} is pending; wait")
    await wait_until_gated(shop.leader, shop.push(api="success", web="failure"), "test failed")
    assert shop.leader.app_source.applied == shop.first
    shop.report(slow, api="success")
    await shop.expect_deploys(blocked)


@pytest.mark.slow
@AT_BOTH_FORGES
async def test_failure_and_its_fix_count_after_git_pull_has_merged_them(shop: Monorepo):
    bad = shop.push(api="failure")
    blocked = shop.push_merge(shop.commit_beside(shop.first), bad, web="success")
    await wait_until_gated(shop.leader, blocked, f"api.yml of the earlier commit {bad[:7]} failed")
    second_bad = shop.push(api="failure")
    fix = shop.commit(api="success", web="pending")
    await shop.expect_deploys(shop.push_merge(shop.commit_beside(second_bad), fix, web="success"))


@pytest.mark.slow
@pytest.mark.parametrize("shop", ["gitea"], indirect=True)
@pytest.mark.parametrize("lists_runs", [True, False])
async def test_results_of_a_merged_feature_branch_neither_block_nor_unblock(
    shop: Monorepo, lists_runs: bool
):
    def commit_on_feature_branch(parent: str, result: str) -> str:
        commit = shop.commit_beside(parent)
        shop.report(commit, api=result)
        run = shop.forge.workflow_runs[commit][0]
        run |= {"head_branch": "feature", "path": "api.yml@refs/heads/feature"}
        return commit

    shop.forge.read_error_path = "/actions/"
    shop.forge.read_error = None if lists_runs else (404, {})
    feature = commit_on_feature_branch(shop.first, "failure")
    merged = shop.push_merge(shop.first, feature, web="success")
    await shop.expect_deploys(merged)
    bad = shop.push(api="failure")
    blocked = shop.push_merge(bad, commit_on_feature_branch(bad, "success"), web="success")
    await wait_until_gated(shop.leader, blocked, f"of the earlier commit {bad[:7]} failed")


@pytest.mark.slow
async def test_failure_before_the_running_commit_does_not_return_with_a_force_push(shop: Monorepo):
    git(shop.repository.directory, "reset", "-q", "--hard", "HEAD~")
    await shop.expect_deploys(shop.push(web="success"))


@pytest.mark.slow
async def test_external_checks_need_no_access_to_the_workflows_of_earlier_commits(shop: Monorepo):
    shop.forge.read_error_path = "/actions/"
    shop.forge.read_error = (403, {})
    shop.commit()
    head = shop.push()
    shop.forge.report_check(head, "test", "success")
    await shop.expect_deploys(head)


@pytest.mark.slow
async def test_polls_and_plans_read_each_of_the_last_passed_commits_once(shop: Monorepo):
    await set_gates(shop.leader, ReleaseGates(checks=("test",), approval=True))
    commits = [shop.commit(web="success") for _ in range(MAX_EARLIER_COMMITS + 2)]
    await wait_until_gated(shop.leader, shop.push(web="success"), "waiting: it needs approval")
    await shop.leader.wait_for_polls(3)
    await shop.leader.sources.requests.get_sync("app").read_next_commit()
    reads = [sum(f"{commit}/statuses" in path for path in shop.forge.reads) for commit in commits]
    assert reads == [0, 0] + [1] * MAX_EARLIER_COMMITS


@pytest.mark.slow
@AT_BOTH_FORGES
@pytest.mark.parametrize(
    ("required", "summary", "way_out"),
    [("api", "success", "fix"), ("test", "failure", "rerun"), ("test", "skipped", "removal")],
)
async def test_failed_job_blocks_while_later_runs_skip_it(
    shop: Monorepo, required: str, summary: str, way_out: str
):
    await set_gates(shop.leader, ReleaseGates(checks=(required,)))
    bad = shop.push_jobs(front="skipped", back="failure", test=summary)
    for _ in range(2):
        head = shop.push_jobs(front="success", back="skipped", test="success")
        await wait_until_gated(
            shop.leader,
            head,
            f"job back (skipped since) in workflow api.yml of the earlier commit {bad[:7]} failed",
        )
    if way_out == "rerun":
        shop.forge.report_jobs(bad, "api", {"back": "success", "test": "success"})
        shop.leader.sources.requests.get_sync("app").request_sync()
    elif way_out == "fix":
        head = shop.push_jobs(front="skipped", back="success", test="success")
    else:
        head = shop.push_jobs(front="success", test="success")
    await shop.expect_deploys(head)


BAD_BACK = {"front": "filtered", "back": "failure", "test": "skipped"}
ONLY_FRONT = {"front": "success", "back": "filtered", "test": "success"}
ONLY_BACK = {"front": "filtered", "back": "success", "test": "success"}
HISTORIES = {
    "a failure": ([BAD_BACK, ONLY_FRONT], "back .* failed"),
    "a failure, two commits ago": ([BAD_BACK, ONLY_FRONT, ONLY_FRONT], "back .* failed"),
    "a failure, then another's": (
        [BAD_BACK, ONLY_FRONT | {"front": "failure", "test": "skipped"}, ONLY_FRONT],
        "back .* failed",
    ),
    "a running job": ([BAD_BACK | {"back": "pending", "test": "pending"}, ONLY_FRONT], "pending"),
    "a required job that waits": ([ONLY_FRONT | {"test": "waiting"}], "test is pending"),
    "a fix": ([BAD_BACK, ONLY_BACK], ""),
    "a fix in a failed run": (
        [BAD_BACK, ONLY_BACK | {"front": "failure", "test": "skipped"}, ONLY_FRONT],
        "",
    ),
    "a job that passed beside a failure": ([BAD_BACK | {"front": "success"}, ONLY_BACK], ""),
}
"""The jobs of each commit, and why the gate `test` stops the last one."""


@pytest.mark.slow
@pytest.mark.parametrize("shop", [kind for kind in get_args(ForgeKind) if kind], indirect=True)
@pytest.mark.parametrize(("runs", "reason"), HISTORIES.values(), ids=HISTORIES)
async def test_history_has_the_same_verdict_at_each_forge(shop: Monorepo, runs, reason):
    for jobs in runs[:-1]:
        shop.forge.report_jobs(shop.commit(), "api", jobs)
    head = shop.push_jobs(**runs[-1])
    if reason:
        await wait_until_gated(shop.leader, head, reason.rpartition(" ")[2])
        assert re.search(reason, shop.leader.app_source.reason)
        assert shop.leader.executor.requested_commits == [shop.first]
    else:
        await shop.expect_deploys(head)


@pytest.mark.slow
@pytest.mark.parametrize("shop", ["github", "gitea"], indirect=True)
async def test_workflow_is_pending_between_two_of_its_jobs(shop: Monorepo):
    await set_gates(shop.leader, ReleaseGates(checks=("api",)))
    head = shop.push_jobs(build="success", test="waiting")
    await wait_until_gated(shop.leader, head, "api is pending")


PIPELINE = {
    "ci/main.yml": "include: [{local: /ci/apps/*.yml}]\nchild: {trigger: {include: child.yml}}",
    "ci/apps/back.yml": "back: {script: [!reference [.a, b]], rules: [{changes: [back.yml]}]}",
    "child.yml": "",
    "back.yml": "",
}


@pytest.mark.slow
@pytest.mark.parametrize("shop", ["gitlab"], indirect=True)
@pytest.mark.parametrize("changed", ["ci/main.yml", "ci/apps/back.yml", "child.yml"])
async def test_absent_job_blocks_until_the_pipelines_definition_changes(shop: Monorepo, changed):
    shop.forge.pipeline_file = "ci/main.yml"
    shop.repository.commit(PIPELINE)
    bad = shop.push_jobs(**BAD_BACK, lint="allowed")
    for back in ("filtered", "manual"):
        shop.repository.commit({"back.yml": back})
        head = shop.push_jobs(**ONLY_FRONT | {"back": back})
        await wait_until_gated(shop.leader, head, f"{bad[:7]} failed")
        assert "lint" not in shop.leader.app_source.reason
    shop.repository.commit({changed: PIPELINE[changed] + "\n# edited"})
    await shop.expect_deploys(shop.push_jobs(**ONLY_FRONT))


def test_job_of_a_child_pipeline_does_not_stand_for_that_of_another():
    def report(child: str, outcome: str) -> CheckReport:
        check = ReportedCheck(("test",), outcome, PUSH_RANK, True, scopes=(child,), workflow="ci")
        return CheckReport([check], [], pipeline_file="ci")

    for child, blocks in (("web", True), ("api", False)):
        tracker = SkippedJobTracker()
        tracker.add(report(child, "passed"), {"ci": "passed"})
        jobs = tracker.list_last_results(report("api", "failed"), is_absence_a_skip=True)
        assert bool(jobs) == blocks


@pytest.mark.slow
@AT_BOTH_FORGES
async def test_skipped_job_is_awaited_but_an_optional_failure_blocks_nothing(shop: Monorepo):
    await set_gates(shop.leader, ReleaseGates(checks=("test",), approval=True))
    shop.push_jobs(lint="failure", back="skipped", test="success")
    slow = shop.push_jobs(lint="skipped", back="pending", test="pending")
    head = shop.push_jobs(lint="skipped", back="skipped", test="success")
    await set_gates(shop.leader, ReleaseGates(checks=("test",)))
    await shop.leader.wait_until(lambda _: shop.leader.app_source.applied != shop.first)
    await wait_until_gated(shop.leader, head, f"{slow[:7]} is pending")
    shop.forge.report_jobs(slow, "api", {"lint": "skipped", "back": "success", "test": "success"})
    await shop.leader.wait_until(lambda _: shop.leader.app_source.applied == head)


@pytest.mark.slow
@pytest.mark.parametrize("shop", ["gitea"], indirect=True)
async def test_run_that_gitea_creates_after_a_passed_one_closes_the_gate(
    shop: Monorepo, monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(check_poller, "RUN_CREATION_S", 2.0)
    head = shop.push(web="success")
    await wait_until(lambda: any(f"head_sha={head}" in path for path in shop.forge.reads))
    shop.report(head, api="failure")
    await wait_until_gated(shop.leader, head, "test failed")
    assert shop.leader.executor.requested_commits == [shop.first]


@pytest.mark.parametrize(
    ("failed", "later_runs", "blocks"),
    [
        ("test (3.12)", [("test", "skipped", "passed")], True),
        ("test (3.12)", [("test (${{ matrix.python }})", "skipped", "passed")], True),
        ("api / test", [("api", "skipped", "passed")], True),
        ("[api] test", [("[api] test", "skipped", "passed")], True),
        ("api / test", [("test", "skipped", "passed")], False),
        ("test-api", [("test", "skipped", "passed")], False),
        ("test (3.12)", [("test (3.13)", "skipped", "passed")], False),
        ("test", [("test", "skipped", "passed"), ("changes", "failed", "failed")], True),
        ("test", [("test", "skipped", "passed"), ("other", "passed", "passed")], False),
        ("test", [("test", "skipped", "passed"), ("test", "passed", "failed")], False),
    ],
)
def test_job_counts_as_skipped_under_its_unexpanded_name(failed, later_runs, blocks):
    tracker = SkippedJobTracker()
    for name, outcome, workflow_outcome in later_runs:
        tracker.add(CheckReport([job(name, outcome)], []), {"api.yml": workflow_outcome})
    earlier = [job(failed, "failed"), job(failed, "failed", workflow="web.yml")]
    assert tracker.list_last_results(CheckReport(earlier, [])) == earlier[:blocks]


def job(name, outcome, rank=PUSH_RANK, workflow="api.yml"):
    return ReportedCheck((name,), outcome, rank, True, scopes=(workflow,), workflow=workflow)


@pytest.mark.parametrize(
    ("checks", "expected"),
    [
        ([job("test", "failed"), job("lint", "passed")], "failed"),
        ([job("test", "skipped"), job("build", "failed")], "skipped"),
        ([job("test", "passed"), job("optional", "failed")], "passed"),
        ([job("renamed", "passed"), job("optional", "skipped")], "passed"),
        ([job("renamed", "passed"), job("optional", "failed")], None),
        ([job("test", "passed", rank=None)], None),
        ([job("test", "failed", workflow="")], None),
        ([job("test", "failed", MANUAL_RANK)], None),
        ([job("test", "failed", SCHEDULE_RANK)], None),
        ([job("test", "passed", MANUAL_RANK)], "passed"),
    ],
)
def test_outcome_of_a_workflow(checks, expected):
    report = CheckReport(checks, [])
    outcomes = decide_workflow_outcomes(["test", "lint"], report, report)
    assert outcomes == ({"api.yml": expected} if expected else {})


@pytest.mark.parametrize(
    ("name", "changes", "is_pending"),
    [
        ("test", {}, True),
        ("test", {"workflow": "other.yml"}, False),
        ("test", {"may_match": lambda _: False}, False),
        ("web.yml/test", {}, False),
        ("jenkins", {}, False),
    ],
)
def test_unlisted_job_counts_only_if_it_may_be_required(name, changes, is_pending):
    unlisted = UnlistedJobs((), PUSH_RANK, "pending", "", workflow="api.yml")._replace(**changes)
    report = CheckReport([job("build", "pending")], [unlisted])
    later = [job("test", "passed", workflow="web.yml"), ReportedCheck(("jenkins",), "passed")]
    outcomes = decide_workflow_outcomes([name], report, CheckReport(later, []))
    assert outcomes == ({"api.yml": "pending"} if is_pending else {})


@pytest.mark.parametrize(
    ("forge_kind", "workflow", "expected"),
    [
        ("github", "web.yml", True),
        ("github", "api.yaml", False),
        ("gitea", "api.yaml", True),
        ("gitea", "b.yml", False),
        ("gitea", "Tests", True),
    ],
)
def test_workflow_is_gone_only_if_its_file_is(forge_kind, workflow, expected):
    paths = (".github/workflows/web.yml", ".github/workflows/old/api.yaml")
    assert may_have_workflow(paths, forge_kind, workflow) == expected


@pytest.mark.parametrize(
    ("own", "earlier", "expected"),
    [
        ("passed", (), True),
        ("failed", (), False),
        ("pending", (), False),
        ("passed", ("failed",), False),
        ("passed", ("pending",), False),
    ],
)
def test_commit_passes_only_if_earlier_workflows_have_too(own, earlier, expected):
    unpassed = tuple(WorkflowResult("api.yml", "a" * 40, outcome) for outcome in earlier)
    results = CheckResults({"lint": "passed", "test": own}, unpassed=unpassed)
    assert results.have_passed is expected


@pytest.mark.parametrize(
    ("first_parents", "parents", "expected"),
    [
        ("ba", {"c": "b", "b": "a"}, "ba"),
        ("ba", {}, "ba"),
        ("a", {"c": "ay", "x": "a", "y": "x"}, "yxa"),  # a wrong clock has listed x before y
    ],
)
def test_commits_precede_their_ancestors(first_parents, parents, expected):
    assert order_earlier_commits("c", list(first_parents), parents) == tuple(expected)


def test_merged_commits_displace_no_first_parent():
    first_parents = [f"own{number}" for number in range(MAX_EARLIER_COMMITS - 1)]
    parents = {"c": ["own0", "new"], "new": ["old"], "old": []}
    assert set(order_earlier_commits("c", first_parents, parents)) == {*first_parents, "new"}

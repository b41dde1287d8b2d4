"""Reading a commit's checks from each kind of forge."""

from __future__ import annotations

import time
from collections.abc import Iterator
from typing import Any

import pytest

from reconciler.fsm.state_records import GitTag, Source
from reconciler.git.forges import gitlab_checks
from reconciler.git.forges.forge_api import MAX_PAGES, PageCache
from reconciler.git.forges.forge_checks import CheckResults, ChecksUnavailable, read_checks
from reconciler.git.forges.github_checks import MAX_WORKFLOWS_WITH_JOBS
from tests.git.check_histories import FLAVOURS, check_history
from tests.support.fake_forge import FakeForge, running_forge
from tests.support.simulated_ci import JobSpec, SimulatedCi, Workflow

SHA = "a" * 40


@pytest.fixture
def forge() -> Iterator[FakeForge]:
    with running_forge() as server:
        server.token = "s3cret"
        yield server


def make_source(forge: FakeForge, **fields: Any) -> Source:
    url = "git@host:team/app.git"
    return Source(name="app", url=url, forge_kind=forge.kind, forge_url=forge.url, **fields)


async def read(forge: FakeForge, *names: str, **fields: Any) -> dict[str, str] | ChecksUnavailable:
    result = await read_checks(make_source(forge, **fields), SHA, names, "s3cret\n")
    return dict(result.outcomes) if isinstance(result, CheckResults) else result


async def read_failure(forge: FakeForge, *names: str) -> ChecksUnavailable:
    result = await read(forge, *names)
    assert isinstance(result, ChecksUnavailable), result
    return result


def actions_record(number: int, name: str, conclusion: str | None) -> dict[str, object]:
    return {
        "id": number,
        "name": name,
        "path": f".github/workflows/{name.lower()}.yml",
        "status": "completed" if conclusion else "in_progress",
        "conclusion": conclusion,
    }


@pytest.mark.parametrize(
    ("kind", "failed", "path"),
    [
        ("github", "failure", "/repos/team/app/commits/"),
        ("gitea", "error", "/repos/team/app/commits/"),
        ("gitlab", "failed", "/projects/team%2Fapp/repository/commits/"),
    ],
)
async def test_newest_status_on_any_page_counts(
    forge: FakeForge, kind: str, failed: str, path: str
) -> None:
    forge.kind, forge.page_size = kind, 2
    for name, state in (
        *(("fixed", failed), ("broken", "success"), ("rerun", "success"), ("mill/app", "success")),
        *(("fixed", "success"), ("broken", failed), ("rerun", "pending")),
    ):
        forge.report_check(SHA, name, state)
    forge.report_check("b" * 40, "other", "success")
    assert await read(forge, "fixed", "broken", "rerun", "other", "mill/app") == {
        "fixed": "passed",
        "broken": "failed",
        "rerun": "pending",
        "other": "missing",
        "mill/app": "missing",
    }
    assert forge.reads[0].startswith(f"{path}{SHA}/statuses?")


async def test_gitea_actions_match_by_workflow_and_job(forge: FakeForge) -> None:
    forge.kind = "gitea"
    forge.report_check(SHA, "CI / test (3.12) (push)", "success")
    forge.report_check(SHA, "CI / test (3.13) (push)", "pending")
    forge.report_check(SHA, "CI / lint (push)", "success")
    forge.report_check(SHA, "Docs / build (push)", "skipped")
    assert await read(forge, "CI", "CI / lint", "lint", "test", "test (3.12)", "Docs") == {
        "CI": "pending",
        "CI / lint": "passed",
        "lint": "passed",
        "test": "pending",
        "test (3.12)": "passed",
        "Docs": "skipped",
    }


async def test_github_workflows_count_with_their_newest_run(forge: FakeForge) -> None:
    forge.workflow_runs[SHA] = [
        actions_record(1, "CI", "failure"),
        actions_record(3, "CI", "success"),
        actions_record(2, "Lint", None),
    ]
    assert await read(forge, "CI", "lint.yml") == {"CI": "passed", "lint.yml": "pending"}
    assert not any("/1/jobs" in path for path in forge.reads)
    forge.jobs[1] = [actions_record(10, "unit", "failure")]
    forge.jobs[3] = [
        actions_record(30, "unit", "success"),
        actions_record(31, "test (arm)", "timed_out"),
        actions_record(32, "test (x86)", "success"),
    ]
    assert await read(forge, "unit", "test", "ci.yml/unit") == {
        "unit": "pending",  # Lint may add such a job
        "test": "failed",
        "ci.yml/unit": "passed",
    }


async def test_token_needs_actions_permission_only_for_workflows(forge: FakeForge) -> None:
    forge.read_error, forge.read_error_path = (403, {}), "/actions/"
    forge.report_check(SHA, "jenkins", "success")
    assert await read(forge, "jenkins") == {"jenkins": "passed"}
    assert '"Actions: read"' in (await read_failure(forge, "jenkins", "CI")).reason


async def test_rate_limit_is_reported_with_the_requested_pause(forge: FakeForge) -> None:
    reset = str(int(time.time()) + 600)
    for error, delay_s in (
        ((429, {"Retry-After": "120"}), 120),
        ((429, {}), 60),
        ((429, {"RateLimit-Reset": reset}), 600),
        ((403, {"X-RateLimit-Remaining": "0", "X-RateLimit-Reset": reset}), 600),
    ):
        forge.read_error = error
        failure = await read_failure(forge, "test")
        assert "is rate limiting requests" in failure.reason
        assert failure.retry_after_s == pytest.approx(delay_s, abs=30)


async def test_unusable_response_is_a_failure(forge: FakeForge) -> None:
    with running_forge() as elsewhere:
        forge.read_error = (302, {"Location": f"{elsewhere.url}/"})
        assert "HTTP 302" in (await read_failure(forge, "test")).reason
        assert elsewhere.reads == []
    assert "is not responding" in (await read_failure(elsewhere, "test")).reason
    forge.read_error = (200, {})
    assert "did not respond like a forge's API" in (await read_failure(forge, "test")).reason
    forge.read_error, forge.page_size = None, 1
    for _ in range(MAX_PAGES + 1):
        forge.report_check(SHA, "test", "success")
    assert "pages of checks" in (await read_failure(forge, "test")).reason
    forge.token = "rotated"
    assert "HTTP 401: Bad credentials" in (await read_failure(forge, "test")).reason


@pytest.mark.slow
@pytest.mark.parametrize("flavour", FLAVOURS)
async def test_gate_is_safe_and_opens_in_a_generated_history(
    forge: FakeForge, flavour: str
) -> None:
    forge.token = ""
    assert (await check_history(forge, flavour, seed=1))["passed"]


@pytest.mark.parametrize(
    ("runs", "on_branch", "on_tag"),
    [
        ("push:main:failure pull_request:main:success", "failed", "failed"),
        (
            "push:main:failure schedule:main:success workflow_dispatch:main:success",
            "failed",
            "failed",
        ),
        ("push:main:success push:next:cancelled schedule:main:failure", "passed", "failed"),
        ("push:main:success push:v1:failure", "passed", "failed"),
        ("push:main:failure push:v1:success", "failed", "passed"),
        ("push:next:success", "elsewhere", "passed"),
        ("pull_request:main:success pull_request:v1:success", "elsewhere", "elsewhere"),
        ("workflow_run:main:success issue_comment:main:success", "elsewhere", "elsewhere"),
        ("workflow_dispatch:main:success schedule:main:failure", "passed", "elsewhere"),
        ("merge_group:gh-readonly-queue/main/pr-7-abc:success", "passed", "elsewhere"),
        ("merge_group:gh-readonly-queue/main/old/pr-7-abc:success", "elsewhere", "elsewhere"),
        ("push:main:action_required", "manual", "manual"),
    ],
)
async def test_only_runs_for_the_followed_ref_count(
    forge: FakeForge, runs: str, on_branch: str, on_tag: str
) -> None:
    forge.workflow_runs[SHA] = [
        actions_record(number, "CI", conclusion) | {"event": event, "head_branch": ref}
        for number, (event, ref, conclusion) in enumerate(run.split(":") for run in runs.split())
    ]
    forge.resources["/team/app"] = {"default_branch": "main"}
    assert await read(forge, "CI") == await read(forge, "CI", branch="HEAD") == {"CI": on_branch}
    assert await read(forge, "CI", tags="v*", seen_tags=(GitTag("v1", SHA),)) == {"CI": on_tag}


async def test_job_that_ran_only_for_a_pull_request_is_not_called_missing(forge: FakeForge) -> None:
    workflow = Workflow("ci.yml", "CI", (JobSpec("test"),), has_run_name=True)
    ci = forge.ci = SimulatedCi("github", [workflow])
    ci.finish(ci.start("pull_request", "main")[0].jobs[0], "success")
    names = ("test", "ci.yml/test", "CI")
    assert await read(forge, *names, "typo") == dict.fromkeys(names, "elsewhere") | {
        "typo": "missing"
    }
    ci.start("push", "main")
    assert await read(forge, *names) == dict.fromkeys(names, "pending")


@pytest.mark.parametrize("status", [403, 404])
@pytest.mark.parametrize(
    ("kind", "path"),
    [("github", "/check-runs"), ("gitlab", "/pipelines"), ("gitea", "/actions/")],
)
async def test_statuses_decide_if_the_forge_lacks_a_newer_endpoint(
    forge: FakeForge, kind: str, path: str, status: int
) -> None:
    forge.kind, forge.read_error, forge.read_error_path = kind, (status, {}), path
    forge.report_check(SHA, "test", "success")
    forge.report_check(SHA, "lint", "failed" if kind == "gitlab" else "failure")
    assert await read(forge, "test", "lint") == {"test": "passed", "lint": "failed"}


async def test_ci_run_of_a_push_is_found_among_many_scheduled_runs(forge: FakeForge) -> None:
    forge.page_size = 2
    nightly = [actions_record(99 - n, "CI", "success") | {"event": "schedule"} for n in range(60)]
    push = actions_record(1, "CI", "failure") | {"path": ".github/workflows/ci.yml@refs/heads/main"}
    forge.workflow_runs[SHA] = [*nightly, push]
    assert await read(forge, "ci.yml") == {"ci.yml": "failed"}


async def test_passed_workflow_does_not_hide_a_job_or_check_run_of_its_name(
    forge: FakeForge,
) -> None:
    forge.workflow_runs[SHA] = [
        actions_record(1, "test", "success"),
        actions_record(2, "CI", "failure"),
        actions_record(3, "scan", "success"),
    ]
    forge.jobs[2] = [actions_record(20, "test", "failure")]
    forge.resources["/check-runs"] = {
        "check_runs": [
            actions_record(7, "scan", "failure") | {"app": {"id": 1, "slug": "scanner"}},
            actions_record(8, "other", "success") | {"app": {"id": 2, "slug": "github-actions"}},
        ]
    }
    assert await read(forge, "test", "scan") == {"test": "failed", "scan": "failed"}
    assert await read(forge, "other") == {"other": "missing"}


async def test_job_passes_during_its_run_only_if_the_workflow_file_has_no_other_of_its_name(
    forge: FakeForge,
) -> None:
    jobs = (
        JobSpec("test", matrix=("arm",)),
        JobSpec("deploy", ("test",)),
        JobSpec("e2e", ("deploy",)),
    )
    ci = forge.ci = SimulatedCi("github", [Workflow("ci.yml", "CI", jobs, has_run_name=True)])
    ci.finish(ci.start("push", "main")[0].jobs[0], "success")
    assert await read(forge, "test", "e2e", "CI", "typo") == {
        "test": "passed",
        "e2e": "pending",
        "CI": "pending",
        "typo": "missing",
    }
    ci.may_read_files = False
    assert await read(forge, "test") == {"test": "pending"}


async def test_matrix_value_waits_for_a_later_job_with_the_same_base_name(forge: FakeForge) -> None:
    jobs = JobSpec("test (unit)"), JobSpec("build"), JobSpec("test (e2e)", ("build",))
    ci = forge.ci = SimulatedCi("github", [Workflow("ci.yml", "CI", jobs)])
    ci.finish(ci.start("push", "main")[0].jobs[0], "success")
    assert await read(forge, "test", "test (unit)") == {"test": "pending", "test (unit)": "passed"}


async def test_gitlab_job_does_not_wait_for_a_trigger_behind_a_manual_job(forge: FakeForge) -> None:
    forge.kind = "gitlab"
    states = {"test": "success", "stage": "manual", "release": "created"}
    jobs = [
        {"id": number, "name": name, "status": state, "ref": "main", "pipeline_id": 5}
        for number, (name, state) in enumerate(states.items())
    ]
    forge.resources = {"/statuses": jobs, "/5/bridges": jobs[2:]}
    assert await read(forge, "test", "stage") == {"test": "passed", "stage": "manual"}


async def test_gitlab_job_waits_for_a_child_pipeline_that_may_have_its_name(
    forge: FakeForge,
) -> None:
    forge.kind = "gitlab"
    parent = Workflow("", "", (JobSpec("test"), JobSpec("build")))
    ci = forge.ci = SimulatedCi("gitlab", [parent, Workflow("", "backend", (JobSpec("test"),))])
    test, build, child_test = (job for run in ci.start("push", "main") for job in run.jobs)
    for job in (test, build):
        ci.finish(job, "success")
        assert await read(forge, "test", "backend") == {"test": "pending", "backend": "pending"}
    ci.finish(child_test, "failure")
    assert await read(forge, "test", "backend") == {"test": "failed", "backend": "failed"}


async def test_status_posted_to_gitea_replaces_the_result_of_a_job(forge: FakeForge) -> None:
    forge.kind = "gitea"
    ci = forge.ci = SimulatedCi("gitea", [Workflow("ci.yml", "", (JobSpec("lint"),))])
    ci.start("push", "main")
    ci.finish(ci.start("push", "next")[0].jobs[0], "success")
    assert await read(forge, "lint", "ci.yml") == {"lint": "pending", "ci.yml": "pending"}
    ci.statuses.append(ci.statuses[-1] | {"id": 99, "target_url": ""})
    assert await read(forge, "lint") == {"lint": "passed"}


async def test_gitea_skipped_status_of_a_filtered_out_workflow_changes_no_job_result(
    forge: FakeForge,
) -> None:
    forge.kind = "gitea"
    jobs = (JobSpec("test"), JobSpec("lint"), JobSpec("audit", is_off=True))
    ci = forge.ci = SimulatedCi("gitea", [Workflow("web.yml", "web", jobs)])
    (run,) = ci.start("push", "main")
    ci.finish(run.jobs[0], "success")
    ci.finish(run.jobs[1], "failure")
    for status in ci.statuses:
        status["description"] = "Skipped" if status["status"] == "skipped" else ""
    ci.statuses.append(ci.statuses[0] | {"id": 50, "context": "jenkins", "status": "success"})
    # A filter leaves out `api`, and then also `web` for a tag at the same commit.
    contexts = ("api / test (push)", *(f"web / {job.name} (push)" for job in jobs), "jenkins")
    skipped = {"status": "skipped", "description": "Skipped", "target_url": ""}
    for number, context in enumerate(contexts, 100):
        ci.statuses.append(ci.statuses[0] | skipped | {"id": number, "context": context})
    assert await read(forge, "test", "lint", "audit", "api", "jenkins") == {
        "test": "passed",
        "lint": "failed",
        "audit": "skipped",
        "api": "missing",
        "jenkins": "skipped",
    }


async def test_reported_names_are_listed_and_unchanged_lists_are_not_sent_again(
    forge: FakeForge,
) -> None:
    forge.report_check(SHA, "jenkins", "success")
    forge.report_check(SHA, "mill/app", "pending")
    forge.workflow_runs[SHA] = [actions_record(1, "CI", "success")]
    forge.jobs[1] = [actions_record(10, "test / unit", "success")]
    cache = PageCache()
    for _ in range(2):
        results = await read_checks(make_source(forge), SHA, (), "s3cret", cache)
        assert results == CheckResults({}, {}, ("CI", "jenkins", "test", "test / unit"))
    assert forge.not_modified == 3


async def test_secondary_rate_limit_is_recognized_by_its_message(forge: FakeForge) -> None:
    forge.read_error, forge.read_error_path = (403, {}), "/actions/"
    forge.read_error_message = "You have exceeded a secondary rate limit."
    forge.report_check(SHA, "jenkins", "success")
    assert (await read_failure(forge, "jenkins")).retry_after_s == 60


async def test_gitea_job_does_not_pass_if_the_token_may_not_list_runs(forge: FakeForge) -> None:
    forge.kind, forge.read_error, forge.read_error_path = "gitea", (403, {}), "/actions/runs"
    forge.read_error_message = "user should be the owner of the repo"
    forge.report_check(SHA, "CI / test (push)", "success")
    forge.report_check(SHA, "jenkins", "success")
    assert await read(forge, "jenkins") == {"jenkins": "passed"}
    for name in ("test", "CI"):
        assert "upgrade to 1.26" in (await read_failure(forge, name)).reason


async def test_gitlab_without_bridges_is_read_by_the_new_route_or_not_at_all(
    forge: FakeForge,
) -> None:
    forge.kind, forge.read_error, forge.read_error_path = "gitlab", (404, {}), "/bridges"
    job = {"id": 1, "name": "test", "status": "success", "ref": "main", "pipeline_id": 5}
    forge.resources = {
        "/statuses": [job],
        "/pipelines": [{"id": 5, "ref": "main", "status": "failed"}],
        "/5/trigger_jobs": [job | {"id": 2, "status": "failed"}],
    }
    assert await read(forge, "test") == {"test": "failed"}
    forge.read_error_path = "/pipelines/5/"
    assert "404" in (await read_failure(forge, "test")).reason


async def test_jobs_of_too_many_workflows_are_unavailable(forge: FakeForge) -> None:
    forge.workflow_runs[SHA] = [
        actions_record(number, f"CI{number}", "success")
        for number in range(1, MAX_WORKFLOWS_WITH_JOBS + 2)
    ]
    assert "require workflows instead of jobs" in (await read_failure(forge, "unit")).reason


async def test_endless_child_pipelines_are_unavailable(
    forge: FakeForge, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(gitlab_checks, "MAX_CHILD_PIPELINES", 2)
    forge.kind = "gitlab"
    pipeline = {"id": 1, "ref": "main", "status": "success"}
    forge.resources["/pipelines"] = [pipeline]
    forge.resources["/bridges"] = [
        {"name": "test", "status": "success", "downstream_pipeline": pipeline}
    ]
    assert "more than 2 child pipelines" in (await read_failure(forge, "test")).reason

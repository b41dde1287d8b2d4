"""Reading a commit's checks from each kind of forge."""

from __future__ import annotations

import time
from collections.abc import Iterator

import pytest

from reconciler.fsm.state_records import Source
from reconciler.git.forge_checks import MAX_PAGES, CheckResults, ChecksUnavailable, read_checks
from tests.support.fake_forge import FakeForge, running_forge

SHA = "a" * 40


@pytest.fixture
def forge() -> Iterator[FakeForge]:
    with running_forge() as server:
        server.token = "s3cret"
        yield server


async def read(forge: FakeForge, *names: str) -> dict[str, str] | ChecksUnavailable:
    source = Source(
        name="app", url="git@host:team/app.git", forge_kind=forge.kind, forge_url=forge.url
    )
    result = await read_checks(source, SHA, names, "s3cret\n")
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
    assert not any("/jobs" in path for path in forge.reads)
    forge.jobs[1] = [actions_record(10, "unit", "failure")]
    forge.jobs[3] = [
        actions_record(30, "unit", "success"),
        actions_record(31, "test (arm)", "timed_out"),
        actions_record(32, "test (x86)", "success"),
    ]
    assert await read(forge, "unit", "test") == {"unit": "passed", "test": "failed"}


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

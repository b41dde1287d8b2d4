"""Commit statuses are sent to a forge once per change, in its format, without blocking
the source.
"""

from __future__ import annotations

import asyncio

import pytest
from msgspec.structs import replace

from reconciler.errors import Unprocessable
from reconciler.fsm import commands as c
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Source
from reconciler.git.forges.commit_status_reporter import (
    CommitStatus,
    CommitStatusReporter,
    CommitStatusRequest,
    build_status_request,
    current_commit_status,
    detect_forge,
    send_status_once,
)
from tests.git.small_cluster import create_single_node_ledger
from tests.support.fake_forge import FakeForge, running_forge

HEAD_SHA = "a" * 40
APP_SOURCE = Source(
    name="app",
    url="git@github.com:team/app.git",
    forge_kind="github",
    forge_url="https://api.github.com",
    forge_secret="forge",
    head=HEAD_SHA,
)


@pytest.mark.parametrize(
    ("url", "kind", "api", "expected"),
    [
        ("git@github.com:team/app.git", "", "", ("github", "https://api.github.com")),
        ("https://gitlab.com/team/app.git", "", "", ("gitlab", "https://gitlab.com/api/v4")),
        ("ssh://git@codeberg.org/team/app", "", "", ("gitea", "https://codeberg.org/api/v1")),
        (
            "http://127.0.0.1:3000/team/app",
            "Forgejo",
            "",
            ("gitea", "http://127.0.0.1:3000/api/v1"),
        ),
        ("git@git.corp:team/app", "github", "", ("github", "https://git.corp/api/v3")),
        ("git@git.corp:team/app", "gitlab", "https://x/api/", ("gitlab", "https://x/api")),
        ("git@git.corp:team/app", "gitea", "https://x/", ("gitea", "https://x/api/v1")),
        ("git@git.corp:team/app", "github", "https://api.corp", ("github", "https://api.corp")),
        ("ssh://git@ssh.github.com:443/team/app", "", "", ("github", "https://api.github.com")),
        (
            "ssh://git@altssh.gitlab.com:443/team/app",
            "",
            "",
            ("gitlab", "https://gitlab.com/api/v4"),
        ),
        ("corp@corp.ghe.com:team/app", "", "", ("github", "https://api.corp.ghe.com")),
    ],
)
def test_forge_is_detected_from_url_or_explicit_kind(
    url: str, kind: str, api: str, expected: tuple[str, str]
) -> None:
    assert detect_forge(url, kind, api) == expected


def test_unknown_forge_host_requires_explicit_kind() -> None:
    with pytest.raises(Unprocessable, match="cannot detect the forge type"):
        detect_forge("git@git.corp:team/app", "", "")


def test_status_request_uses_format_of_each_forge() -> None:
    commit_status = CommitStatus(HEAD_SHA, "failing", "web.mill:1:1: no\n" + "x" * 200)
    github = build_status_request(APP_SOURCE, commit_status, "t0ken")
    assert github.url == f"https://api.github.com/repos/team/app/statuses/{HEAD_SHA}"
    assert github.body["state"] == "failure"
    assert github.body["context"] == "mill/app"
    assert len(github.body["description"]) == 140
    gitlab = replace(
        APP_SOURCE,
        url="https://gitlab.com/group/sub/app.git",
        forge_kind="gitlab",
        forge_url="https://gitlab.com/api/v4",
    )
    assert build_status_request(
        gitlab, CommitStatus(HEAD_SHA, "deploying", "d-7"), "t0ken"
    ) == CommitStatusRequest(
        f"https://gitlab.com/api/v4/projects/group%2Fsub%2Fapp/statuses/{HEAD_SHA}",
        {"PRIVATE-TOKEN": "t0ken"},
        {"state": "running", "name": "mill/app", "description": "deploying (d-7)"},
    )


def test_success_status_includes_latest_receipt_hash() -> None:
    text = build_status_request(
        APP_SOURCE, CommitStatus(HEAD_SHA, "synced", ""), "t0ken", "f" * 64
    ).body["description"]
    assert text == f"deployed; receipt {'f' * 64}"


def test_preview_status_includes_link() -> None:
    commit_status = current_commit_status(
        State(), replace(APP_SOURCE, status="synced"), "https://login.preview.example.com/"
    )
    assert commit_status is not None
    for kind in ("github", "gitlab", "gitea"):
        body = build_status_request(
            replace(APP_SOURCE, forge_kind=kind), commit_status, "t0ken"
        ).body
        assert body["target_url"] == "https://login.preview.example.com/"


def test_no_status_if_source_is_unreachable_or_lacks_head_or_forge() -> None:
    assert current_commit_status(State(), replace(APP_SOURCE, status="unreachable")) is None
    assert current_commit_status(State(), replace(APP_SOURCE, status="synced", head="")) is None
    assert (
        current_commit_status(State(), replace(APP_SOURCE, status="synced", forge_kind="")) is None
    )


async def test_each_status_change_is_sent_once_even_after_forge_failure(
    forge: FakeForge, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("reconciler.git.forges.commit_status_reporter.RETRY_DELAY_S", 0.05)
    forge.failures_remaining = 1
    ledger, _ = create_single_node_ledger()
    await ledger.propose_command(
        c.PutSource(replace(APP_SOURCE, forge_url=f"http://127.0.0.1:{forge.server_port}", head=""))
    )
    reporter = asyncio.create_task(CommitStatusReporter(ledger, {"forge": "t0ken\n"}.get, {}).run())
    try:
        for commit, status, state in (
            ("b" * 40, "deploying", "pending"),
            ("b" * 40, "synced", "success"),
            ("c" * 40, "failing", "failure"),
        ):
            for _ in range(2):  # repeating a status is not a change
                await ledger.propose_command(
                    c.RecordSourcePoll(name="app", status=status, head=commit)
                )
            async with asyncio.timeout(60):
                while (commit, state, "mill/app") not in forge.statuses:
                    await asyncio.sleep(0.01)
    finally:
        reporter.cancel()
        await asyncio.gather(reporter, return_exceptions=True)
    assert len(forge.statuses) == len(set(forge.statuses)) == 3


async def test_status_follows_redirect_of_renamed_repository(forge: FakeForge) -> None:
    forge.renamed = ("team/app", "team/shop")
    source = replace(
        APP_SOURCE, forge_kind="gitea", forge_url=f"http://127.0.0.1:{forge.server_port}/api/v1"
    )
    assert await send_status_once(source, CommitStatus(HEAD_SHA, "synced", ""), "t0ken") == ""
    assert forge.statuses == [(HEAD_SHA, "success", "mill/app")]


async def test_token_is_not_sent_to_redirect_on_other_server(forge: FakeForge) -> None:
    with running_forge() as other:
        forge.renamed = ("team/app", "team/shop")
        forge.redirect_origin = f"http://127.0.0.1:{other.server_port}"
        source = replace(APP_SOURCE, forge_url=f"http://127.0.0.1:{forge.server_port}/api/v1")
        error = await send_status_once(source, CommitStatus(HEAD_SHA, "synced", ""), "t0ken")
        assert "responded with HTTP 301" in error
        assert other.statuses == []


async def test_rejected_token_is_reported_and_new_token_is_tried_immediately(
    forge: FakeForge, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("reconciler.git.forges.commit_status_reporter.RETRY_DELAY_S", 3600.0)
    forge.token = "may-write"
    ledger, _ = create_single_node_ledger()
    await ledger.propose_command(
        c.PutSource(replace(APP_SOURCE, forge_url=f"http://127.0.0.1:{forge.server_port}", head=""))
    )
    await ledger.propose_command(c.RecordSourcePoll(name="app", status="synced", head=HEAD_SHA))
    secrets: dict[str, str] = {}
    problems: dict[str, str] = {}
    reporter = asyncio.create_task(CommitStatusReporter(ledger, secrets.get, problems).run())
    try:
        async with asyncio.timeout(60):
            for token, problem in (
                ("", "secret forge not found"),
                ("may-read", "403: token does not"),
            ):
                if token:
                    secrets["forge"] = token
                    await ledger.propose_command(c.SetSecret("forge", b"n" * 12, token.encode()))
                while problem not in problems.get("app", ""):
                    await asyncio.sleep(0.01)
            secrets["forge"] = "may-write"
            await ledger.propose_command(c.SetSecret("forge", b"n" * 12, b"may-write"))
            while problems:
                await asyncio.sleep(0.01)
    finally:
        reporter.cancel()
        await asyncio.gather(reporter, return_exceptions=True)
    assert forge.statuses == [(HEAD_SHA, "success", "mill/app")]


@pytest.mark.parametrize(
    ("url", "kind", "api", "endpoint"),
    [
        ("https://x/git/t/a.git", "gitlab", "https://x/git", "https://x/git/api/v4/projects/t%2Fa"),
        (
            "https://x/git/t/a",
            "gitlab",
            "https://x/git/api/v4",
            "https://x/git/api/v4/projects/t%2Fa",
        ),
        ("git@x:git/a", "gitlab", "https://x/git/", "https://x/git/api/v4/projects/git%2Fa"),
        ("https://x/git/t/a.git", "gitea", "", "https://x/git/api/v1/repos/t/a"),
    ],
)
def test_forge_below_a_path_gets_the_project_without_that_path(
    url: str, kind: str, api: str, endpoint: str
) -> None:
    forge_kind, forge_url = detect_forge(url, kind, api)
    source = replace(APP_SOURCE, url=url, forge_kind=forge_kind, forge_url=forge_url)
    assert (
        build_status_request(source, CommitStatus(HEAD_SHA, "synced", ""), "t").url
        == f"{endpoint}/statuses/{HEAD_SHA}"
    )


@pytest.mark.parametrize(("status", "is_retried"), [(409, True), (429, True), (422, False)])
async def test_rejected_status_is_retried_or_reported(
    forge: FakeForge, monkeypatch: pytest.MonkeyPatch, status: int, is_retried: bool
) -> None:
    monkeypatch.setattr("reconciler.git.forges.commit_status_reporter.RETRY_DELAY_S", 0.01)
    forge.failures_remaining, forge.failure_status = 1, status
    ledger, _ = create_single_node_ledger()
    await ledger.propose_command(
        c.PutSource(
            replace(APP_SOURCE, forge_url=f"http://127.0.0.1:{forge.server_port}", status="synced")
        )
    )
    problems: dict[str, str] = {}
    task = asyncio.create_task(CommitStatusReporter(ledger, {"forge": "t0ken"}.get, problems).run())
    try:
        async with asyncio.timeout(30):
            while not (forge.statuses if is_retried else problems):
                await asyncio.sleep(0.01)
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)
    if is_retried:
        assert forge.statuses == [(HEAD_SHA, "success", "mill/app")]
    else:
        assert "responded with HTTP 422" in problems["app"]

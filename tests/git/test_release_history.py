"""The commits of a release, their links, and the commit status that points to them."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest
from msgspec.structs import replace

from reconciler.fsm.state import State
from reconciler.fsm.state_records import Source, UiSettings
from reconciler.git.forges.commit_status_reporter import build_status_request, find_commit_status
from reconciler.git.forges.forge_links import find_forge_links
from reconciler.git.reader.reader_messages import GitReadLimits, ReadLog
from reconciler.git.reader.reader_process import run_query
from reconciler.git.repository_url import GitLocation


def test_log_has_merged_commits_but_none_that_already_run(tmp_path: Path) -> None:
    def git(*arguments: str) -> str:
        identity = ["-c", "user.name=Ada", "-c", "user.email=ada@example.com"]
        command = ["git", "-C", str(tmp_path), *identity, *arguments]
        return subprocess.run(command, check=True, capture_output=True, text=True).stdout.strip()

    def commit(subject: str) -> str:
        git("commit", "--allow-empty", "-m", subject)
        return git("rev-parse", "HEAD")

    def read(since: str, limit: int = 10) -> tuple[list[str], bool]:
        location, head = GitLocation("local", "", str(tmp_path)), git("rev-parse", "HEAD")
        query = ReadLog(location=location, branch="main", commit=head, since=since, limit=limit)
        history = run_query(query, GitReadLimits(), print)
        return sorted(item.subject for item in history.summaries), history.is_complete

    git("init", "-b", "main")
    commit("Start")
    git("branch", "feature")
    running = commit("Run")
    git("switch", "feature")
    commit("Migrate")
    git("switch", "main")
    git("merge", "feature", "-m", "Merge")
    commit("Edit")
    assert read(running) == (["Edit", "Merge", "Migrate"], True)
    assert read(running, limit=2)[1] is False
    assert read("f" * 40)[1] is False


@pytest.mark.parametrize(
    ("url", "kind", "api", "expected"),
    [
        ("git@github.com:team/app.git", "", "", "https://github.com/team/app/commit/abc"),
        ("https://gitlab.com/a/b/c.git", "", "", "https://gitlab.com/a/b/c/-/commit/abc"),
        ("http://git.test:3000/git/a/b", "gitea", "", "http://git.test:3000/git/a/b/commit/abc"),
        (
            "ssh://git@git.test:2222/a/b.git",
            "gitea",
            "https://git.test:3000/api/v1",
            "https://git.test:3000/a/b/commit/abc",
        ),
        ("https://git.test/a/b.git", "", "", ""),
        ("/srv/app.git", "gitea", "https://git.test/api/v1", ""),
    ],
)
def test_commit_links_to_its_forge(url: str, kind: str, api: str, expected: str) -> None:
    source = Source(name="prod", url=url, forge_kind=kind, forge_url=api)
    assert find_forge_links(source).format_commit_url("abc") == expected


def test_pending_status_has_a_link_and_no_part_of_a_command() -> None:
    command = "mill git approve production --commit 9f3c1d2"
    source = Source(
        name="production",
        url="https://git.test/a/b.git",
        forge_kind="gitea",
        status="gated",
        head="a" * 40,
    )
    state = State(ui_settings=UiSettings(host="mill.example.com"))
    for length in range(0, 200, 7):
        reason = f"9f3c1d2 is waiting: check {'x' * length} failed; it needs approval ({command})"
        status = find_commit_status(state, replace(source, reason=reason), 8443)
        assert status is not None
        body = build_status_request(source, status, "token").body
        assert len(body["description"]) <= 140
        assert body["description"].endswith(f"({command})")
        assert body["target_url"] == "https://mill.example.com:8443/sources#production"

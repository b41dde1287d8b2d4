"""Tests of the status line that `mill dev --repo` prints for a commit."""

from __future__ import annotations

from typing import Any

import pytest

from reconciler.api.types.rows import DeployRecord
from reconciler.api.types.sources import GitSourceResponse
from reconciler.cli.commands.dev import describe_source_status
from reconciler.fsm.state_records import DeployTrigger

SHA = "1a2b3c4d5e" * 4


def build_source(status: Any, reason: str = "", head: str = SHA) -> GitSourceResponse:
    return GitSourceResponse(
        index=1,
        name="repo",
        url="/r",
        branch="HEAD",
        path="/",
        poll="1s",
        secret_ref="",
        services=(),
        hosts=(),
        variables={},
        status=status,
        reason=reason,
        since=None,
        head=head,
        applied="",
        next_poll=None,
    )


def build_deploy_record(result: Any, commit: str = SHA) -> DeployRecord:
    return DeployRecord(
        id="d-9",
        outcome=result,
        started_at="",
        elapsed=1.0,
        reason="exited with code 3",
        services=(),
        origin=DeployTrigger(
            kind="git", source="repo", commit=commit, author="", subject="", token=""
        ),
    )


@pytest.mark.parametrize(
    ("source_info", "deploys", "line"),
    [
        (build_source("synced"), (), "1a2b3c4 deployed"),
        (build_source("synced", "no .mill file"), (), "1a2b3c4 deployed (no .mill file)"),
        (build_source("deploying", "d-9"), (), "1a2b3c4 deploying"),
        (build_source("failing", "a.mill:1:2: no"), (), "1a2b3c4 failing: a.mill:1:2: no"),
        (
            build_source("failing", "x"),
            (build_deploy_record("rolled_back", "f" * 40),),
            "1a2b3c4 failing: x",
        ),
        (
            build_source("failing", "x"),
            (build_deploy_record("rolled_back"),),
            "1a2b3c4 rolled back: exited with code 3",
        ),
        (build_source("waiting", "web does not fit"), (), "1a2b3c4 waiting: web does not fit"),
        (build_source("held", "it removes all"), (), "1a2b3c4 held: it removes all"),
        (build_source("unreachable", "gone", head=""), (), "repo unreachable: gone"),
        (build_source("waiting", head=""), (), ""),
        (build_source("synced", head=""), (), ""),
    ],
)
def test_source_status_line_shows_the_commit_and_its_outcome(
    source_info: GitSourceResponse, deploys: tuple[DeployRecord, ...], line: str
) -> None:
    assert describe_source_status(source_info, deploys) == line

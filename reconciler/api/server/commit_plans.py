"""Build the request that plans a commit, for the handlers of plans and of approvals."""

from __future__ import annotations

from reconciler.executor.requests import DeployRequest
from reconciler.fsm.state import State
from reconciler.fsm.state_records import DeployTrigger, Source
from reconciler.git.reader.reader_messages import CommitManifests
from reconciler.plan.releases.next_commit import (
    is_retried_by_resume,
    list_rollbacks_replaced_by_next_commit,
)


def build_commit_plan_request(
    state: State, source: Source, fetched: CommitManifests
) -> DeployRequest:
    """Return the request that plans a commit of a source, without its credentials."""
    return DeployRequest(
        files=fetched.files,
        variables=dict(source.variables),
        prune=True,
        owner=source.name,
        is_untrusted=True,
        retry=is_retried_by_resume(source, fetched.sha),
        may_decrypt=is_commit_on_source_branch(state, source, fetched.sha),
        rollbacks=list_rollbacks_replaced_by_next_commit(source),
        privileged=source.privileged,
        origin=DeployTrigger(
            kind="git", source=source.name, commit=fetched.sha, subject=fetched.subject
        ),
    )


def is_commit_on_source_branch(state: State, source: Source, commit: str) -> bool:
    """Return True if a commit is the one that the source would deploy next.

    Only the plan of such a commit may use the source's key. For any other, even the answer
    "unchanged" would confirm a guessed value.
    """
    if source.name in state.preview_sources or commit != source.head:
        return False
    verdict = source.gate_progress.verdict
    # The head is also recorded if its signature was rejected.
    return not source.require_signed or (verdict is not None and verdict.commit == commit)

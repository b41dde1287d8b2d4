"""Build the request that plans a commit, for the handlers of plans and of approvals."""

from __future__ import annotations

from reconciler.executor.requests import DeployRequest
from reconciler.fsm.state import State
from reconciler.fsm.state_records import DeployTrigger, Source
from reconciler.git.reader.reader_messages import CommitManifests
from reconciler.plan.releases.changes import (
    is_commit_on_source_branch,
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
        may_decrypt=is_commit_on_source_branch(state, source, fetched.sha),
        rollbacks=list_rollbacks_replaced_by_next_commit(source),
        privileged=source.privileged,
        origin=DeployTrigger(
            kind="git", source=source.name, commit=fetched.sha, subject=fetched.subject
        ),
    )

"""Build the requests that deploy or plan a source's commit, and compare its plans."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable

import msgspec
from msgspec.structs import replace

from reconciler.errors import Conflict
from reconciler.executor.requests import DeployRequest
from reconciler.fsm.apply_release_gates import find_gate_verdict_of_waiting_commit
from reconciler.fsm.state import State
from reconciler.fsm.state_records import DeployTrigger, FieldChange, Source
from reconciler.git.reader.reader_messages import CommitManifests
from reconciler.language.build_block import BUILT_IMAGE_REPOSITORY
from reconciler.plan.plan_json import PlanView
from reconciler.plan.releases.obstacles import GATE_KINDS
from reconciler.plan.releases.sync_requests import SyncOptions, find_sync_options


def build_commit_request(
    source: Source, commit: CommitManifests, options: SyncOptions
) -> DeployRequest:
    """Return the request that deploys a commit, and prunes the source's other services."""
    return DeployRequest(
        files=commit.files,
        variables=dict(source.variables),
        prune=True,
        owner=source.name,
        retry=options.forced,
        allow_empty=options.allow_empty,
        allow_unsafe=options.allow_unsafe,
        discard_hotfix=options.discard_hotfix,
        discarded_changes=options.discarded_changes,
        discards=options.discards,
        rollbacks=options.rollbacks,
        privileged=source.privileged,
        origin=DeployTrigger(
            kind="git",
            source=source.name,
            commit=commit.sha,
            author=commit.author,
            subject=commit.subject,
            no_cache=options.no_cache,
            requested_by=options.by,
        ),
    )


def build_commit_plan_request(
    state: State, source: Source, fetched: CommitManifests
) -> DeployRequest:
    """Return the request that plans a commit as its source would deploy it, without credentials."""
    return replace(
        build_commit_request(source, fetched, find_sync_options(source, fetched.sha)),
        is_untrusted=True,
        may_decrypt=is_commit_on_source_branch(state, source, fetched.sha),
        verdict=find_gate_verdict_of_waiting_commit(source),
    )


def digest_consequences(plan: PlanView) -> str:
    """Return a digest of what a commit changes, which hotfixes it ends, and what holds it back.

    Placements and strategies are left out, because an unrelated deploy changes them. So are gates,
    because an approval is meant to take effect once they open, and so is the digest of a built
    image, which becomes known when an earlier stage has built it. Its tag identifies its files.
    """
    facts = (
        [
            (item.name, item.action, _omit_built_digests(item.changes))
            for item in plan.services
            if item.action != "unchanged"
        ],
        [
            (item.name, item.action, _omit_built_digests(item.changes), item.run)
            for item in plan.tasks
            if item.action != "unchanged"
        ],
        [secret.name for secret in plan.secrets or ()],
        plan.alarms or (),
        plan.log_exports or (),
        plan.hotfix_warnings or (),
        bool(plan.ends_hold),
        [
            (item.kind, item.workloads)
            for item in plan.obstacles or ()
            if item.kind not in GATE_KINDS
        ],
    )
    return hashlib.sha256(msgspec.json.encode(facts)).hexdigest()[:16]


def _omit_built_digests(changes: Iterable[FieldChange]) -> list[FieldChange]:
    return [
        replace(change, new=change.new.partition("@")[0])
        if change.field == "image" and change.new.startswith(BUILT_IMAGE_REPOSITORY)
        else change
        for change in changes
    ]


def check_consequences(plan: PlanView | None, expected: str, operation: str, source: str) -> None:
    """Raise Conflict unless a commit's plan still has the `expected` consequences, if any."""
    if not expected or (plan and digest_consequences(plan) == expected):
        return
    cause = "its plan has changed since you read it" if plan else "its plan cannot be checked now"
    raise Conflict(
        f"{operation}: {cause}; nothing was changed",
        hint=f"review the plan again, in the web UI or with: mill git release {source} --dry-run",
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

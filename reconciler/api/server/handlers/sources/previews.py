"""Handlers for branch previews: their settings, and approval of untrusted pull requests."""

from __future__ import annotations

import re

from msgspec import UNSET
from msgspec.structs import replace

from reconciler.api.calls import sources as calls
from reconciler.api.server.bind import bind
from reconciler.api.server.edge_confirmation import describe_unconfirmed_edges
from reconciler.api.server.endpoint_definitions import RequestContext, parse_bounded_duration_ms
from reconciler.api.server.handlers.sources.environments import SECRET_PATTERN_RE
from reconciler.api.server.handlers.sources.passwords import (
    check_copies_have_password,
    check_password_secret,
    validate_open_paths,
)
from reconciler.api.server.lookups import require_source
from reconciler.api.server.views.sources import build_git_source_response
from reconciler.api.types.sources import (
    ConfigurePreviewsRequest,
    GitSourceResponse,
    PreviewCandidateResponse,
)
from reconciler.errors import Conflict, NotFound, Unprocessable
from reconciler.fsm.apply_sources import (
    BRANCH_PREFIX,
    PULL_REQUEST_PREFIXES,
    SHORT_COMMIT_CHARS,
    git_ref_display_name,
    is_preview,
    is_pull_request_ref,
)
from reconciler.fsm.commands import RecordPreviewDecision, SetPreviews
from reconciler.fsm.source_passwords import RoutePassword
from reconciler.fsm.state import State
from reconciler.fsm.state_records import PreviewSettings, Source
from reconciler.git.branch_patterns import complete_branch_patterns
from reconciler.git.forges.forge_links import find_forge_links
from reconciler.git.repository_url import HEAD, validate_branch_name
from reconciler.git.sources.preview_decisions import RefWithHeadCommit, explain_missing_preview
from reconciler.language.routes import normalize_host
from reconciler.language.shared_limits_and_parsers import SECRET_NAME_RE
from reconciler.plan.releases.sync_requests import SyncOptions

MAX_PREVIEW_LIMIT = 100
MAX_PATTERNS = 50
_BRANCH_GLOB_RE = re.compile(r"(?!!$)[!-~]{1,200}")
_PULL_REQUEST_RE = re.compile(
    r"[#!]?([0-9]{1,12})|https?://\S+/(?:pulls?|merge_requests)/([0-9]{1,12})(?:[/?#]\S*)?"
)
"""Matches a pull request's number, such as `#12` or `!12`, or its URL."""


async def set_previews(ctx: RequestContext, call: calls.SetPreviews) -> GitSourceResponse:
    """Enable branch previews for a source, or change their settings."""
    state = ctx.local_cluster_state
    source = require_source(ctx.local_cluster_state, call.name)
    body = call.body
    if is_preview(state, source.name):
        raise Conflict(
            f"cannot configure previews for {source.name}: it is a preview itself",
            hint="configure them on its source, "
            f"{state.preview_sources[source.name].parent_source}",
        )
    if source.url.startswith("dir:"):
        raise Unprocessable(
            f"source {source.name} is a plain directory, which has no branches to preview",
            hint="add a git repository with: mill git add NAME URL",
        )
    if source.branch == HEAD:
        raise Unprocessable(
            f"cannot enable previews: source {source.name} tracks HEAD instead of a fixed branch",
            hint=f"set a branch with: mill git set {source.name} --branch main",
        )
    previews = _validate_preview_settings(body, _resolve_preview_password(state, source, body))
    check_copies_have_password(state, source, previews)
    for name, other in sorted(state.previews.items()):
        if other.host == previews.host and name != source.name:
            raise Conflict(
                f"*.{other.host} is already used by the previews of {name}",
                hint=f"use another host, such as *.{source.name}.{other.host}",
            )
    await ctx.server_dependencies.ledger.propose_command(SetPreviews(source.name, previews))
    response = build_git_source_response(ctx, ctx.local_cluster_state, source.name)
    old = state.previews.get(source.name)
    changes_access = old and (old.auth, old.auth_except) != (previews.auth, previews.auth_except)
    if changes_access and (unconfirmed := await describe_unconfirmed_edges(ctx)):
        return replace(response, outcome=unconfirmed)
    return response


async def disable_previews(ctx: RequestContext, call: calls.DisablePreviews) -> GitSourceResponse:
    """Turn off a source's previews and delete the existing ones."""
    source = require_source(ctx.local_cluster_state, call.name)
    if source.name in ctx.local_cluster_state.previews:
        await ctx.server_dependencies.ledger.propose_command(SetPreviews(source.name, None))
    return build_git_source_response(ctx, ctx.local_cluster_state, source.name)


async def _resolve_ref(ctx: RequestContext, source: Source, ref_name: str) -> tuple[str, str]:
    """Return the full ref of a pull request or branch, and its current commit."""
    if source.name not in ctx.local_cluster_state.previews:
        raise Unprocessable(
            f"previews are not enabled for source {source.name}",
            hint=f"enable them with: mill git previews {source.name} --host HOST",
        )
    if not ref_name:
        raise Unprocessable(
            "cannot allow a preview: no pull request or branch was given",
            hint="pass a pull request number or a branch name",
        )
    pull = _PULL_REQUEST_RE.fullmatch(ref_name)
    refs = (
        tuple(f"{prefix}{pull[1] or pull[2]}/head" for prefix in PULL_REQUEST_PREFIXES)
        if pull
        else (BRANCH_PREFIX + validate_branch_name(ref_name),)
    )
    commits = await ctx.server_dependencies.sources.resolve_refs(source.name, refs)
    matched_ref = next((ref for ref in refs if ref in commits), "")
    if not matched_ref:
        kind = "pull request" if is_pull_request_ref(refs[0]) else "branch"
        raise NotFound(f"{kind} {ref_name[:80]} not found in the repository")
    return matched_ref, commits[matched_ref]


async def show_preview_candidate(
    ctx: RequestContext, call: calls.ShowPreviewCandidate
) -> PreviewCandidateResponse:
    """Return the commit that `allow_preview` would allow now."""
    state = await ctx.read_cluster_state()
    source = require_source(state, call.name)
    ref, head = await _resolve_ref(ctx, source, call.ref)
    return PreviewCandidateResponse(
        index=state.index,
        commit=head,
        url=find_forge_links(source).format_commit_url(head),
        is_pull_request=is_pull_request_ref(ref),
    )


async def allow_preview(ctx: RequestContext, call: calls.AllowPreview) -> GitSourceResponse:
    """Allow a preview of a pull request at the named commit, or of a branch whose preview was
    removed.
    """
    source = require_source(ctx.local_cluster_state, call.name)
    matched_ref, head = await _resolve_ref(ctx, source, call.ref)
    commit = call.commit.lower()
    # Its author may push at any time, so only the commit shows which code was reviewed.
    if is_pull_request_ref(matched_ref) and len(commit) < SHORT_COMMIT_CHARS:
        raise Unprocessable(
            f"cannot allow {git_ref_display_name(matched_ref)}: the commit that you reviewed is "
            f"required, with at least {SHORT_COMMIT_CHARS} digits",
            hint=f"review its current commit, then run: mill git allow {source.name} "
            f"{matched_ref.split('/')[2]} --commit {head}",
        )
    if not head.startswith(commit):
        raise Conflict(
            f"{git_ref_display_name(matched_ref)} is now at commit {head}, not at {commit[:64]}",
            hint="review the new commits, then allow the latest one",
        )
    await ctx.server_dependencies.ledger.propose_command(
        RecordPreviewDecision(source.name, matched_ref, head, True)
    )
    state = ctx.local_cluster_state
    running = [
        name
        for name, preview in sorted(state.preview_sources.items())
        if (preview.parent_source, preview.ref) == (source.name, matched_ref)
    ]
    obstacle = ""
    if not running and source.name in state.previews:
        now_ms = ctx.server_dependencies.clock.wall_ms()
        tip = RefWithHeadCommit(matched_ref, head, now_ms)
        obstacle = explain_missing_preview(state, source, tip, now_ms)
    for name in running:
        await ctx.server_dependencies.sources.sync(name, SyncOptions(forced=True))
    response = build_git_source_response(ctx, ctx.local_cluster_state, source.name)
    return replace(response, outcome=f"its preview must wait: {obstacle}" if obstacle else UNSET)


def _resolve_preview_password(
    state: State, source: Source, body: ConfigurePreviewsRequest
) -> RoutePassword:
    """Return the previews' own password settings. Older clients omit them, and must keep them."""
    current = state.previews.get(source.name, PreviewSettings(host=""))
    subject = f"the previews of {source.name}"
    if body.auth:
        check_password_secret(state, body.auth, subject)
    secret = current.auth if body.auth is UNSET else body.auth
    has_password = bool(secret or source.auth)
    if body.auth_except is UNSET:
        return RoutePassword(secret, current.auth_except if has_password else ())
    paths = validate_open_paths(body.auth_except, subject, has_password=has_password)
    return RoutePassword(secret, paths)


def _validate_preview_settings(
    body: ConfigurePreviewsRequest, password: RoutePassword
) -> PreviewSettings:
    domain, host_error = normalize_host(body.host.removeprefix("*."))
    if host_error or "*" in domain or "." not in domain:
        raise Unprocessable(
            f"invalid preview host {body.host[:80]!r}",
            hint="use a wildcard such as *.preview.example.com whose DNS points to the cluster",
        )
    lifetime_ms = parse_bounded_duration_ms(body.lifetime)
    if lifetime_ms is None:
        raise Unprocessable(
            f"invalid preview lifetime {body.lifetime[:40]!r}",
            hint="use a duration such as 7d, at most 30d",
        )
    if not 1 <= body.most <= MAX_PREVIEW_LIMIT or not 1 <= body.room <= 100:
        raise Unprocessable(
            "the maximum number of previews or their share of capacity is out of range",
            hint=f"allow 1 to {MAX_PREVIEW_LIMIT} previews at a time, and 1 to 100 % of the "
            "cluster's capacity",
        )
    if (
        len({*body.branches, *body.secrets}) > MAX_PATTERNS
        or not body.branches
        or not all(map(_BRANCH_GLOB_RE.fullmatch, body.branches))
        or not all(map(SECRET_PATTERN_RE.fullmatch, body.secrets))
        or (body.tls_secret and not SECRET_NAME_RE.fullmatch(body.tls_secret))
    ):
        raise Unprocessable(
            "cannot configure previews: invalid branch or secret pattern",
            hint="use names or patterns such as feature/*, !renovate/* and preview.*",
        )
    return PreviewSettings(
        host=domain,
        branches=complete_branch_patterns(body.branches),
        max_previews=body.most,
        lifetime_ms=lifetime_ms,
        secrets=tuple(sorted(set(body.secrets))),
        room_percent=body.room,
        seeds_volumes=body.volumes == "backup",
        is_seeding_chosen=body.volumes == "backup",
        tls_secret=body.tls_secret,
        auth=password.secret,
        auth_except=password.open_paths,
    )


CALLS = bind(
    calls.SetPreviews.handled_by(set_previews),
    calls.DisablePreviews.handled_by(disable_previews),
    calls.ShowPreviewCandidate.handled_by(show_preview_candidate),
    calls.AllowPreview.handled_by(allow_preview),
)

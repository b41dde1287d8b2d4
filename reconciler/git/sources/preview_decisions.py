"""Decide which previews to create and remove, given a repository's branches. Pure."""

from __future__ import annotations

import hashlib
import re
import shlex
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from reconciler.fsm.apply_sources import (
    BRANCH_PREFIX,
    SHORT_COMMIT_CHARS,
    git_ref_display_name,
    is_commit_preview_ref,
    is_pull_request_ref,
    workloads_owned_by_source,
)
from reconciler.fsm.commands import BeginPreview
from reconciler.fsm.secret_encryption import deploy_key_secret_name
from reconciler.fsm.source_settings import copy_inherited_settings
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Preview, PreviewSettings, Source
from reconciler.git.branch_patterns import (
    BOT_PREFIXES,
    EXCLUSION_MARK,
    complete_branch_patterns,
    is_branch_selected,
    list_inclusions,
)
from reconciler.git.reader.reader_messages import CommitManifests, CommitRejected, PollResult
from reconciler.git.repository_url import parse_location
from reconciler.language.suffixed_names import suffixed_name
from reconciler.language.value_formatting import format_duration
from reconciler.plan.preview_names import is_slug_taken, list_name_owners
from reconciler.plan.releases.next_step import find_branch_head

# Choosing and naming the branches and pull requests that get a preview.
#
# A branch keeps its preview until it is deleted or has had no commit for too long, and a free slot
# goes to the newest commit, but last to a bot's. Busy branches therefore do not evict each other's
# previews.

PREVIEW_POLL_INTERVAL_MS = 60_000
"""The poll interval of a preview's own source. It can be long, because the poll of all branches
reports new commits.
"""
MAX_SLUG_CHARS = 20
_HASH_SUFFIX_CHARS = 4


class RefWithHeadCommit(NamedTuple):
    """A ref, the commit that it points to, and that commit's timestamp."""

    ref: str
    commit: str
    committed_ms: int


class PreviewChanges(NamedTuple):
    """The preview environments to create and remove, and the git refs that must wait because the
    preview limit is reached.
    """

    to_create: tuple[tuple[Source, Preview], ...]
    to_remove: tuple[str, ...]
    waiting: tuple[str, ...]


def preview_ref_prefixes(previews: PreviewSettings) -> list[str]:
    """Return the prefixes of all refs that may get a preview."""
    prefixes = {
        BRANCH_PREFIX + re.split(r"[*?\[]", pattern, maxsplit=1)[0]
        for pattern in list_inclusions(previews.branches)
    }
    prefixes |= {decision.ref for decision in previews.decisions if decision.allows}
    return sorted(prefixes)


def filter_preview_refs(
    source: Source, previews: PreviewSettings, refs: Mapping[str, str]
) -> dict[str, str]:
    """Return the refs that may get a preview, with their commits, except the source's
    own branch.
    """
    allowed = {decision.ref for decision in previews.decisions if decision.allows}
    return {
        ref: commit
        for ref, commit in sorted(refs.items())
        if (source.tags or ref != BRANCH_PREFIX + source.branch)
        and (
            ref in allowed
            or (
                ref.startswith(BRANCH_PREFIX)
                and is_branch_selected(ref.removeprefix(BRANCH_PREFIX), previews.branches)
            )
        )
    }


def _is_bot_ref(ref: str) -> bool:
    return ref.removeprefix(BRANCH_PREFIX).startswith(BOT_PREFIXES)


def plan_previews(
    source: Source,
    previews: PreviewSettings,
    tips: Iterable[RefWithHeadCommit],
    state: State,
    now_ms: int,
) -> PreviewChanges:
    """Compare the refs with the existing previews, and return the previews to create and remove."""
    recent = [
        tip
        for tip in _apply_user_decisions(tips, previews)
        if now_ms - tip.committed_ms <= previews.lifetime_ms
    ]
    running = {
        preview.ref: name
        for name, preview in state.preview_sources.items()
        if preview.parent_source == source.name
    }
    ranked = sorted(
        recent,
        key=lambda tip: (tip.ref not in running, _is_bot_ref(tip.ref), -tip.committed_ms, tip.ref),
    )
    chosen = ranked[: previews.max_previews]
    waiting = ranked[previews.max_previews :]
    chosen_refs = {tip.ref for tip in chosen}
    to_create: list[tuple[Source, Preview]] = []
    used_slugs = {
        preview.slug
        for preview in state.preview_sources.values()
        if preview.parent_source == source.name
    }
    # A branch named `staging` must not get the names of that environment.
    used_slugs |= {other.environment for other in state.sources.values()}
    others = list_name_owners(state).others if chosen else {}
    for tip in chosen:
        plain_slug = make_preview_slug(tip.ref, (), (), source.name)
        if is_slug_taken(state, others, source.name, plain_slug):
            used_slugs.add(plain_slug)
            if _can_take_other_slug(state, running.get(tip.ref, ""), plain_slug):
                chosen_refs.remove(tip.ref)  # the next poll creates it again
        if tip.ref not in running:
            slug = make_preview_slug(
                tip.ref,
                used_slugs,
                {*state.sources, *(preview.name for preview, _ in to_create)},
                source.name,
            )
            used_slugs.add(slug)
            to_create.append(
                (
                    _make_preview_source(source, tip.ref, suffixed_name(source.name, slug)),
                    Preview(parent_source=source.name, ref=tip.ref, slug=slug),
                )
            )
    return PreviewChanges(
        tuple(to_create),
        tuple(
            sorted(
                n
                for ref, n in running.items()
                if ref not in chosen_refs and not is_commit_preview_ref(ref)
            )
        ),
        tuple(git_ref_display_name(tip.ref) for tip in waiting),
    )


def list_commits_waiting_for_place(
    state: State,
    source: Source,
    settings: PreviewSettings,
    waiting: Iterable[str],
    refs: Mapping[str, str],
) -> list[tuple[str, str]]:
    """Return the preview name and commit of each ref that waits only for the limit of previews.

    A branch at the source's own head is new or merged, so it is left out.
    """
    own_ref = BRANCH_PREFIX + source.branch
    own = {refs.get(own_ref), source.head, source.applied, find_branch_head(source)}
    approved = {(item.ref, item.commit) for item in settings.decisions}
    previews = [p for p in state.preview_sources.values() if p.parent_source == source.name]
    ending = {preview.ref for preview in previews}
    slugs = {p.slug for p in previews} | {other.environment for other in state.sources.values()}
    refs_by_name = {git_ref_display_name(ref): ref for ref in refs}
    commits = []
    for ref in (refs_by_name[name] for name in waiting):
        needs_approval = is_pull_request_ref(ref) and (ref, refs[ref]) not in approved
        if not (needs_approval or ref in ending or refs[ref] in own):
            slug = make_preview_slug(ref, slugs, state.sources, source.name)
            commits.append((suffixed_name(source.name, slug), refs[ref]))
    return commits


def _can_take_other_slug(state: State, name: str, slug: str) -> bool:
    """Return True if a preview has this slug, runs nothing, and would get another one."""
    preview = state.preview_sources.get(name)
    return (
        preview is not None
        and preview.slug
        == slug
        != make_preview_slug(preview.ref, (slug,), (), preview.parent_source)
        and not any(workloads_owned_by_source(state, name))
    )


def explain_missing_preview(
    state: State, source: Source, tip: RefWithHeadCommit, now_ms: int
) -> str:
    """Return why a branch that matches the patterns gets no preview now, or "" if it gets one."""
    previews = state.previews[source.name]
    allow = f"to get a preview, push a commit or run: mill git allow {source.name} "
    allow += shlex.quote(git_ref_display_name(tip.ref))
    allowed = next(_apply_user_decisions([tip], previews), None)
    if allowed is None:
        return f"the preview of this commit was removed; {allow}"
    if now_ms - allowed.committed_ms > previews.lifetime_ms:
        return f"the last commit is older than {format_duration(previews.lifetime_ms)}; {allow}"
    if source.is_suspended:
        return f"{source.name} is suspended; resume it with: mill git resume {source.name}"
    places = sum(
        item.parent_source == source.name
        and item.ref != tip.ref
        and not is_commit_preview_ref(item.ref)
        for item in state.preview_sources.values()
    )
    if places >= previews.max_previews:
        return (
            f"the limit of {previews.max_previews} is reached, so the branch waits; check it with: "
            f"mill git previews {source.name}"
        )
    return ""


def advise_on_places_of_bots(state: State, source: str) -> str:
    """Return how to free the places that the branches of bots hold, or "" if they hold none."""
    previews = state.previews[source]
    held = {
        preview.ref: name
        for name, preview in sorted(state.preview_sources.items())
        if preview.parent_source == source and _is_bot_ref(preview.ref)
    }
    if not held:
        return ""
    summary = f"bots hold {len(held)} of {previews.max_previews} places"
    if held.keys() <= {decision.ref for decision in previews.decisions if decision.allows}:
        # An exclusion does not end the preview of a branch that a user has allowed.
        return f"{summary}; to free one, run: mill git remove {min(held.values())}"
    exclusions = (f"{EXCLUSION_MARK}{prefix}*" for prefix in BOT_PREFIXES)
    patterns = shlex.quote(",".join(complete_branch_patterns((*previews.branches, *exclusions))))
    return f"{summary}; to exclude them, run: mill git previews {source} --branches {patterns}"


def _apply_user_decisions(
    tips: Iterable[RefWithHeadCommit], previews: PreviewSettings
) -> Iterator[RefWithHeadCommit]:
    """Yield the branch and pull request tips whose preview no user has closed.

    An approved ref's age counts from its approval.
    """
    decisions = {decision.ref: decision for decision in previews.decisions}
    for tip in tips:
        decision = decisions.get(tip.ref)
        if decision is None or (decision.commit != tip.commit and not decision.allows):
            yield tip
        elif decision.allows:
            yield tip._replace(
                committed_ms=decision.at_ms
                if is_pull_request_ref(tip.ref)
                else max(tip.committed_ms, decision.at_ms)
            )


def make_preview_slug(
    ref: str, used_slugs: Collection[str], sources: Collection[str], source: str
) -> str:
    """Return a preview's slug: `feature-login` for `feature/Login`, `pr-12` for a pull request.

    A hash suffix is added if the slug is in use or had to be truncated.
    """
    raw_name = (
        f"pr-{ref.split('/')[2]}" if is_pull_request_ref(ref) else ref.removeprefix(BRANCH_PREFIX)
    )
    slug = re.sub(r"[^a-z0-9]+", "-", raw_name.lower()).strip("-")
    if (
        slug
        and len(slug) <= MAX_SLUG_CHARS
        and slug not in used_slugs
        and suffixed_name(source, slug) not in sources
    ):
        return slug
    suffix = hashlib.sha256(ref.encode()).hexdigest()[:_HASH_SUFFIX_CHARS]
    return f"{slug[: MAX_SLUG_CHARS - _HASH_SUFFIX_CHARS - 1].rstrip('-')}-{suffix}".lstrip("-")


def preview_secret_ref(source: Source) -> str:
    """Return the name of the secret with which a source's previews read its repository."""
    uses_deploy_key = parse_location(source.url).kind == "ssh" and not source.secret_ref
    return deploy_key_secret_name(source.name) if uses_deploy_key else source.secret_ref


def _make_preview_source(source: Source, ref: str, name: str) -> Source:
    """Return a preview's source: the same repository with another branch."""
    return Source(
        name=name,
        **copy_inherited_settings(source),
        secret_ref=preview_secret_ref(source),
        branch=ref if is_pull_request_ref(ref) else ref.removeprefix(BRANCH_PREFIX),
        poll_ms=PREVIEW_POLL_INTERVAL_MS,
        followed=source.followed,
    )


def make_commit_preview_command(source: Source, commit: str) -> BeginPreview:
    """Return the command that creates a preview pinned to one commit, which polling does not
    update.
    """
    slug = commit[:SHORT_COMMIT_CHARS]
    preview_source = _make_preview_source(source, commit, suffixed_name(source.name, slug))
    return BeginPreview(
        replace(preview_source, branch=source.branch, status="suspended"),
        Preview(parent_source=source.name, ref=commit, slug=slug),
    )


def reject_unapproved_commit(state: State, source: Source, poll_result: PollResult) -> PollResult:
    """Reject a pull request's commit unless a user has approved exactly that commit, since anyone
    can be its author. Other poll results are returned unchanged.
    """
    preview = state.preview_sources.get(source.name)
    if (
        preview is None
        or not is_pull_request_ref(preview.ref)
        or not isinstance(poll_result, CommitManifests)
    ):
        return poll_result
    previews = state.previews.get(preview.parent_source)
    if previews and any(
        decision.allows and (decision.ref, decision.commit) == (preview.ref, poll_result.sha)
        for decision in previews.decisions
    ):
        return poll_result
    return CommitRejected(
        f"{git_ref_display_name(preview.ref)} has a new commit, "
        f"{poll_result.sha[:SHORT_COMMIT_CHARS]}, which needs approval; "
        f"review it, then run: mill git allow {preview.parent_source} {preview.ref.split('/')[2]} "
        f"--commit {poll_result.sha}",
        poll_result.sha,
    )


def list_outdated_previews(state: State, source: str, refs: Mapping[str, str]) -> Sequence[str]:
    """Return the names of the previews whose refs have moved since they were last polled."""
    return [
        name
        for name, preview in sorted(state.preview_sources.items())
        if preview.parent_source == source
        and name in state.sources
        and refs.get(preview.ref, "") not in ("", state.sources[name].head)
    ]

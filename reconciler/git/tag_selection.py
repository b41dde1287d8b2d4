"""Choose the git tag that a source with `--tags` deploys. Pure.

The highest matching tag wins. The cluster remembers the commit of each tag that it has chosen, so a
tag that was moved is rejected by every leader, and deleting a deployed tag causes no downgrade.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

from reconciler.errors import NotFound, Unprocessable
from reconciler.fsm.apply_sources import SHORT_COMMIT_CHARS
from reconciler.fsm.state import State
from reconciler.fsm.state_records import GitTag, Source
from reconciler.git.repository_url import TAG_REF_PREFIX
from reconciler.language.git_references import GIT_VERSION, git_reference_values
from reconciler.language.image_tags import FOLLOW_PATTERN, match_tag_numbers, newest_matching_tag
from reconciler.language.spec import encode_canonical_spec


def validate_tag_settings(pattern: str, branch: str, url: str) -> str:
    """Return a source's tag pattern, which may be "". Raises Unprocessable if it is invalid or
    contradicts the source's other settings.
    """
    if not pattern:
        return ""
    if branch != "main":  # the default, which clients always send
        raise Unprocessable(
            "a source follows either a branch or tags", hint="omit --branch or --tags"
        )
    if url.startswith("dir:"):
        raise Unprocessable(
            "cannot follow tags: a plain directory has none", hint="use a git repository's URL"
        )
    return validate_tag_pattern(pattern)


def validate_tag_pattern(pattern: str) -> str:
    """Return a pattern such as `v*.*.*` or `api/v*.*`. Raises Unprocessable if it is invalid."""
    segments = pattern.split("/")
    if (
        not re.fullmatch(FOLLOW_PATTERN, "_".join(segments))
        or not all(segments)
        or pattern.startswith("refs/")
    ):
        raise Unprocessable(
            f"invalid tag pattern {pattern[:80]!r}",
            hint="write a tag's name with * in place of each number, such as 'v*.*.*', and quote "
            "it so that the shell does not expand it",
        )
    return pattern


def is_matching_tag_ref(source: Source, ref: str) -> bool:
    """Return True if the source follows tags, and `ref` is the full name of a matching tag."""
    return (
        bool(source.tags)
        and ref.startswith(TAG_REF_PREFIX)
        and match_tag_numbers(source.tags, ref.removeprefix(TAG_REF_PREFIX)) is not None
    )


def is_highest_matching_tag_ref(source: Source, ref: str, all_refs: Iterable[str]) -> bool:
    """Return True if `ref` is the tag that the source chooses in a repository with `all_refs`."""
    if not is_matching_tag_ref(source, ref):
        return False
    deployed = find_deployed_tag(source)
    names = [
        other.removeprefix(TAG_REF_PREFIX)
        for other in (ref, *all_refs)
        if other.startswith(TAG_REF_PREFIX)
    ]
    names += [deployed.name] if deployed else []
    return TAG_REF_PREFIX + newest_matching_tag(source.tags, names) == ref


def find_followed_tag(source: Source) -> GitTag | None:
    """Return the tag that the source has chosen last, which may not be deployed yet."""
    tag = source.seen_tags[-1] if source.tags and source.seen_tags else None
    return tag if tag and match_tag_numbers(source.tags, tag.name) is not None else None


def resolve_followed_ref(source: Source, commit: str = "") -> tuple[str, str]:
    """Return the ref and the commit to read for a source that follows tags: `commit` if it is
    given, or else that of its tag. Raises NotFound if there is neither.
    """
    tag = find_followed_tag(source)
    if tag is not None:
        return TAG_REF_PREFIX + tag.name, commit or tag.commit
    if not commit:
        raise NotFound(
            f"source {source.name} has no tag that matches {source.tags} yet",
            hint="push a tag, or name a branch or commit",
        )
    return source.branch, commit


def describe_followed_refs(source: Source) -> str:
    """Return the source's branch, or its tag pattern as in `tags v*.*.*`."""
    return f"tags {source.tags}" if source.tags else source.branch


def find_deployed_tag(source: Source) -> GitTag | None:
    """Return the highest matching tag of the source's deployed commit, or None."""
    if not source.tags:
        return None
    names = [tag.name for tag in source.seen_tags if tag.commit == source.applied]
    name = newest_matching_tag(source.tags, names)
    return GitTag(name, source.applied) if name else None


def choose_tag(source: Source, highest: GitTag | None) -> GitTag | None:
    """Return the tag to follow, given the highest matching tag that the repository has now.

    A deployed tag counts even if it was deleted. A tag that was deleted before it was deployed is
    withdrawn.
    """
    deployed = find_deployed_tag(source)
    if deployed is None or highest is None:
        return highest or deployed
    winner = newest_matching_tag(source.tags, [highest.name, deployed.name])
    return highest if winner == highest.name else deployed


def describe_missing_tag(source: Source, other_tag: str) -> str:
    """Return why a source waits, given an example of the tags that do not match its pattern."""
    if not other_tag:
        return f"no tag matches {source.tags} yet; push one to deploy it"
    reason = (
        f"no tag matches {source.tags} yet: the repository has tags such as {other_tag}, but each "
        "* stands for exactly one number"
    )
    pattern = re.sub(r"[0-9]+", "*", other_tag.partition("+")[0])
    if not re.fullmatch(r"[\w/-]*\*(?:\.\*)*", pattern, re.ASCII):  # such as a release candidate
        return reason
    return f"{reason}; to follow those, run: mill git set {source.name} --tags '{pattern}'"


def is_new_name_of_running_commit(state: State, source: Source, tag: GitTag) -> bool:
    """Return True if a source's specs may use `${git.tag}`, and their commit has a new tag."""
    deployed = find_deployed_tag(source)
    if deployed is None or deployed.commit != tag.commit or deployed.name == tag.name:
        return False
    version = git_reference_values("", deployed.name).get(GIT_VERSION, deployed.name).encode()
    specs = (
        *(state.live_spec(s.name) for s in state.services.values() if s.owner == source.name),
        *(
            state.task_specs.get(t.spec_hash)
            for t in state.tasks.values()
            if t.owner == source.name
        ),
    )
    return any(version in encode_canonical_spec(spec) for spec in specs if spec)


def describe_moved_tag(source: Source, tag: GitTag) -> str:
    """Return why `tag` is rejected if the source has seen it at another commit, or else ""."""
    seen = next((other for other in source.seen_tags if other.name == tag.name), None)
    if seen is None or seen.commit == tag.commit:
        return ""
    old = seen.commit[:SHORT_COMMIT_CHARS]
    new = tag.commit[:SHORT_COMMIT_CHARS]
    return (
        f"tag {tag.name} was moved from {old} to {new}, and a moved tag is not deployed; to "
        f"release {new}, push a higher tag, or move this one back with: git push --force REMOTE "
        f"{old}:{TAG_REF_PREFIX}{tag.name}"
    )

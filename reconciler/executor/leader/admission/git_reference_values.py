"""Choose the values of `${git.commit}`, `${git.tag}` and their short forms for a deploy request."""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

from msgspec.structs import replace

from reconciler.executor.leader.admission.hotfix_variables import list_hotfix_sources
from reconciler.executor.leader.admission.manifest_checks import raise_if_problems
from reconciler.executor.requests import DeployRequest
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Source
from reconciler.language.git_references import (
    GIT_COMMIT,
    GIT_PLACEHOLDERS,
    GIT_SHORT_COMMIT,
    GIT_TAG,
    git_reference_values,
)
from reconciler.language.image_tags import newest_matching_tag
from reconciler.language.read import ManifestReadResult
from reconciler.plan.releases.status import find_live_commit


class ResolvedGitReferences(NamedTuple):
    """A request whose variables include the git references, and the warnings about their values."""

    request: DeployRequest
    warnings: tuple[str, ...] = ()


def resolve_git_references(
    reading: ManifestReadResult, state: State, request: DeployRequest
) -> ResolvedGitReferences:
    """Add the git references that a manifest uses to the variables of its request.

    A commit has its own values. A manual deploy has those of the commit that its services run, so
    that a hotfix changes nothing else. Raises InvalidManifestError if a reference has no value.
    """
    if not reading.git_references:
        return ResolvedGitReferences(request)
    is_manual = request.origin.kind != "git"
    source = _find_source(reading, state, request)
    live = find_live_commit(state, source) if source else ""
    commit = live if is_manual else request.origin.commit
    defaults = dict(source.variables) if source else {}
    explicit = request.variables if is_manual else {}
    actual = git_reference_values(commit, _find_tag(source, commit))
    if not is_manual and not commit:  # a push is checked before its source has read it
        request = replace(request, is_untrusted=True)
        actual = GIT_PLACEHOLDERS
    given = _complete_values(explicit, actual)
    commit_values = actual | given
    values = _complete_values(defaults, commit_values) | commit_values
    missing = sorted(reading.git_references.keys() - values.keys())
    warnings = []
    if missing and not is_manual and request.is_untrusted and source and source.tags:
        tag = _find_tag(source, live) or GIT_PLACEHOLDERS[GIT_TAG]
        values |= git_reference_values("", tag)
        warnings.append(f"the commit has no tag yet, so this plan uses {tag} as ${{git.tag}}")
    elif missing:
        raise_if_problems(
            [
                reading.git_references[name].to_problem(*_describe_missing(name, source, request))
                for name in missing
            ]
        )
    if is_manual and source is not None:
        warnings += [
            f"${{{name}}} is {values[name]}, as in what source {source.name} runs; to change it, "
            f"pass: --var {name}=VALUE"
            for name in sorted(reading.git_references.keys() - given.keys())
        ]
    variables = {**request.variables, **values}
    return ResolvedGitReferences(replace(request, variables=variables), tuple(warnings))


def _complete_values(variables: Mapping[str, str], actual: Mapping[str, str]) -> dict[str, str]:
    """Return the references that `--var` sets, with their short forms.

    A value may refer to the commit, as in `git.tag=sha-${git.short_commit}`.
    """
    given = {}
    for name in variables.keys() & GIT_PLACEHOLDERS.keys():
        value = variables[name]
        for other in actual.keys() & {GIT_COMMIT, GIT_SHORT_COMMIT}:
            value = value.replace(f"${{{other}}}", actual[other])
        if value and "${" not in value:
            given[name] = value
    return git_reference_values(given.get(GIT_COMMIT, ""), given.get(GIT_TAG, "")) | given


def _find_source(
    reading: ManifestReadResult, state: State, request: DeployRequest
) -> Source | None:
    """Return the request's source. For a hotfix, that is the one source of its workloads."""
    if request.origin.kind == "git":
        return state.sources.get(request.owner)
    sources = list_hotfix_sources(reading, state, request)
    return sources[0] if len(sources) == 1 else None


def _find_tag(source: Source | None, commit: str) -> str:
    """Return the tag under which a source has chosen a commit, or ""."""
    if source is None or not source.tags:
        return ""
    names = [tag.name for tag in source.seen_tags if tag.commit == commit]
    if names and source.seen_tags[-1].commit == commit:
        return names[-1]  # a higher one may have been withdrawn
    return newest_matching_tag(source.tags, names)


def _describe_missing(name: str, source: Source | None, request: DeployRequest) -> tuple[str, str]:
    if request.origin.kind != "git" or source is None:
        return f"${{{name}}} has no value in a manual deploy", f"pass it with: --var {name}=VALUE"
    configured = request.preview.parent_source if request.preview else source.name
    return (
        f"${{{name}}} has no value, because source {source.name} does not deploy a tag",
        "use ${git.commit}, or set the value for commits without a tag: mill git set "
        f"{configured} --var 'git.tag=${{git.commit}}'",
    )

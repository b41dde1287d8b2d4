"""Gather the facts for each workload's `choose_image`, and warn of the choices."""

from __future__ import annotations

import asyncio
from collections.abc import Container, Iterator, Mapping
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from reconciler.errors import Unavailable
from reconciler.executor.leader.admission.image_promotion import (
    PromotedImages,
    find_promoted_images,
)
from reconciler.executor.leader.admission.image_resolver import (
    ResolvedImages,
    moved_tag_warnings,
    resolve_images,
)
from reconciler.executor.leader.admission.kept_changes import find_kept_changes
from reconciler.executor.leader.admission.manifest_checks import (
    raise_if_problems,
    unresolved_image_problems,
)
from reconciler.executor.leader.admission.pinned_tags import TagCheck, check_changed_tags
from reconciler.executor.leader.admission.rebuild_decisions import (
    find_reusable_running_digest,
    may_reuse_image,
    outdated_image_reuse_warnings,
)
from reconciler.executor.leader.admission.stage_types import (
    AdmissionDependencies,
    AuthorizedDeploy,
    SubmittedManifest,
)
from reconciler.executor.leader.admission.unchanged_builds import (
    ContextComparer,
    find_unchanged_builds,
)
from reconciler.fsm.state import State
from reconciler.fsm.state_records import DeployTrigger
from reconciler.plan.declared_secrets import list_builds_with_changed_secrets
from reconciler.plan.releases.image_choice import ImageChoice, ImageFacts, choose_image
from reconciler.plan.releases.pushed_tags import PushedTagChoices, choose_pushed_images
from reconciler.plan.releases.same_code import describe_unpatched
from reconciler.plan.releases.versions import WorkloadVersion


class SelectedImages(NamedTuple):
    """The digest of each workload, which is "" if its image must be built first."""

    digests: dict[str, str]
    warnings: list[str]
    looked_up: frozenset[str]
    promoted: frozenset[str]
    earlier: dict[str, WorkloadVersion]
    """For a manual deploy, the version whose image each workload keeps."""
    renewable: set[str]


class _Findings(NamedTuple):
    """The facts of each workload, and the details that the warnings and the plan need."""

    facts: dict[str, ImageFacts]
    promoted: PromotedImages
    resolved: ResolvedImages
    tags: TagCheck
    unchanged: dict[str, WorkloadVersion]
    renewable: set[str]


async def select_images(
    manifest: SubmittedManifest,
    deploy: AuthorizedDeploy,
    dependencies: AdmissionDependencies,
    built_digests: Mapping[str, str],
    kept_digests: Mapping[str, str],
) -> SelectedImages:
    """Choose the image of each workload. Raises a MillError for a missing or wrong tag."""
    specs = deploy.intent.specs
    state = deploy.state
    origin = manifest.request.origin
    pushed = PushedTagChoices()
    if origin.kind == "manual":
        pushed = choose_pushed_images(specs, state, kept_digests)
    findings = await _gather_facts(
        manifest,
        deploy,
        dependencies,
        built_digests,
        {**kept_digests, **pushed.kept},
        pushed.following,
    )
    raise_if_problems(findings.tags.problems)
    choices = {name: choose_image(facts) for name, facts in findings.facts.items()}
    warnings = [
        *_describe_missed_promotions(choices, findings.promoted),
        *findings.resolved.warnings,
        *findings.tags.warnings,
        *_describe_skipped_rebuilds(choices, findings.promoted, origin, state),
    ]
    if manifest.request.is_untrusted:
        for failure in findings.resolved.unresolved:
            warnings.append(f"cannot resolve image {failure.image}: {failure.reason}")
    else:
        _raise_if_unresolved(findings.resolved, manifest)
        lookup = dependencies.resolve
        unseal = dependencies.unseal
        if origin.kind == "manual":
            decided = {*pushed.following, *pushed.kept}
            warnings += pushed.warnings
            warnings += await moved_tag_warnings(
                [spec for spec in specs if spec.name not in decided],
                state,
                lookup,
                unseal,
                kept_digests=kept_digests,
            )
        reused = [spec for spec in specs if choices[spec.name].reason != "built"]
        warnings += await outdated_image_reuse_warnings(
            reused, choices, state, origin, lookup, unseal, findings.promoted.digests
        )
    # A commit keeps its own image names, by which the next stage finds the images.
    earlier = {
        name: version
        for name, version in findings.unchanged.items()
        if origin.kind != "git" and version.digest == choices[name].digest
    }
    return SelectedImages(
        digests={name: choice.digest or "" for name, choice in choices.items()},
        warnings=warnings,
        looked_up=findings.resolved.looked_up,
        promoted=frozenset(findings.promoted.digests),
        earlier=earlier,
        renewable=findings.renewable,
    )


async def _gather_facts(
    manifest: SubmittedManifest,
    deploy: AuthorizedDeploy,
    dependencies: AdmissionDependencies,
    built_digests: Mapping[str, str],
    kept_digests: Mapping[str, str],
    following: Container[str],
) -> _Findings:
    """Look up the images that each workload could get.

    A registry or a repository is not read for a workload whose image an earlier rule decides.
    """
    specs = deploy.intent.specs
    state = deploy.state
    request = manifest.request
    comparer = ContextComparer(state, request, dependencies)
    promoted = await find_promoted_images(specs, state, request, comparer)
    unpromoted = [spec for spec in specs if spec.name not in promoted.digests]
    lookup = resolve_images(
        unpromoted,
        state,
        dependencies.resolve,
        None if request.is_untrusted else dependencies.unseal,
        is_commit=request.origin.kind == "git",
        kept_digests=kept_digests,
        following=following,
    )
    # Together, so that a silent registry costs its timeout only once.
    resolved, tags = await asyncio.gather(
        lookup, check_changed_tags(unpromoted, manifest, state, dependencies)
    )
    rotated = list_builds_with_changed_secrets(unpromoted, deploy.intent.secrets)
    may_reuse = partial(may_reuse_image, state, request)
    facts = {}
    for spec in specs:
        name = spec.name
        named = resolved.digests.get(name, "")
        facts[name] = ImageFacts(
            built=built_digests.get(spec.image, ""),
            staged=promoted.digests.get(name, ""),
            has_changed_secret=name in rotated,
            is_no_cache=spec.build is not None and request.origin.no_cache,
            running=find_reusable_running_digest(spec, state),
            named=named,
            is_named_regression=not may_reuse(spec, named),
        )
    kept = await find_kept_changes(specs, facts, state, request, comparer)
    decided = {*promoted.digests, *rotated, *kept.overridden, *kept.reverted}
    unchanged = await find_unchanged_builds(specs, decided, state, request, comparer, may_reuse)
    for name, known in facts.items():
        facts[name] = replace(
            known,
            reverted=kept.reverted.get(name, ""),
            overridden=kept.overridden.get(name, ""),
            unchanged=unchanged[name].digest if name in unchanged else "",
        )
    return _Findings(facts, promoted, resolved, tags, unchanged, kept.renewable)


def _raise_if_unresolved(resolved: ResolvedImages, manifest: SubmittedManifest) -> None:
    unresolved = resolved.unresolved
    is_commit = manifest.request.origin.kind == "git"
    if is_commit and unresolved and not any(image.is_final for image in unresolved):
        # Nothing is wrong with the commit, so its source waits instead of failing.
        first = unresolved[0]
        raise Unavailable(f"cannot resolve image {first.image}: {first.reason}", hint=first.hint)
    raise_if_problems(unresolved_image_problems(manifest.reading, unresolved))


def _describe_missed_promotions(
    choices: Mapping[str, ImageChoice], promoted: PromotedImages
) -> Iterator[str]:
    if promoted.problem:
        yield promoted.problem
    obstacles = dict(promoted.obstacles)
    for name, choice in choices.items():
        if choice.reason == "manual_change":
            obstacles.pop(name, None)
        elif choice.reason == "revert" and promoted.has_other_image(name, choice.digest):
            obstacles[name] = "this commit keeps the image of its rollback"
    for name, obstacle in obstacles.items():
        yield f"{name} does not get the image that {promoted.stage} ran: {obstacle}"


def _describe_skipped_rebuilds(
    choices: Mapping[str, ImageChoice],
    promoted: PromotedImages,
    origin: DeployTrigger,
    state: State,
) -> Iterator[str]:
    for name, choice in choices.items():
        is_rebuild = origin.no_cache or promoted.has_other_image(name, choice.digest)
        if choice.reason == "manual_change" and is_rebuild:
            yield describe_unpatched(state, name)

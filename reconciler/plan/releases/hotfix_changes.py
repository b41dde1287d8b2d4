"""Compare a hotfix with commits: what it changes, and whether a later commit has that."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

import msgspec
from msgspec.structs import replace

from reconciler.fsm.state import State
from reconciler.fsm.state_records import (
    Deploy,
    FieldChange,
    HotfixFile,
    HotfixRecord,
    MissingHotfix,
    Obstacle,
    Source,
)
from reconciler.language.service_and_task_blocks import render_spec_fields
from reconciler.language.spec import ServiceSpec, TaskSpec, Workload
from reconciler.plan.diff import truncate_and_append_hash
from reconciler.plan.releases.commit_deploys import find_last_git_deploy
from reconciler.plan.releases.hotfix_outcome import (
    HotfixFacts,
    HotfixOutcome,
    decide_hotfix_outcome,
)
from reconciler.plan.releases.hotfixes import (
    RunningHotfix,
    advise_on_hotfix,
    describe_hotfix,
    find_running_hotfix,
    group_by_hotfix,
    list_hotfixed_workloads,
)
from reconciler.plan.releases.versions import list_changes
from reconciler.plan.same_version import normalize_spec

MAX_RECORD_BYTES = 64 * 1024
"""About 500 files. The records are part of a log entry, and of every snapshot."""
SAMPLE_FILES = 10
"""The files that a record still names if its list is too long."""
DIGEST_ATTRIBUTE = "digest"

FileListing = Mapping[str, tuple[int, str]]
"""The git mode and id of each file in a build context, by path."""


def list_changed_attributes(committed: Workload, hotfixed: Workload) -> tuple[FieldChange, ...]:
    """Return the attributes in which a hotfix differs from git. Files stand for a built image."""
    old = render_attributes(committed)
    new = render_attributes(hotfixed)
    return tuple(
        FieldChange(name, old.get(name, ""), new.get(name, ""))
        for name in old | new
        if old.get(name, "") != new.get(name, "")
    )


def render_attributes(spec: Workload) -> dict[str, str]:
    assert isinstance(spec, ServiceSpec | TaskSpec)
    if spec.seccomp == "default":  # mill adds it, and no commit needs to state it
        spec = replace(spec, seccomp="")
    if spec.build:
        spec = replace(spec, image="")
    fields = render_spec_fields(spec) | {"image": spec.image}
    return {name: truncate_and_append_hash(value) for name, value in fields.items()}


def list_changed_files(
    committed: FileListing, hotfixed: FileListing, untracked: Collection[str]
) -> tuple[HotfixFile, ...]:
    """Return the files in which a hotfix's build differs from git, the untracked ones last."""
    files = [
        HotfixFile(path, mode, blob, path in untracked)
        for path, (mode, blob) in hotfixed.items()
        if committed.get(path) != (mode, blob)
    ]
    files += [HotfixFile(path, 0, "") for path in committed.keys() - hotfixed.keys()]
    return tuple(sorted(files, key=lambda file: (file.is_untracked, file.path)))


def limit_record_size(records: Sequence[HotfixRecord]) -> tuple[HotfixRecord, ...]:
    """Return a deploy's records, with the longest lists marked as unknown until all of them fit."""
    reason = f"the list exceeds {MAX_RECORD_BYTES // 1024} KiB"
    limited = list(records)
    for kept_files in (SAMPLE_FILES, 0):
        sizes = [len(msgspec.msgpack.encode(record)) for record in limited]
        for index in sorted(range(len(sizes)), key=lambda index: -sizes[index]):
            if sum(sizes) <= MAX_RECORD_BYTES:
                return tuple(limited)
            record = limited[index]
            limited[index] = replace(
                record,
                attributes=record.attributes[:kept_files],
                files=record.files[:kept_files],
                untracked_directories=record.untracked_directories[:kept_files],
                unknown_reason=record.unknown_reason or reason,
            )
            sizes[index] = len(msgspec.msgpack.encode(limited[index]))
    return tuple(limited)


def has_attributes_of_hotfix(hotfix: RunningHotfix, spec: Workload) -> bool:
    """Return True if a commit's workload has the attributes that a hotfix changed.

    If the hotfix's list is unknown, it must have all the settings of the running version.
    """
    record = hotfix.record
    running = hotfix.version.spec
    assert record is not None
    assert running is not None, "a running spec is stored"
    if record.unknown_reason and list_changed_attributes(
        normalize_spec(running), normalize_spec(spec)
    ):
        return False
    values = render_attributes(spec)
    return all(values.get(change.field, "") == change.new for change in list_attributes(record))


def list_attributes(record: HotfixRecord) -> list[FieldChange]:
    """Return a hotfix's changed attributes, except the digest, which is not in the manifest."""
    return [change for change in record.attributes if change.field != DIGEST_ATTRIBUTE]


def list_required_files(hotfix: RunningHotfix) -> list[HotfixFile]:
    """Return the files of a hotfix that a commit must have.

    Untracked files are left out, unless the whole hotfix consists of them.
    """
    assert hotfix.record is not None
    has_other_changes = any(
        record.attributes or not all(file.is_untracked for file in record.files)
        for record in hotfix.deploy.hotfixes
    )
    return [file for file in hotfix.record.files if not (file.is_untracked and has_other_changes)]


def has_new_image(hotfix: RunningHotfix) -> bool:
    """Return True if a hotfix runs a new image from the same files, or under the same tag."""
    record = hotfix.record
    running = hotfix.version
    committed = hotfix.committed
    assert record is not None
    if committed and committed.is_same_as(running):
        return False
    if not (list_attributes(record) or record.files or record.unknown_reason):
        return True
    if committed is None or committed.spec is None or running.spec is None:
        return False
    return committed.spec.image == running.spec.image and committed.digest != running.digest


def is_image_older(state: State, digest: str, hotfix: Deploy) -> bool:
    """Return True if the cluster had built or resolved an image before a hotfix."""
    image = state.images.get(digest)
    times = [image.at_ms] if image else []
    for service in state.services.values():
        times += [revision.at_ms for revision in service.revisions if revision.digest == digest]
    for deploy in state.deploys.values():
        if any(change.digest == digest for change in list_changes(deploy).values()):
            times.append(deploy.started_ms)
    return bool(digest) and any(time_ms < hotfix.started_ms for time_ms in times)


def is_resolution_pending(state: State, hotfix: RunningHotfix) -> bool:
    """Return True if a hotfix was resolved, and no user has rolled back to it since."""
    resolution = hotfix.resolution
    return resolution is not None and not any(
        deploy.origin.kind == "rollback"
        and deploy.started_ms > resolution.at_ms
        and hotfix.workload in list_changes(deploy)
        for deploy in state.deploys.values()
    )


def needs_redeploy_to_end_hotfix(state: State, source: Source) -> bool:
    """Return True if the live commit resolves a hotfix, and was not deployed since the resolve."""
    for hotfix in list_hotfixed_workloads(state, source.name):
        resolution = hotfix.resolution
        if resolution and resolution.commit == source.applied == source.head:
            last = find_last_git_deploy(state, source.name)
            is_untried = last is None or last.started_ms < resolution.at_ms
            if is_untried and is_resolution_pending(state, hotfix):
                return True
    return False


def list_missing_hotfixes(deploy: Deploy, outcome: HotfixOutcome) -> list[MissingHotfix]:
    """Return the deploy's `missing_hotfixes` that have this outcome. Call this after its builds."""
    changes = list_changes(deploy) if deploy.missing_hotfixes else {}
    matches = []
    for missing in deploy.missing_hotfixes:
        change = changes[missing.workload]
        facts = HotfixFacts(
            is_protected=missing.is_held,
            unchanged_digest=change.digest if change.diverged else "",
            fixed_digest=missing.unless_digest,
        )
        if decide_hotfix_outcome(facts, change.digest) == outcome:
            matches.append(missing)
    return matches


def list_hotfix_obstacles(state: State, held: Sequence[MissingHotfix]) -> list[Obstacle]:
    """Return an obstacle for each running hotfix that holds a commit."""
    comparisons = {missing.workload: missing.comparison for missing in held}
    obstacles = []
    for group in group_by_hotfix(
        filter(None, (find_running_hotfix(state, n) for n in comparisons))
    ):
        deploy = group[0].deploy
        names = tuple(hotfix.workload for hotfix in group)
        advice, command = advise_on_hotfix(group, comparisons[names[0]])
        text = f"it would undo {describe_hotfix(deploy, names)}; {advice}"
        obstacles.append(Obstacle("hotfix", text, command, names, deploy.id))
    return obstacles

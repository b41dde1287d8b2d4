"""Compare a hotfix with commits: what it changes, and whether a later commit has that."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

import msgspec
from msgspec.structs import replace

from reconciler.fsm.state import State
from reconciler.fsm.state_records import (
    Deploy,
    DeployFailure,
    FieldChange,
    HotfixFile,
    HotfixRecord,
    MissingHotfix,
)
from reconciler.language.service_and_task_blocks import render_spec_fields
from reconciler.language.spec import ServiceSpec, TaskSpec, Workload
from reconciler.plan.diff import truncate_and_append_hash
from reconciler.plan.releases.hotfixes import (
    RunningHotfix,
    describe_commit_that_ends,
    describe_hotfix,
    find_running_hotfix,
    group_by_hotfix,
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
    old = _render_attributes(committed)
    new = _render_attributes(hotfixed)
    return tuple(
        FieldChange(name, old.get(name, ""), new.get(name, ""))
        for name in old | new
        if old.get(name, "") != new.get(name, "")
    )


def _render_attributes(spec: Workload) -> dict[str, str]:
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


def has_attributes_of_hotfix(hotfix: RunningHotfix, spec: Workload, digest: str) -> bool:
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
    values = _render_attributes(spec) | {DIGEST_ATTRIBUTE: digest}
    return all(values.get(change.field, "") == change.new for change in record.attributes)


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


def has_files(listing: FileListing, files: Sequence[HotfixFile]) -> bool:
    """Return True if a listing has a hotfix's changed files, and lacks the removed ones."""
    return all(listing.get(file.path, (0, "")) == (file.mode, file.blob) for file in files)


def list_undone_hotfixes(deploy: Deploy) -> list[MissingHotfix]:
    """Return the hotfixes that a commit's deploy undoes, now that its images are built."""
    changes = list_changes(deploy) if deploy.missing_hotfixes else {}
    return [
        missing
        for missing in deploy.missing_hotfixes
        if not changes[missing.workload].diverged
        and changes[missing.workload].digest != missing.unless_digest
    ]


def find_hotfix_hold(state: State, deploy: Deploy) -> DeployFailure | None:
    """Return why a built commit must be cancelled for the sake of a hotfix, or None."""
    hotfixes = [
        hotfix
        for missing in list_undone_hotfixes(deploy)
        if missing.is_held and (hotfix := find_running_hotfix(state, missing.workload))
    ]
    if not hotfixes:
        return None
    # An external cause keeps the commit out of quarantine, also under an older leader.
    return DeployFailure(
        reason=describe_hotfix_hold(deploy.origin.source, hotfixes),
        cancelled=True,
        has_external_cause=True,
        is_held_by_hotfix=True,
    )


def describe_hotfix_hold(source: str, hotfixes: Sequence[RunningHotfix]) -> str:
    """Return a message that names the hotfixes that hold a commit, and how to release it."""
    groups = group_by_hotfix(hotfixes)
    first = groups[0]
    names = " and ".join(
        describe_hotfix(group[0].deploy, [hotfix.workload for hotfix in group]) for group in groups
    )
    if len(groups) > 1:
        return (
            f"it would undo {names}; commit the changes that mill hotfix list shows, or discard "
            f"all with: mill git sync {source} --discard-hotfix"
        )
    changes = describe_commit_that_ends([hotfix.record for hotfix in first])
    return (
        f"it would undo {names}; commit {changes}, or discard the hotfix with: "
        f"mill hotfix discard {first[0].workload}"
    )

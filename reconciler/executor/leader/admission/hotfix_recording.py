"""Record how a manual deploy differs from the live commits of its sources, and tell its author.

A hotfix never needs the repository. If that cannot be read in time, the record says so.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator, Sequence

from msgspec.structs import replace

from reconciler.errors import MillError
from reconciler.executor.checkout_listings import CheckoutListing, unpack_listing
from reconciler.executor.leader.admission.hotfix_commits import ComparedCommit
from reconciler.executor.leader.admission.hotfix_review import (
    add_hotfix_warnings,
    can_record_hotfixes,
)
from reconciler.executor.leader.admission.hotfix_variables import find_live_variables
from reconciler.executor.leader.admission.stage_types import AdmissionDependencies, PlannedDeploy
from reconciler.executor.requests import DeployRequest
from reconciler.fsm.image_build_inputs import list_build_records
from reconciler.fsm.state import State
from reconciler.fsm.state_records import FieldChange, HotfixFile, HotfixRecord, Source
from reconciler.language.spec import Workload
from reconciler.oci.build_context import SYMLINK_MODE
from reconciler.oci.build_reads import ContextTree
from reconciler.plan.diff import ServiceDiff
from reconciler.plan.merged_warnings import merge_warnings
from reconciler.plan.releases.history import find_release_history
from reconciler.plan.releases.hotfix_changes import (
    DIGEST_ATTRIBUTE,
    FileListing,
    limit_record_size,
    list_changed_attributes,
    list_changed_files,
)
from reconciler.plan.releases.hotfixes import (
    format_collapsed_path,
    is_hotfix_held,
    join_with_limit,
    list_change_names,
    list_hotfixed_workloads,
)
from reconciler.plan.releases.next_step import find_branch_head
from reconciler.plan.releases.status import find_live_commit
from reconciler.plan.releases.versions import WorkloadVersion
from reconciler.plan.tasks import TaskDiff

COMPARISON_TIMEOUT_S = 10.0
"""A hotfix is urgent. After this time, it continues without the list of its files."""
SILENCE_MS = 30_000
"""A deploy is admitted several times. This long after a timeout, it does not wait again."""
MAX_NAMES_IN_WARNING = 50
MAX_LISTED_RECORDS = 20
_NO_RESPONSE = "the repository does not respond"


async def record_hotfix(
    planned: PlannedDeploy, request: DeployRequest, dependencies: AdmissionDependencies
) -> PlannedDeploy:
    """Return a manual deploy with the records of its hotfix, and the warnings that list them."""
    state = planned.state
    diffs: list[ServiceDiff | TaskDiff] = [*planned.plan.diffs, *planned.plan.task_diffs]
    diffs = [diff for diff in diffs if diff.action == "update" and diff.diverged]
    records: list[HotfixRecord] = []
    warnings: list[str] = []
    for name in sorted({diff.owner for diff in diffs}):
        if can_record_hotfixes(state, name):
            recorder = _SourceRecorder(
                dependencies, state, state.sources[name], request, planned.intent.specs
            )
            records += await recorder.record([diff for diff in diffs if diff.owner == name])
            warnings += recorder.warnings
    planned = add_hotfix_warnings(planned, records)
    if not records:
        return planned
    stored = limit_record_size(records)
    is_routine = dict(_describe_records(records, stored))
    intent = planned.intent.with_routine_warnings(text for text in is_routine if is_routine[text])
    planned = replace(planned, intent=intent, hotfixes=stored)
    return _add_warnings(planned, [*is_routine, *warnings], records)


class _SourceRecorder:
    """Compares the workloads of one source with its live commit."""

    def __init__(
        self,
        dependencies: AdmissionDependencies,
        state: State,
        source: Source,
        request: DeployRequest,
        submitted: Sequence[Workload],
    ) -> None:
        self._submitted = {spec.name: spec for spec in submitted}
        self._dependencies = dependencies
        self._state = state
        self._source = source
        self._request = request
        self._live = find_live_commit(state, source)
        self._listings: dict[str, CheckoutListing] = {}
        self._planned_digests: dict[str, str] = {}
        self.warnings: list[str] = []

    async def record(self, diffs: Sequence[ServiceDiff | TaskDiff]) -> list[HotfixRecord]:
        """Return one record for each group of workloads with the same changes."""
        specs = [diff.spec for diff in diffs if diff.spec]
        records = {spec.name: self._compare_attributes(spec) for spec in specs}
        self._planned_digests = {diff.spec.name: diff.digest for diff in diffs if diff.spec}
        built = [spec for spec in specs if spec.build]
        head, _ = await asyncio.gather(self._find_head(), self._compare_builds(built, records))
        if not any(r.attributes or r.files or r.unknown_reason for r in records.values()):
            records |= self._compare_digests(diffs, records)
        groups: dict[HotfixRecord, list[str]] = {}
        for name, record in records.items():
            groups.setdefault(replace(record, head=head), []).append(name)
        return [replace(record, workloads=tuple(names)) for record, names in groups.items()]

    def _find_committed_version(self, name: str) -> WorkloadVersion | None:
        live = find_release_history(self._state, self._source.name).live
        version = live.workloads.get(name) if live else None
        return version.committed if version else None

    def _compare_attributes(self, spec: Workload) -> HotfixRecord:
        state = self._state
        checkouts = (item for item in self._request.checkouts if item.source == self._source.name)
        record = HotfixRecord(
            subject=next((item.head.subject for item in checkouts if item.added_count), ""),
            source=self._source.name,
            commit=self._live,
            head="",
            workloads=(),
            hold=self._request.hold or is_hotfix_held(state, spec.name),
        )
        version = self._find_committed_version(spec.name)
        key = (state.services.get(spec.name) or state.tasks[spec.name]).source_spec_hash
        committed = (version and version.spec) or state.specs.get(key) or state.task_specs.get(key)
        if committed is None:
            return replace(record, unknown_reason="the settings of that commit are no longer kept")
        return replace(record, attributes=list_changed_attributes(committed, spec))

    def _compare_digests(
        self, diffs: Sequence[ServiceDiff | TaskDiff], records: dict[str, HotfixRecord]
    ) -> dict[str, HotfixRecord]:
        """Return the records of a hotfix that consists only of new images under the same tags."""
        changed = {}
        for diff in diffs:
            if diff.spec is None or diff.spec.build:
                continue
            version = self._find_committed_version(diff.spec.name)
            if version is not None and version.digest != diff.digest:
                change = FieldChange(DIGEST_ATTRIBUTE, version.digest, diff.digest)
                changed[diff.spec.name] = replace(records[diff.spec.name], attributes=(change,))
        return changed

    async def _find_head(self) -> str:
        """Ask for the head of the branch, because the last poll may have missed a push."""
        known = self._find_known_head()
        if self._dependencies.repositories is None or self._state.drill:
            return known
        head = ""
        if not self._is_silent():
            head = await self._dependencies.repositories.find_head(self._source)
        if not head:
            self.warnings.append(
                f"cannot compare this hotfix with the head of source {self._source.name}: the "
                f"repository cannot be read, so any commit after {known[:7]} counts as newer"
            )
        return head or known

    def _find_known_head(self) -> str:
        """Return the head of the last poll, or a later head that an earlier hotfix recorded."""
        head = find_branch_head(self._source) or self._live
        for hotfix in list_hotfixed_workloads(self._state, self._source.name):
            if hotfix.record and hotfix.record.commit == head:
                head = hotfix.record.head
        return head

    def _is_silent(self) -> bool:
        until_ms = self._dependencies.hotfix_memory.silent_until_ms.get(self._source.name, 0)
        return self._dependencies.now_ms() < until_ms

    async def _compare_builds(
        self, specs: Sequence[Workload], records: dict[str, HotfixRecord]
    ) -> None:
        """Add the changed files to the records of built workloads, or why they are unknown."""
        variables = find_live_variables(self._state, self._source)
        live = ComparedCommit(self._dependencies, self._state, self._source, self._live, variables)
        pending = []
        for spec in specs:
            if listing := self._find_listing(spec):
                directories = listing.find_untracked_directories()
                records[spec.name] = replace(records[spec.name], untracked_directories=directories)
            if reason := self._find_obstacle(spec):
                records[spec.name] = self._mark_as_unknown(records[spec.name], spec, reason)
            else:
                pending.append(spec)
        try:
            async with asyncio.timeout(COMPARISON_TIMEOUT_S):
                committed = await live.read_workloads() if pending else {}
                for spec in list(pending):
                    records[spec.name] = await self._compare_files(
                        records[spec.name], spec, live, committed.get(spec.name)
                    )
                    pending.remove(spec)
        except TimeoutError:
            reason = _NO_RESPONSE
            until_ms = self._dependencies.now_ms() + SILENCE_MS
            self._dependencies.hotfix_memory.silent_until_ms[self._source.name] = until_ms
        except MillError as error:
            reason = error.what[:200]
        for spec in pending:
            records[spec.name] = self._mark_as_unknown(records[spec.name], spec, reason)

    def _find_obstacle(self, spec: Workload) -> str:
        """Return why a workload's files cannot be compared, or "" if that is worth trying."""
        if not self._may_deploy(spec):
            return "this token may not deploy it"
        if self._find_listing(spec) is None:
            return "the client has not listed its files"
        return _NO_RESPONSE if self._is_silent() else ""

    def _may_deploy(self, spec: Workload) -> bool:
        """Return False if the caller may only plan a workload, and so may not list its files."""
        request = self._request
        return not request.is_untrusted and any(scope.covers(spec) for scope in request.scopes)

    def _find_listing(self, spec: Workload) -> CheckoutListing | None:
        if not self._may_deploy(spec):
            return None
        # The planned spec may name the context of an image that it keeps.
        build = self._submitted[spec.name].build
        content = build.content if build else ""
        if content not in self._listings and content in self._request.listings:
            self._listings[content] = unpack_listing(self._request.listings[content])
        return self._listings.get(content)

    async def _compare_files(
        self, record: HotfixRecord, spec: Workload, live: ComparedCommit, committed: Workload | None
    ) -> HotfixRecord:
        listing = self._find_listing(spec)
        assert listing is not None
        old = await live.list_files(committed)
        files = list_changed_files(old, listing.files, frozenset(listing.untracked))
        version = self._find_committed_version(spec.name)
        digests = (self._planned_digests[spec.name], version.digest if version else "")
        read = await asyncio.to_thread(
            _select_read_paths, self._state, spec, digests, old, listing.files
        )
        if read is not None:
            files = tuple(file for file in files if file.path in read)
        return replace(record, files=files, directory=live.find_context_directory(committed))

    def _mark_as_unknown(self, record: HotfixRecord, spec: Workload, reason: str) -> HotfixRecord:
        """Return a record without a list of files. The client still knows the untracked ones."""
        listing = self._find_listing(spec) or CheckoutListing({})
        untracked = tuple(
            HotfixFile(path, *listing.files[path], is_untracked=True)
            for path in sorted(listing.files.keys() & listing.untracked)
        )
        directory = spec.build.context if spec.build else ""
        return replace(record, files=untracked, directory=directory, unknown_reason=reason)


def _select_read_paths(
    state: State, spec: Workload, digests: Sequence[str], old: FileListing, new: FileListing
) -> set[str] | None:
    """Return the paths that a hotfix's build reads in either listing, or None if that is unknown.

    The paths come from a recorded build of one of `digests`. That build must have used the hotfix's
    Dockerfile and followed the same symbolic links.
    """
    assert spec.build is not None
    records = [item for digest in digests for item in list_build_records(state, spec.build, digest)]
    tree = ContextTree(new)
    for reads in (record.reads for record in records):
        if tree.compute_hash(reads.definition) != reads.definition_hash:
            continue
        paths = tree.select(reads.sources, reads.ignore_rules)
        links = (path for path in paths & new.keys() if new[path][0] == SYMLINK_MODE)
        if tree.compute_hash(paths) == reads.sources_hash or all(
            old.get(link) == new[link] for link in links
        ):
            removed = ContextTree(old).select(reads.sources, reads.ignore_rules)
            return paths.union(removed, reads.definition)
    return None


def _describe_records(
    records: Sequence[HotfixRecord], stored: Sequence[HotfixRecord]
) -> Iterator[tuple[str, bool]]:
    """Yield each warning about the records, and whether it is routine."""
    for record, stored_record in list(zip(records, stored, strict=True))[:MAX_LISTED_RECORDS]:
        names = join_with_limit(record.workloads, MAX_NAMES_IN_WARNING)
        commit = record.commit[:7]
        changes = join_with_limit(list_change_names(record), MAX_NAMES_IN_WARNING)
        if changes or not record.unknown_reason:
            yield f"this hotfix of {names} differs from {commit} in: {changes or 'its image'}", True
        if record.unknown_reason:
            yield (
                f"cannot compare the files of {names} with {commit}: {record.unknown_reason}",
                False,
            )
        elif stored_record.unknown_reason:
            yield f"cannot record the changes of {names}: {stored_record.unknown_reason}", False
    if len(records) > MAX_LISTED_RECORDS:
        yield "this hotfix has more changes; list them with: mill hotfix list", False


def _describe_ending(records: Sequence[HotfixRecord]) -> str:
    """Return one line that explains how a hotfix will end."""
    fix = "a commit that has its changes"
    if any(record.unknown_reason for record in records):
        fix = "a commit of exactly this version"
    unheld = [record for record in records if not record.hold]
    if not unheld:
        name = records[0].workloads[0]
        return f"this hotfix ends only with {fix}, or with: mill hotfix discard {name}"
    names = join_with_limit([name for r in unheld for name in r.workloads], MAX_NAMES_IN_WARNING)
    heads = " or ".join(dict.fromkeys(record.head[:7] for record in unheld))
    return (
        f"this hotfix ends with {fix}, or with any commit after {heads} that changes {names}; to "
        "keep it until git has the fix, deploy with --hold"
    )


def _add_warnings(
    planned: PlannedDeploy, changes: Sequence[str], records: Sequence[HotfixRecord]
) -> PlannedDeploy:
    """Add a hotfix's changes and its end to the warnings. Untracked files need a yes."""
    plan = planned.plan
    questions = list(plan.view.hotfix_warnings or ())
    untracked = dict.fromkeys(
        format_collapsed_path(record, file)
        for record in records
        for file in record.files
        if file.is_untracked
    )
    if untracked:
        questions.append(
            "this hotfix ships files that git does not track: "
            f"{join_with_limit(list(untracked), MAX_NAMES_IN_WARNING)}; remove them, or add "
            "them with: git add"
        )
    if questions:
        runs = [diff.task for diff in plan.task_diffs if diff.will_run]
        texts = [f"this hotfix runs the task {task}, which no rollback undoes" for task in runs]
        questions += merge_warnings(texts, runs)
    ending = _describe_ending(planned.hotfixes)
    warnings = tuple(dict.fromkeys((*plan.warnings, *changes, *questions, ending)))
    view = replace(plan.view, warnings=warnings)
    if questions:
        view = replace(view, hotfix_warnings=tuple(dict.fromkeys((*changes, *questions))))
    intent = planned.intent.with_routine_warnings([ending])
    return replace(planned, intent=intent, plan=replace(plan, warnings=warnings, view=view))

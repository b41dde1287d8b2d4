"""Find newer tags of the images that a manifest marks for automatic updates, and commit them to the
source's branch.

The branch defines what runs, so a newer tag is always committed and then deployed like any other
commit.
"""

from __future__ import annotations

import asyncio
import contextlib
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Mapping, Sequence
from typing import NamedTuple, Protocol

import structlog

from reconciler.errors import MillError
from reconciler.fsm.commands import RecordImageUpdates
from reconciler.fsm.environment_names import stored_secret_name, stored_workload_name
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Source
from reconciler.git.reader.reader_messages import (
    NO_RULES,
    BranchHead,
    BranchOrPathMissing,
    CommitManifests,
    CommitRejected,
    ReadRules,
    RepositoryUnreachable,
)
from reconciler.git.repository_url import GitCredentials, GitLocation, parse_location
from reconciler.git.sources.source_controller import SourceController
from reconciler.git.sources.source_repositories import (
    ReadCommitCallback,
    ReadSecret,
    load_source_credentials,
)
from reconciler.language.image_tags import image_tag, newest_matching_tag
from reconciler.language.project_rewriting import rewrite_for_project
from reconciler.language.read import ManifestReadResult
from reconciler.language.spec import Workload
from reconciler.ledger.replicated_state import Ledger
from reconciler.util.containment import report_failure

log = structlog.get_logger()

TAG_POLL_INTERVAL_S = 300.0
"""The time between checks for new tags if no branch has moved."""

ListTags = Callable[[str, str | None], Awaitable[list[str]]]
"""A callback that lists all tags of an image's repository, using the given credentials."""
ParseManifests = Callable[[Mapping[str, bytes], Mapping[str, str]], Awaitable[ManifestReadResult]]
"""A callback that parses manifest files with the given variables."""
ListFailedImages = Callable[[State, str], Iterable[tuple[str, str]]]
"""A callback that returns the (workload name, image) pairs that a source deployed and rolled back.
"""


_SKIP_CI_MARKER = "[skip ci]"
"""Every forge honours this marker. Without it, a repository that builds the images it follows would
loop endlessly.
"""


class WriteCommitCallback(Protocol):
    """A callback that creates a commit, such as `RepositoryPoller.write_commit`."""

    async def __call__(
        self,
        location: GitLocation,
        branch: str,
        head: str,
        edits: Mapping[str, bytes],
        message: str,
        *,
        credentials: GitCredentials | None = None,
        deadline_s: float = 60.0,
    ) -> BranchHead | BranchOrPathMissing | CommitRejected | RepositoryUnreachable:
        """Commit new file contents on top of `head`."""
        ...


class ImageTagUpdate(NamedTuple):
    """A newer image tag for a service or task, and the position of the current tag in the manifest.

    `reverted` is set if mill committed the newer tag before and the branch no longer has it.
    """

    name: str
    file: str
    line: int
    old_tag: str
    new_tag: str
    reverted: bool = False


def apply_tag_updates(
    files: Mapping[str, bytes], updates: Sequence[ImageTagUpdate]
) -> tuple[dict[str, bytes], list[ImageTagUpdate], list[ImageTagUpdate]]:
    """Write newer image tags into manifest files.

    Return the edited files, the applied updates, and the updates that were skipped because their
    tag comes from a variable.
    """
    changed: dict[str, bytes] = {}
    applied: list[ImageTagUpdate] = []
    skipped: list[ImageTagUpdate] = []
    for update in updates:
        lines = changed.get(update.file, files[update.file]).splitlines(keepends=True)
        line = lines[update.line - 1] if update.line <= len(lines) else b""
        matches = re.findall(
            rb'\bimage\s*=\s*"[^"\r\n]*:' + re.escape(update.old_tag.encode()) + b'"', line
        )
        if len(matches) != 1:
            skipped.append(update)
            continue
        replacement = (
            matches[0].removesuffix(update.old_tag.encode() + b'"') + update.new_tag.encode() + b'"'
        )
        lines[update.line - 1] = line.replace(matches[0], replacement)
        changed[update.file] = b"".join(lines)
        applied.append(update)
    return changed, applied, skipped


class ImageUpdateController:
    """Checks for newer image tags while this node leads, and reports the results in
    `SourceController.image_update_status`.
    """

    def __init__(
        self,
        ledger: Ledger,
        sources: SourceController,
        read: ReadCommitCallback,
        write: WriteCommitCallback,
        parse_manifests: ParseManifests,
        read_secret: ReadSecret,
        list_tags: ListTags,
        failed: ListFailedImages,
    ) -> None:
        self._ledger = ledger
        self._sources = sources
        self._read_commit = read
        self._write_commit = write
        self._parse_manifests = parse_manifests
        self._read_secret = read_secret
        self._list_tags = list_tags
        self._list_failed_images = failed

    async def run(self) -> None:
        """Check for newer tags periodically and whenever a branch moves, until cancelled."""
        seen: dict[str, str] = {}

        def moved(state: State) -> bool:
            return any(
                _is_settled(source) and seen.get(name) != source.head
                for name, source in state.sources.items()
            )

        while True:
            state = self._ledger.state
            due = [source for source in state.sources.values() if _is_settled(source)]
            seen = {source.name: source.head for source in due}
            tracking_sources = {
                _workload_owner(state, name)
                for name, spec in _iter_workload_specs(state)
                if spec.follow
            }
            await asyncio.gather(
                *(self._check_source(source) for source in due if source.name in tracking_sources)
            )
            await self._ledger.wait_until_or_timeout(TAG_POLL_INTERVAL_S, moved)

    async def _check_source(self, source: Source) -> None:
        """Check one source for newer tags. Its errors do not affect other sources."""
        try:
            summary = await self._update_images(source)
        except MillError as error:
            summary = error.what
        except Exception as error:
            log.exception("image_update_broke", source=source.name)
            report_failure("source", source.name, error)
            return
        if summary:
            log.info("images_followed", source=source.name, said=summary)
            self._sources.image_update_status[source.name] = summary

    async def _update_images(self, source: Source) -> str:
        """Commit the newer tags of a source. Return a summary, or "" if there are none."""
        # Never commit on top of a head that the source rejects.
        rules = ReadRules(since=source.applied, linear=True) if source.no_rewrites else NO_RULES
        commit = await self._sources.requests.read_commit(
            source.name, "", "", self._read_commit, rules
        )
        reading = await self._parse_manifests(commit.files, dict(source.variables))
        if commit.sha != source.head or reading.problems:
            return ""  # the next check will see another head
        reading = rewrite_for_project(reading)
        updates = [update async for update in self._find_tag_updates(source, reading)]
        edits, applied, skipped = apply_tag_updates(
            commit.files, [update for update in updates if not update.reverted]
        )
        messages = [
            f"{update.name}: {update.new_tag} is newer, but cannot be committed: the tag is not a "
            f"literal at {update.file}:{update.line}"
            for update in skipped
        ]
        messages += [
            f"{update.name}: {update.new_tag} is newer, but was reverted; commit it yourself to "
            "deploy it again"
            for update in updates
            if update.reverted
        ]
        if edits:
            names = ", ".join(
                f"{update.name} {update.old_tag} → {update.new_tag}" for update in applied
            )
            result = await self._commit_edits(source, commit, edits, names)
            messages.insert(
                0,
                f"{names}, committed as {result.sha[:7]}"
                if isinstance(result, BranchHead)
                else f"{names} cannot be committed: {result.reason}",
            )
            if isinstance(result, BranchHead):
                images = {
                    spec.name: spec.image.removesuffix(image_tag(spec.image))
                    for spec in reading.specs_in_source_order()
                }
                with contextlib.suppress(MillError):  # the next poll records them
                    await self._ledger.propose_command(
                        RecordImageUpdates(
                            source.name,
                            tuple(
                                (update.name, f"{images[update.name]}{update.new_tag}")
                                for update in applied
                            ),
                        )
                    )
        return "; ".join(messages)

    async def _find_tag_updates(
        self, source: Source, reading: ManifestReadResult
    ) -> AsyncIterator[ImageTagUpdate]:
        failed = set(self._list_failed_images(self._ledger.state, source.name))
        tags_cache: dict[tuple[str, str], list[str]] = {}
        for spec in reading.specs_in_source_order():
            if not spec.follow:
                continue
            old = image_tag(spec.image)
            repository = spec.image.removesuffix(f":{image_tag(spec.image)}")
            cache_key = repository, spec.registry_auth
            if cache_key not in tags_cache:
                auth = (
                    self._read_secret(stored_secret_name(source, spec.registry_auth))
                    if spec.registry_auth
                    else None
                )
                tags_cache[cache_key] = await self._list_tags(spec.image, auth)
            tags = [
                tag
                for tag in tags_cache[cache_key]
                if (stored_workload_name(source, spec.name), f"{repository}:{tag}") not in failed
            ]
            best = newest_matching_tag(spec.follow, [old, *tags])
            new = newest_matching_tag(
                spec.follow,
                [
                    old,
                    *(
                        tag
                        for tag in tags
                        if (spec.name, f"{repository}:{tag}") not in source.followed
                    ),
                ],
            )
            if best != old:
                position = reading.field_position(spec.name, "image")
                yield ImageTagUpdate(
                    spec.name,
                    position.file,
                    position.line,
                    old,
                    new if new != old else best,
                    reverted=new == old,
                )

    async def _commit_edits(
        self, source: Source, commit: CommitManifests, edits: Mapping[str, bytes], names: str
    ) -> BranchHead | BranchOrPathMissing | CommitRejected | RepositoryUnreachable:
        if source.require_signed:
            return CommitRejected("this source accepts only signed commits")
        location = parse_location(source.url)
        result = await self._write_commit(
            location,
            source.branch,
            commit.sha,
            edits,
            f"{names}\n\n{_SKIP_CI_MARKER}\n",
            credentials=load_source_credentials(source, location, self._read_secret),
        )
        if isinstance(result, BranchHead):
            self._sources.request_poll(source.name)
        return result


def _is_settled(source: Source) -> bool:
    """Return True if deploying the source's head commit was already attempted, even if it failed: a
    newer image may fix it. A source that follows tags has no branch to commit to.
    """
    is_settled = source.status in ("synced", "failing") and not source.is_suspended
    return is_settled and bool(source.head) and not source.tags


def _iter_workload_specs(state: State) -> Iterable[tuple[str, Workload]]:
    """Yield the name and current spec of each live service and each task."""
    for name in state.services:
        spec = state.live_spec(name)
        if spec is not None:
            yield name, spec
    for name, task in state.tasks.items():
        yield name, state.task_specs[task.spec_hash]


def _workload_owner(state: State, name: str) -> str:
    return (state.services.get(name) or state.tasks[name]).owner

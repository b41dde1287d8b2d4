"""Handlers for the history of changes, and of settings (`mill why`).

`mill why` reports when each setting last changed, who changed it, where it is defined, and its
previous value.
"""

from __future__ import annotations

import asyncio
from collections.abc import Collection, Iterable, Mapping
from itertools import pairwise
from typing import NamedTuple

from msgspec.structs import replace

from reconciler.api.calls import history as calls
from reconciler.api.server import responses
from reconciler.api.server.bind import bind
from reconciler.api.server.endpoint_definitions import RequestContext
from reconciler.api.server.views.changes import build_change_row
from reconciler.api.server.views.deploys import deploy_trigger_to_response
from reconciler.api.types.changes import ChangeList, ChangeRow
from reconciler.api.types.rows import SettingHistoryResponse, SettingHistoryRow
from reconciler.errors import MillError, NotFound
from reconciler.fsm.deploy_receipts import revision_history
from reconciler.fsm.images import strip_cluster_registry_prefix
from reconciler.fsm.state import State
from reconciler.fsm.state_records import PinnedSecretVersion, Task
from reconciler.language.project_rewriting import rewrite_for_project
from reconciler.language.read import ManifestReadResult, SourcePosition
from reconciler.language.service_and_task_blocks import render_spec_fields
from reconciler.language.spec import HealthCheckSpec, ServiceSpec, TaskSpec
from reconciler.plan.diff import truncate_and_append_hash
from reconciler.plan.plan_json import format_pinned_image
from reconciler.plan.releases.change_history import list_cluster_changes
from reconciler.plan.releases.versions import get_version

DEFAULT_CHANGES = 50
COMMIT_READ_TIMEOUT_S = 10.0
"""The timeout for reading all commits, concurrently. After it, changes are reported without file
and line.
"""
MAX_EARLIER_CHANGES, MAX_OTHER_CHANGES = 100, 10
"""The longest history in one response: of settings, and of changes that alter no setting."""


class _RevisionSettings(NamedTuple):
    """A revision of a service or task, with its settings formatted for display."""

    number: int
    settings: Mapping[str, str]
    deploy: str
    at_ms: int


class _HistoryTarget(NamedTuple):
    """The service or task that a name refers to, with its revisions, newest first.

    `field` selects some of its settings; "" selects all.
    """

    name: str
    versions: list[_RevisionSettings]
    field: str = ""


async def show_setting_history(
    ctx: RequestContext, call: calls.ShowSettingHistory
) -> SettingHistoryResponse:
    """Return the change history of the settings of a service, task, allocation, route host or
    volume.
    """
    state = await ctx.read_cluster_state()
    name = call.name
    field = call.field
    targets = _resolve_targets(state, name)
    rows = [
        row
        for candidate in targets
        for row in _build_setting_rows(
            state, candidate, [part for part in (candidate.field, field) if part]
        )
    ]
    if not rows:
        if not field:
            raise NotFound(
                f"cannot show the history of the service's settings: {name} has not run yet",
                hint="check its deploy with: mill deploy-show",
            )
        raise NotFound(
            f"{name} has no setting {field}", hint=f"list its settings with: mill why {name}"
        )
    rows.sort(key=lambda row: (row.since or "", row.revision), reverse=True)
    located_rows, read_errors = await _add_source_positions(ctx, state, rows)
    earlier = await asyncio.to_thread(_earlier_changes, state, targets, rows) if field else ()
    return SettingHistoryResponse(
        index=state.index,
        name=name,
        settings=located_rows,
        unread=read_errors,
        earlier=earlier,
        changes=() if field else _other_changes(state, {target.name for target in targets}),
        stale=responses.stale_read_response_field(ctx),
    )


def _earlier_changes(
    state: State, targets: list[_HistoryTarget], rows: list[SettingHistoryRow]
) -> tuple[SettingHistoryRow, ...]:
    """Return the earlier changes of the settings whose latest changes are in `rows`,
    newest first.
    """
    by_name = {target.name: target for target in targets}
    history = []
    for newest in rows:
        target = by_name[newest.service]
        row = newest
        from_receipts = _image_history(state, row) if row.field == "image" else []
        history += from_receipts
        while row.before is not None and not from_receipts:
            older = [version for version in target.versions if version.number < row.revision]
            row = _find_last_change(state, target._replace(versions=older), row.field)
            if row.value or row.before is not None:
                history.append(row)
    history.sort(key=lambda row: (row.since or "", row.revision), reverse=True)
    return tuple(history[:MAX_EARLIER_CHANGES])


def _image_history(state: State, newest: SettingHistoryRow) -> list[SettingHistoryRow]:
    """Return a service's image changes before `newest`, newest first.

    They come from the deploy receipts, which are kept longer than revisions.
    """
    rows: list[SettingHistoryRow] = []
    last_digest = ""
    for receipt, part in reversed(revision_history(state, newest.service)):
        if receipt.deploy == newest.deploy:
            return rows[::-1]
        reference, _, digest = part.image.rpartition("@")
        image = truncate_and_append_hash(format_pinned_image(reference, digest))
        before = rows[-1].value if rows else None
        # A rebuild has a new tag, even if it produces the same image.
        is_rebuild = digest == last_digest and bool(strip_cluster_registry_prefix(reference))
        last_digest = digest
        if image != before and not is_rebuild:
            rows.append(
                SettingHistoryRow(
                    service=newest.service,
                    field="image",
                    value=image,
                    before=before,
                    revision=part.revision,
                    exact=bool(rows) or part.action == "create",
                    since=receipt.ended,
                    deploy=receipt.deploy,
                    origin=deploy_trigger_to_response(receipt.origin),
                )
            )
    return []  # that deploy has no receipt, so the order is not known


def _other_changes(state: State, names: set[str]) -> tuple[ChangeRow, ...]:
    """Return the recent restarts, restores and secret changes of these services, which may alter no
    setting.
    """
    changes = [
        change
        for change in list_cluster_changes(state, previews=True)
        if change.kind in ("restart", "restore", "secret") and names & set(change.services)
    ]
    return tuple(map(build_change_row, changes[:MAX_OTHER_CHANGES]))


def _resolve_targets(state: State, name: str) -> list[_HistoryTarget]:
    """Return the services and tasks that `name` refers to, or that use it. Raises NotFound if there
    are none.
    """
    alloc = state.allocations.get(name)
    run = state.runs.get(name)
    if name in state.services:
        return [_HistoryTarget(name, _service_revisions(state, name))]
    if name in state.tasks:
        return [_HistoryTarget(name, _task_revisions(state, state.tasks[name]))]
    if alloc is not None:
        versions = _service_revisions(state, alloc.service, alloc.revision)
        if not versions:
            raise NotFound(
                f"revision {alloc.revision} of {alloc.service}, which {name} ran, is "
                "no longer kept",
                hint=f"show the current revision with: mill why {alloc.service}",
            )
        return [_HistoryTarget(alloc.service, versions)]
    if run is not None and (run.name in state.services or run.name in state.tasks):
        return _resolve_targets(state, run.name)
    targets = []
    for target in (
        *(_HistoryTarget(item, _service_revisions(state, item)) for item in sorted(state.services)),
        *(
            _HistoryTarget(item.name, _task_revisions(state, item))
            for _, item in sorted(state.tasks.items())
        ),
    ):
        for field in (f"route.{name.lower()}", f"volume.{name}"):
            if target.versions and any(
                _is_under_field(item, field) for item in target.versions[0].settings
            ):
                targets.append(target._replace(field=field))
    if not targets:
        raise NotFound(
            f"service, task, allocation, host or volume {name} not found",
            hint="list the services with: mill services",
        )
    return targets


def _service_revisions(state: State, name: str, number: int = 0) -> list[_RevisionSettings]:
    """Return a service's revisions, newest first, from `number` or the live one. Empty if that one
    was pruned.
    """
    service = state.services.get(name)
    newest = service.find_revision(number or service.live) if service else None
    if service is None or newest is None:
        return []
    versions: list[_RevisionSettings] = []
    shown = newest
    for revision in (item for item in service.revisions if item.number <= newest.number):
        # A build that produced the same image has changed no setting.
        if not versions or not get_version(state, shown).has_same_settings(
            get_version(state, revision)
        ):
            shown = revision
        settings = _format_settings(state.spec_of_revision(shown), shown.digest, revision.secrets)
        versions.append(
            _RevisionSettings(revision.number, settings, revision.deploy, revision.at_ms)
        )
    return versions[::-1]


def _task_revisions(state: State, task: Task) -> list[_RevisionSettings]:
    """Return a task's current revision, the only one that the state retains."""
    settings = _format_settings(state.task_specs[task.spec_hash], task.digest, task.secrets)
    return [_RevisionSettings(task.revision, settings, task.deploy, task.at_ms)]


def _format_settings(
    spec: ServiceSpec | TaskSpec, digest: str, secrets: Iterable[PinnedSecretVersion]
) -> dict[str, str]:
    """Format a spec's settings as a plan shows them, with secrets by name and version only."""
    return {
        **render_spec_fields(spec),
        "image": format_pinned_image(spec.image, digest),
        **{f"secret.{pin.name}": f"version {pin.version}" for pin in secrets},
    }


_DEFAULT_SETTINGS = {
    **render_spec_fields(TaskSpec(name="", image="")),
    **render_spec_fields(
        ServiceSpec(name="", image="", health=HealthCheckSpec(kind="tcp"), seccomp="default")
    ),
}
"""The values that apply if a manifest omits the setting."""


def _is_under_field(name: str, field: str) -> bool:
    """Return True if a setting is `field` or part of it, like `env.PORT` in `env` or
    `route.example.com/` in `route.example.com`.
    """
    return name == field or name.startswith((f"{field}.", f"{field}/"))


def _build_setting_rows(
    state: State, target: _HistoryTarget, fields: Collection[str]
) -> list[SettingHistoryRow]:
    """Return rows for the settings that match all `fields` or, without fields, for those that were
    explicitly set.
    """
    newest = target.versions[0] if target.versions else None
    rows = []
    names = dict.fromkeys(name for version in target.versions for name in version.settings)
    for name in names if newest else ():
        if not all(_is_under_field(name, field) for field in fields):
            continue
        row = _find_last_change(state, target, name)
        if fields or row.before is not None or row.value not in ("", _DEFAULT_SETTINGS.get(name)):
            rows.append(row)
    return rows


def _find_last_change(state: State, target: _HistoryTarget, name: str) -> SettingHistoryRow:
    """Find the revision in which a setting got its current value.

    If a revision in between was pruned, it may have made the change. The row is then marked as
    inexact, so that the wrong author is not blamed.
    """
    value = target.versions[0].settings.get(name, "")
    introduced = target.versions[-1]
    before = None
    exact = introduced.number == 1
    for newer, older in pairwise(target.versions):
        old_value = older.settings.get(name, "")
        if old_value != value:
            introduced = newer
            before = truncate_and_append_hash(old_value)
            exact = newer.number == older.number + 1
            break
    deploy = state.deploys.get(introduced.deploy)
    return SettingHistoryRow(
        service=target.name,
        field=name,
        value=truncate_and_append_hash(value),
        before=before,
        revision=introduced.number,
        exact=exact,
        since=responses.format_optional_timestamp(introduced.at_ms),
        deploy=introduced.deploy,
        origin=deploy_trigger_to_response(deploy.origin) if deploy else None,
    )


async def _add_source_positions(
    ctx: RequestContext, state: State, rows: list[SettingHistoryRow]
) -> tuple[tuple[SettingHistoryRow, ...], tuple[str, ...]]:
    """Add the file and line to rows whose commits can be read.

    Return the rows and the read errors.
    """
    commits = sorted(
        {
            (row.origin.source, row.origin.commit)
            for row in rows
            if row.origin and row.origin.kind == "git" and row.origin.commit
        }
    )
    readings = dict(
        zip(
            commits,
            await asyncio.gather(*(_read_commit_manifests(ctx, state, *item) for item in commits)),
            strict=True,
        )
    )

    def with_position(row: SettingHistoryRow) -> SettingHistoryRow:
        reading = readings.get((row.origin.source, row.origin.commit)) if row.origin else None
        if not isinstance(reading, ManifestReadResult) or row.service not in reading.positions:
            return row
        position = _find_setting_position(reading, row.service, row.field)
        return replace(row, file=position.file, line=position.line)

    return tuple(map(with_position, rows)), tuple(
        dict.fromkeys(item for item in readings.values() if isinstance(item, str))
    )


async def _read_commit_manifests(
    ctx: RequestContext, state: State, name: str, commit: str
) -> ManifestReadResult | str:
    """Return the parsed manifests of a commit, or the reason why they cannot be read."""
    source = state.sources.get(name)
    if source is None:
        return f"source {name} has been removed"
    try:
        async with asyncio.timeout(COMMIT_READ_TIMEOUT_S):
            fetched = await ctx.server_dependencies.sources.read_commit(name, "", commit)
            reading = await ctx.server_dependencies.deploys.parse_manifest(
                fetched.files, dict(source.variables), name
            )
            return rewrite_for_project(reading)
    except TimeoutError:
        return f"reading the repository of {name} timed out after {COMMIT_READ_TIMEOUT_S:.0f} s"
    except MillError as error:
        return f"cannot read the repository of {name}: {error.what}"


def _find_setting_position(reading: ManifestReadResult, service: str, field: str) -> SourcePosition:
    """Return the position of a setting in the manifest, or else that of its enclosing block."""
    kind, _, rest = field.partition(".")
    if kind == "secret":
        return next(
            (
                reference.position
                for reference in reading.references
                if (reference.kind, reference.owner, reference.name) == (kind, service, rest)
            ),
            reading.field_position(service),
        )
    if kind == "listen":
        return reading.field_position(service, f"listen.{rest.replace('.', ':', 1)}")
    is_explicit = field in reading.positions[service] or kind != "env"
    return reading.field_position(service, field if is_explicit else "env_file")


async def show_changes(ctx: RequestContext, call: calls.ListChanges) -> ChangeList:
    """List the changes to the cluster, such as deploys and drains, and who made them,
    newest first.
    """
    state = await ctx.read_cluster_state()
    name = call.name
    changes = list_cluster_changes(
        state,
        previews=call.previews,
        builds=ctx.server_dependencies.deploys.builds.list_as_deploy_records(),
    )
    if name:
        changes = [change for change in changes if name in (change.subject, *change.services)]
    return ChangeList(
        index=state.index,
        stale=responses.stale_read_response_field(ctx),
        changes=tuple(map(build_change_row, changes[: call.limit or DEFAULT_CHANGES])),
    )


CALLS = bind(
    calls.ShowSettingHistory.handled_by(show_setting_history),
    calls.ListChanges.handled_by(show_changes),
)

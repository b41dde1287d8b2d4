"""Plan a cluster file: its changes, their effects, and whether it may be applied."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Sequence
from typing import Literal, NamedTuple

import msgspec

from reconciler.alarms.alarm import format_name_list
from reconciler.api.server.cluster_file.draft import SettingsDraft, find_blocks_to_run
from reconciler.api.server.endpoint_definitions import RequestContext
from reconciler.api.types.cluster_file import (
    ClusterFileRequest,
    ClusterPlanResponse,
    SettingChangeRow,
)
from reconciler.errors import Conflict, NotFound
from reconciler.executor.leader.certificates.acme_configuration import ACME_DIRECTORY_ALIASES
from reconciler.executor.leader.cluster_settings import export_settings, find_drift
from reconciler.fsm.state import State
from reconciler.language.source_text_and_errors import InvalidManifestError
from reconciler.plan.cluster_file.changes import SettingChange, diff_settings, is_removal
from reconciler.plan.cluster_file.read import ClusterFileReadResult
from reconciler.plan.cluster_file.settings import BlockPath, sort_blocks


class ClusterPlan(NamedTuple):
    """A cluster file after a dry run on `state`. `blocks` are those with changes, in an order in
    which they succeed.
    """

    state: State
    file: ClusterFileReadResult
    draft: SettingsDraft
    blocks: Sequence[BlockPath]
    changes: Sequence[SettingChange]
    refusal: Conflict | None
    response: ClusterPlanResponse


async def plan_cluster_file(ctx: RequestContext, body: ClusterFileRequest) -> ClusterPlan:
    """Read and validate a cluster file, without writing anything or contacting another server."""
    data = body.text.encode(errors="surrogatepass")
    pool = ctx.server_dependencies.deploys.admission.parser_pool
    file = await pool.parse_cluster_file(body.name, data, ctx.token_id)
    if file.problems:
        raise InvalidManifestError(file.problems, file.omitted)
    _check_gates_name_sources(file)
    state = await ctx.read_cluster_state()
    current = export_settings(state)
    draft = SettingsDraft(ctx, state, file, is_dry_run=True)
    order = await draft.run_blocks_in_any_order(find_blocks_to_run(current, file.settings))
    desired = export_settings(draft.ledger.state)
    changes = list(diff_settings(current, desired))
    manual = {change.setting for change in find_drift(state)}
    rows = tuple(_build_row(change, file, manual) for change in changes)
    refusal = _find_refusal(state, body, rows, changes)
    sha256 = hashlib.sha256(data).hexdigest()
    response = ClusterPlanResponse(
        index=state.index,
        changes=rows,
        effects=tuple(_describe_effects(state, draft.ledger.state)),
        warnings=tuple(dict.fromkeys((*draft.warnings, *_warn_about_eab(changes)))),
        refusal=f"{refusal.what}; {refusal.hint}" if refusal else "",
        sha256=sha256,
        plan=identify_plan(state, sha256),
    )
    changed = set(find_blocks_to_run(current, desired))
    blocks = [path for path in order if path in changed]
    return ClusterPlan(state, file, draft, blocks, changes, refusal, response)


def identify_plan(state: State, file_sha256: str) -> str:
    """Return a hash of everything from which a plan's changes follow."""
    applied = state.cluster_file.settings if state.cluster_file else None
    inputs = msgspec.json.encode((export_settings(state), applied, file_sha256), order="sorted")
    return hashlib.sha256(inputs).hexdigest()[:32]


def _check_gates_name_sources(file: ClusterFileReadResult) -> None:
    """Raise NotFound if a gate waits for a source that the cluster would not have."""
    for path in sort_blocks(file.settings):
        after = file.settings[path.key].get("after") if path.kind == "gate" else ""
        if after and BlockPath("source", str(after)).key not in file.settings:
            raise NotFound(
                f"source {str(after)[:64]} not found in the file, but {path.name} waits for it",
                at=file.locate(path, "after"),
                hint="add that source, or correct the name",
            )


def _build_row(
    change: SettingChange, file: ClusterFileReadResult, manual: set[str]
) -> SettingChangeRow:
    needs: list[Literal["prune", "overwrite"]] = []
    if is_removal(change, file.settings):
        needs.append("prune")
    if change.setting in manual:
        needs.append("overwrite")
    before, after = change.format_values()
    return SettingChangeRow(
        setting=change.setting, action=change.action, before=before, after=after, needs=tuple(needs)
    )


def _find_refusal(
    state: State,
    body: ClusterFileRequest,
    rows: Sequence[SettingChangeRow],
    changes: Sequence[SettingChange],
) -> Conflict | None:
    removed = [row.setting for row in rows if "prune" in row.needs and not body.prune]
    undone = [row.setting for row in rows if "overwrite" in row.needs and not body.overwrite]
    if undone:
        users = state.cluster_file.changed_by if state.cluster_file else {}
        names = [f"{name} (by {users[name]})" if users.get(name) else name for name in undone]
        return Conflict(
            f"the file would undo a manual change to {format_name_list(names)}",
            hint="copy the change from mill cluster export into the file, or pass --overwrite"
            + (" --prune" if removed else ""),
        )
    if removed:
        return Conflict(
            f"the file would remove or turn off {format_name_list(removed)}",
            hint="add the settings to the file, or pass --prune",
        )
    has_key = state.store is not None and state.store.key is not None
    for change in changes:
        if (
            change.setting == "cluster.store"
            and str(change.after).startswith("s3:")
            and not has_key
        ):
            return Conflict(
                "the backup store needs a key, which a cluster file cannot hold",
                hint=f"first run: mill volume store {change.after} --key-file FILE",
            )
    return None


def _warn_about_eab(changes: Sequence[SettingChange]) -> Iterator[str]:
    for change in changes:
        is_new_authority = change.setting == "certificates.authority" and change.after
        if is_new_authority and change.after not in ACME_DIRECTORY_ALIASES:
            yield (
                "if the certificate authority requires External Account Binding, first run: mill "
                f"certificates set {change.after} --email ADDRESS --agree-tos --eab-kid ID "
                "--eab-key-file FILE"
            )


def _describe_effects(before: State, after: State) -> Iterator[str]:
    """Describe what the changes cause, from the states before and after them."""
    for name in sorted(before.sources.keys() | after.sources.keys()):
        old, new = before.sources.get(name), after.sources.get(name)
        if name in before.previewed:
            if before.previewed[name].of not in after.previews:
                yield f"preview {name} is deleted with its data"
        elif old is None:
            yield f"source {name} starts to deploy" + (
                " behind its gates" if new and new.gates else ""
            )
        elif new is None:
            yield f"source {name} stops deploying; its services and volumes stay"
        else:
            if new.redeploy_index != old.redeploy_index:
                yield f"source {name} deploys its current commit again"
            for approval in old.gate_progress.approvals:
                if approval not in new.gate_progress.approvals:
                    yield f"the approval of {approval.commit[:7]} for {name} by {approval.by} ends"
    if sessions := len(before.tokens.keys() - after.tokens.keys()):
        yield f"single sign-on sessions end: {sessions}"

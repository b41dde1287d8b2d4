"""The list of changes to the cluster, prepared for the web UI's templates."""

from __future__ import annotations

import msgspec
from msgspec.structs import replace

from reconciler.api.status_display import list_outages
from reconciler.api.types.changes import ChangeRow
from reconciler.api.types.rows import DeployRecord
from reconciler.ui.cluster_snapshot import ClusterSnapshot
from reconciler.ui.deploy_views import is_discarded_hotfix
from reconciler.ui.formatting import format_user_name, join_names

_ICON_BY_STATUS = {"running": "busy", "done": "ok", "failed": "bad"}
_LINK_BY_KIND = {"restore": "/volumes#{}", "drain": "/nodes#{}", "node": "/nodes#{}"}


class ChangeView(msgspec.Struct, frozen=True, kw_only=True):
    """A change to the cluster, prepared for display.

    `source` and `commit` are set if all its services run the same commit afterwards. `status` is
    also `failed` for a deploy that was reverted, and `replaced` if a newer commit cancelled it.
    """

    row: ChangeRow
    status: str
    icon: str
    link: str
    effect: str
    author: str
    source: str
    commit: str


def build_change_view(change: ChangeRow, *, is_reverted: bool = False) -> ChangeView:
    commits = {(commit.source, commit.commit[:7]) for commit in change.commits.values()}
    link = (
        f"/deploys/{change.deploy}"
        if change.deploy
        else _LINK_BY_KIND.get(change.kind, "/events").format(change.subject)
    )
    status: str = "failed" if is_reverted else change.status
    if is_reverted:
        effect = "rolled back after the traffic switch"
    elif change.replaced:
        status = "replaced"
        effect = "replaced by a newer commit"
    elif change.deploy and change.status == "failed":
        effect = "rolled back before the traffic switch"
    elif change.status == "running":
        effect = "in progress"
    elif change.kind in ("secret", "restore") and change.services:
        effect = change.detail or f"used by {join_names(change.services)}"
    elif change.kind == "deploy":
        effect = join_names(change.services) if change.services else "no service changed"
    else:
        effect = change.detail
    source, commit = commits.pop() if len(commits) == 1 else ("", "")
    return ChangeView(
        row=change,
        status=status,
        icon=_ICON_BY_STATUS.get(status, "inactive"),
        link=link,
        effect=effect,
        author=format_user_name(change.by) if change.by else "",
        source=source,
        commit=commit,
    )


def _add_deploy_facts(
    state: ClusterSnapshot, view: ChangeView, deploy: DeployRecord | None
) -> ChangeView:
    if deploy is None:
        return view
    if is_discarded_hotfix(state, deploy):
        effect = f"discarded by {deploy.rolled_back_by}"
        view = replace(view, status="discarded", icon="inactive", effect=effect)
    if deploy.outcome == "cancelled" and not view.row.replaced:
        effect = f"cancelled by {deploy.cancelled_by}" if deploy.cancelled_by else "cancelled"
        view = replace(view, status="cancelled", icon="inactive", effect=effect)
    scaling = f"scaled to {deploy.scaled_to}" if isinstance(deploy.scaled_to, int) else ""
    if scaling and deploy.origin.subject:
        scaling += f": {deploy.origin.subject}"
    approval = f"approved by {deploy.origin.approved_by}" if deploy.origin.approved_by else ""
    parts = (view.effect, scaling, approval, *list_outages(deploy))
    return replace(view, effect="; ".join(filter(None, parts)))


def list_change_views(state: ClusterSnapshot, *, previews: bool = False) -> list[ChangeView]:
    """Return the recent changes, newest first; those of previews only if `previews` is set."""
    reverted = {
        deploy.id for deploy in state.deploys if deploy.reverted_by or deploy.rolled_back_by
    }
    deploys = {deploy.id: deploy for deploy in state.deploys}
    return [
        _add_deploy_facts(
            state,
            build_change_view(change, is_reverted=change.deploy in reverted),
            deploys.get(change.deploy),
        )
        for change in state.changes
        if previews or not change.preview
    ]

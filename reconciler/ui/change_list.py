"""The list of changes (`GET /v1/changes`), prepared for the web UI's templates."""

from __future__ import annotations

from reconciler.ui.formatting import (
    Json,
    format_time_span,
    format_user_name,
    join_names,
    seconds_between,
)

_ICON_BY_STATUS = {"running": "busy", "done": "ok", "failed": "bad"}
_LINK_BY_KIND = {"restore": "/volumes#{}", "drain": "/nodes#{}", "node": "/nodes#{}"}
_COMMIT_PRESERVING_VERBS = {"restart": "restarted", "scale": "scaled"}


def add_change_display_fields(change: Json) -> Json:
    """Return a cluster change from the API with its display fields added: status icon, link,
    author, commit and a description of its effect.
    """
    commits = {(commit["source"], commit["commit"][:7]) for commit in change["commits"].values()}
    link = (
        f"/deploys/{change['deploy']}"
        if change["deploy"]
        else _LINK_BY_KIND.get(change["kind"], "/events").format(change["subject"])
    )
    if change["deploy"] and change["status"] == "failed":
        effect = "rolled back, nothing changed"
    elif change["status"] == "running":
        effect = "in progress"
    elif change["kind"] in ("secret", "restore") and change["services"]:
        effect = change["detail"] or f"used by {join_names(change['services'])}"
    else:
        effect = join_names(change["services"]) if change["kind"] == "deploy" else change["detail"]
    return {
        **change,
        "sign": _ICON_BY_STATUS[change["status"]],
        "link": link,
        "effect": effect,
        "who": format_user_name(change["by"]) if change["by"] else "",
        "commit": commits.pop() if len(commits) == 1 else None,
    }


def changes_for_display(state: Json, *, previews: bool = False) -> list[Json]:
    """Return the cluster's recent changes with display fields, newest first. Changes of previews
    are included only if `previews` is set.
    """
    return [
        add_change_display_fields(change)
        for change in state["changes"]
        if previews or not change["preview"]
    ]


def describe_change_before_alarm(alarm: Json) -> Json | None:
    """Return the last cluster change before an alarm, with a text that says how long before the
    alarm it was made, or None if there is none.
    """
    if "last_change" not in alarm:
        return None
    change = add_change_display_fields(alarm["last_change"])
    before = format_time_span(seconds_between(change["at"], alarm["since"]))
    return {**change, "text": f"{change['summary']}, {before} before"}


def add_running_commit_to_deploy_row(deploy: Json, service: str) -> Json:
    """Return a restart or scaling deploy with the display fields of the git commit that `service`
    still runs.

    `deploy` must already have its display fields. Any other deploy is returned unchanged.
    """
    change = deploy.get("change")
    if (
        not change
        or change["kind"] not in _COMMIT_PRESERVING_VERBS
        or service not in change["commits"]
    ):
        return deploy
    commit = change["commits"][service]
    return {
        **deploy,
        "id": commit["deploy"],
        "what": commit["subject"] or commit["commit"][:7],
        "who": format_user_name(commit["author"]),
        "git": True,
        "source": commit["source"],
        "commit": commit["commit"][:7],
        "started_at": commit["at"],
        "touched": f"{_COMMIT_PRESERVING_VERBS[change['kind']]} by {deploy['who']}",
    }

"""Route each path to its template and build the template's context."""

from __future__ import annotations

from itertools import groupby
from pathlib import Path
from typing import Any

from jinja2 import Environment, FileSystemLoader, StrictUndefined

from reconciler.ui import action_buttons, assets, charts, formatting, release_gates, view_models
from reconciler.ui.change_list import changes_for_display
from reconciler.ui.formatting import Json
from reconciler.ui.view_models import AlarmCard

NAVIGATION_PAGES = (
    "Services",
    "Deploys",
    "Sources",
    "Nodes",
    "Volumes",
    "Tasks",
    "Routes",
    "Logs",
    "Events",
    "Settings",
)
MAX_OVERVIEW_SERVICES = 24
"""The number of services on the overview; unhealthy services come first."""
MAX_OVERVIEW_CHANGES = 6
"""The number of recent changes on the overview."""

templates = Environment(
    loader=FileSystemLoader(Path(__file__).parent / "templates"),
    autoescape=True,
    undefined=StrictUndefined,
    trim_blocks=True,
    lstrip_blocks=True,
)
templates.tests["allowed"] = action_buttons.is_action_allowed
templates.filters.update(
    tag=formatting.image_tag,
    size=formatting.format_size,
    span=formatting.format_time_span,
    listed=formatting.join_names,
    revision_label=formatting.revision_label,
    numbered=formatting.format_count,
    whole=formatting.prevent_line_breaks_at_hyphens,
    file=assets.asset_url,
)


def render_page(state: Json, path: str, query: dict[str, str], **extra_context: Any) -> str | None:
    """Render the page at `path`, or return None if there is no such page.

    `state` holds the API's responses (`api_client.py`). `extra_context` holds the theme and the
    notice at the top of the page.
    """
    problems, previews = view_models.build_alarm_cards(state), query.get("previews") == "1"
    match path.strip("/").split("/"):
        case [""]:
            name, context = "index", _overview_context(state, problems, previews=previews)
        case ["services"]:
            name, context = "services", _services_context(state, query.get("q"))
        case ["services", item] if item in {service["name"] for service in state["services"]}:
            name, context = (
                "service",
                _service_context(state, item, problems, query.get("range", "")),
            )
        case ["deploys"]:
            rows = [
                {**view_models.add_deploy_display_fields(item), "at": item["started_at"]}
                for item in state["deploys"]
            ]
            name, context = (
                "deploys",
                {"days": _group_by_day([row for row in rows if previews or not row["preview"]])},
            )
        case ["deploys", item] if deploy := view_models.find_deploy(state["deploys"], item):
            name, context = "deploy", _deploy_context(state, deploy["id"], problems)
        case ["sources"]:
            rows = sorted(
                (_source_row(state, item) for item in state["sources"]),
                key=lambda item: item["status"] == "synced",
            )
            name, context = "sources", {"source_rows": rows}
        case ["nodes"]:
            rows = [
                _node_row(state, item, problems)
                for item in action_buttons.build_node_memory_bars(state)
            ]
            name, context = (
                "nodes",
                {"machines": rows, "failover": action_buttons.describe_fault_tolerance(state)},
            )
        case ["volumes"]:
            rows = [_volume_row(state, item) for item in state["kept"]]
            name, context = (
                "volumes",
                {
                    "time_range": view_models.EventHistoryTimeAxis(state["now"], 168),
                    "volume_rows": rows,
                },
            )
        case ["tasks"]:
            rows = sorted(
                (_task_row(state, item) for item in state["tasks"]),
                key=lambda item: not item["failed"],
            )
            name, context = (
                "tasks",
                {
                    "time_range": view_models.EventHistoryTimeAxis(state["now"], 24),
                    "task_rows": rows,
                },
            )
        case ["routes"]:
            name, context = "routes", {"hosts": view_models.build_host_rows(state)}
        case ["events"]:
            name, context = "events", _events_context(state, previews=previews)
        case ["audit"]:
            name, context = "audit", _audit_context(state["audit"])
        case ["missing"]:
            name, context = "not_found", {}
        case _ if detail := state.get("detail"):
            name, context = detail
        case _:
            return None
    return _render_template(
        name, state, path, problems, context | extra_context | {"show_previews": previews}
    )


def compile_templates() -> None:
    """Compile all templates ahead of time; this takes longer than rendering the first page."""
    for name in templates.list_templates():
        templates.get_template(name)


def render_login_page(cluster: str, *, error_message: str, theme: str, provider_host: str) -> str:
    """Render the login page, which reveals only the cluster's name.

    `provider_host` is the host of the single sign-on provider, if there is one.
    """
    return templates.get_template("login.html").render(
        cluster=cluster,
        refused=error_message,
        theme=theme,
        now="",
        top_alarm=None,
        by=provider_host,
    )


def render_message_page(
    title: str, cluster: str, message: str, *, theme: str, refresh_s: int = 0
) -> str:
    """Render a page with only a message.

    If `refresh_s` is set, it reloads after that many seconds.
    """
    return templates.get_template("message.html").render(
        cluster=cluster,
        title=title,
        message=message,
        theme=theme,
        refresh_s=refresh_s,
        now="",
        top_alarm=None,
    )


def _render_template(
    name: str, state: Json, path: str, problems: list[AlarmCard], context: Json
) -> str:
    now = state["now"]
    worst = problems[0] if problems and problems[0].icon == "bad" else None
    layout_context = {
        "path": path,
        "section": path.strip("/").split("/")[0],
        "pages": NAVIGATION_PAGES,
        "nav_icons": view_models.alarm_icons_for_navigation_bar(problems),
        "top_alarm": worst,
        "other_alarms": problems[worst is not None :],
        "is_outage": worst is not None and worst.rank == view_models.RANK_OUTAGE,
        "busy": bool(state["running"]),
        "theme": "",
        "refused": None,
        "rehearsal": None,
        "ago": lambda at: formatting.format_relative_time(at, now),
        "clock": lambda at: formatting.format_time_or_date(at, now),
        "day": lambda at: formatting.format_day(at, now),
        "since": lambda at: formatting.format_time_span(formatting.seconds_between(at, now)),
    }
    return templates.get_template(f"{name}.html").render(state | layout_context | context)


def _overview_context(state: Json, problems: list[AlarmCard], *, previews: bool) -> Json:
    running = {item["id"] for item in state["running"]}
    deploys = [
        view_models.add_deploy_display_fields(deploy)
        for deploy in state["deploys"]
        if deploy["id"] in running
    ]
    recent_changes = [
        change
        for number, change in enumerate(changes_for_display(state, previews=previews))
        if number < MAX_OVERVIEW_CHANGES or change["status"] == "running"
    ]
    unseen_count = next(
        (n for n, item in enumerate(recent_changes) if item["at"] < state["seen"]),
        len(recent_changes),
    )
    timestamps = [
        *(item["at"] for item in recent_changes[:4]),
        *(item.since for item in problems[:1]),
    ]
    return {
        "hidden_previews": {
            name
            for change in state["changes"]
            if change["preview"] and not previews
            for name in change["services"]
        },
        "all_synced": bool(state["sources"])
        and not state["hotfixes"]
        and all(
            source["status"] == "synced" and "out_of_sync" not in source
            for source in state["sources"]
        ),
        "recent_changes": recent_changes,
        "new_changes": recent_changes[:unseen_count],
        "seen_at": unseen_count,
        "machines": action_buttons.build_node_memory_bars(state),
        "failover": action_buttons.describe_fault_tolerance(state),
        "time_range": view_models.shortest_history_axis_for(state["now"], timestamps),
        "running": [
            {
                **item,
                "progress": f"building {formatting.join_names(item['building'])}"
                if item["building"]
                else view_models.summarize_deploy_progress(
                    view_models.build_deploy_timeline(state, item)
                ),
            }
            for item in deploys
            if previews or not item["preview"]
        ],
        "service_rows": sorted(
            state["services"],
            key=lambda item: item["replicas"]["healthy"] >= item["replicas"]["desired"],
        )[:MAX_OVERVIEW_SERVICES],
    }


def _services_context(state: Json, search: str | None) -> Json:
    """Build the context of the service list. `search` is None without a search, and "" for an empty
    search box.
    """
    groups = [
        group
        for group in view_models.group_services_by_deploy(state)
        if view_models.service_group_matches_search(group, search or "")
    ]
    return {
        "tree": groups,
        "search": search,
        "held": view_models.services_waiting_for_volume(state),
    }


def _service_context(state: Json, name: str, problems: list[AlarmCard], time_range: str) -> Json:
    service = state["service"]
    hosts = {item["host"] for item in state["routes"] if item["service"] == name}
    return {
        "buttons": action_buttons.build_service_action_buttons(state, service),
        "can_exec": action_buttons.can_exec_in_service(name, state["user"]),
        "log": state["log"],
        "deploy": view_models.index_deploys_by_revision(state).get((name, service["revision"])),
        "by_id": {
            item["id"]: view_models.add_deploy_display_fields(item) for item in state["deploys"]
        },
        "related_alarms": [
            item for item in problems if name in item.subjects and item.icon != "intentional"
        ],
        "service_routes": [
            item for item in view_models.build_route_rows(state) if item["service"] == name
        ],
        "volume_rows": [item for item in state["volumes"] if name in item["services"]],
        "alloc_nodes": {item["id"]: item["node"] for item in service["allocations"]},
        "metrics": charts.build_service_metric_charts(
            state["day"], service, hosts, state["now"], time_range
        ),
    }


def _deploy_context(state: Json, ident: str, problems: list[AlarmCard]) -> Json:
    deploy = view_models.add_deploy_display_fields(
        next(item for item in state["deploys"] if item["id"] == ident)
    )
    deploy_alarm = next(
        (item for item in problems if item.commit and item.commit == deploy["commit"]), None
    )
    return {
        "deploy": deploy,
        "progress": view_models.build_deploy_timeline(state, deploy),
        "buttons": action_buttons.build_deploy_action_buttons(deploy),
        "deploy_alarm": deploy_alarm,
        "plan": view_models.list_planned_changes(state.get("plan"), deploy),
    }


def _sync_status(source: Json) -> tuple[str, str, str]:
    """Return the status icon, summary sentence and advice to show for a git source, naming any
    workloads that are out of sync with it.
    """
    names = ", ".join(f"{row['name']} ({row['reason']})" for row in source.get("out_of_sync", ()))
    sign, sentence, advice = view_models.SOURCE_STATUS_DISPLAY[source["status"]]
    if source["status"] == "waiting" and "tags" in source and "tag" not in source:
        sentence = "Pending."
    if not names:
        return sign, sentence, advice
    if source["status"] == "synced" or (source["status"] == "held" and "hold" in source):
        return "warn", f"Out of sync: {names}.", ""
    return sign, f"{sentence} Out of sync: {names}.", advice


def _source_row(state: Json, source: Json) -> Json:
    commits = [
        {
            **view_models.add_deploy_display_fields(item),
            "runs": item["origin"]["commit"] == source["applied"]
            and ("out_of_sync" not in source or bool(source.get("hold", {}).get("commit"))),
        }
        for item in state["deploys"]
        if item["origin"]["source"] == source["name"]
    ]
    is_failure_listed = any(
        item["failed"] and item["origin"]["commit"] == source["head"] for item in commits
    )
    return {
        **source,
        "commits": commits,
        "buttons": action_buttons.build_source_action_buttons(source),
        "gate_phrases": release_gates.summarize_gates(source),
        "waiting": release_gates.build_waiting_commit(
            source, state.get("waiting_plans", {}).get(source["name"])
        ),
        "why": ""
        if is_failure_listed
        or not source["reason"]
        or (source["status"] == "gated" and "gated" in source)  # listed gate by gate instead
        else formatting.capitalize_and_add_period(source["reason"]),
        "sync_status": _sync_status(source),
        "fixes": [item for item in state["hotfixes"] if item["source"] == source["name"]],
    }


def _node_row(state: Json, node: Json, problems: list[AlarmCard]) -> Json:
    return {
        **node,
        "lost": action_buttons.describe_node_loss(state, node),
        "buttons": action_buttons.build_node_action_buttons(state, node),
        "related_alarms": [
            problem
            for problem in problems
            if problem.icon == "bad" and problem.link[0] == f"/nodes#{node['name']}"
        ],
    }


def _volume_row(state: Json, volume: Json) -> Json:
    verified_times = [
        backup["verified"]
        for backup in volume["backups"]
        if backup["verified"] and not backup["fault"]
    ]
    restores = [
        change
        for change in changes_for_display(state, previews=True)
        if (change["kind"], change["subject"], change["status"])
        == ("restore", volume["name"], "done")
    ]
    return {
        **volume,
        "full": 100 * (volume["used"] or 0) / volume["size"] if volume["size"] else 0,
        "restored": restores[0] if restores else None,
        "verified_at": max(verified_times, default=""),
        "buttons": action_buttons.build_volume_action_buttons(volume, state["now"]),
    }


def _task_row(state: Json, task: Json) -> Json:
    last_run = task["last"]
    marks = [
        (run["started_at"], "bad" if run["status"] == "failed" else "ok")
        for run in state["runs"]
        if run["name"] == task["name"]
    ]
    return {
        **task,
        "words": view_models.describe_schedule(task),
        "marks": marks,
        "buttons": action_buttons.build_task_action_buttons(task),
        "failed": bool(last_run and last_run["status"] == "failed"),
        "took": formatting.seconds_between(last_run["started_at"], last_run["ended_at"])
        if last_run and last_run["ended_at"]
        else None,
    }


def _events_context(state: Json, *, previews: bool) -> Json:
    timeline = view_models.build_event_history(state, previews=previews)
    past_state = state.get("then") or {**state, "at": state["now"]}
    last = state["index"]
    first = min((item["index"] for item in state["events"]), default=last)
    marks = [
        (round(100 * (item["index"] - first) / (last - first or 1), 2), item["sign"])
        for item in timeline
        if item["index"] >= first
    ]
    return {
        "then": past_state,
        "days": _group_by_day(timeline),
        "first": first,
        "marks": marks,
        "diff": view_models.diff_cluster_states(past_state, state),
    }


def _audit_context(audit_log: Json | None) -> Json:
    """Build the audit page's context: calls newest first, described as in `mill audit`."""
    if audit_log is None:
        return {"calls": None, "missing": {}}
    calls = [
        {
            **call,
            "succeeded": 0 < call["status"] < 400,
            "result": f"rejected ({call['status']})" if call["status"] else "client disconnected",
            "about": ": ".join(
                dict.fromkeys(
                    part
                    for part in (call["name"], ", ".join(call["services"]), call["detail"])
                    if part
                )
            ),
        }
        for call in reversed(audit_log["calls"])
    ]
    return {"calls": _group_by_day(calls), "missing": audit_log["missing"]}


def _group_by_day(rows: list[Json]) -> list[tuple[str, list[Json]]]:
    """Group consecutive rows by day, each group with the timestamp of its first row."""
    days = (list(day_rows) for _, day_rows in groupby(rows, key=lambda row: row["at"][:10]))
    return [(day_rows[0]["at"], day_rows) for day_rows in days]

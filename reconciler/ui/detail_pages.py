"""Loads the pages for logs, manifests, a node's containers, task runs and settings.

Every request goes to the API with the viewer's token, so the API decides what a page may show.
"""

from __future__ import annotations

import shlex
from typing import NamedTuple

from reconciler.api.server.handlers.logs import MAX_NAMES
from reconciler.ui import settings_pages
from reconciler.ui.api_client import ApiResponseError, InProcessApiClient
from reconciler.ui.formatting import Json, seconds_between
from reconciler.ui.log_search import LogSearchResult, search_logs

LOG_FILTERS = ("grep", "since", "until")


class DetailPage(NamedTuple):
    """A detail page of the web UI that is ready to render: its template's name and the template's
    variables.
    """

    template: str
    context: Json


async def load_detail_page(
    api: InProcessApiClient, cluster: Json, path: str, query: dict[str, str], *, live: bool
) -> DetailPage | None:
    """Load the template and data of the logs, manifest, node, task or settings page at `path`.
    Return None for any other path.

    `cluster` is the state that all pages share. `live`: the browser already shows the page.
    """
    match path.strip("/").split("/"):
        case ["logs"]:
            return DetailPage("logs", await _load_logs(api, cluster, query, live=live))
        case ["services", name, "manifest"] if service := _find_by_name(cluster["services"], name):
            return DetailPage("manifest", await _load_manifest(api, cluster, service))
        case ["nodes", name] if node := _find_by_name(cluster["nodes"], name):
            return DetailPage("node", _node_context(cluster, node))
        case ["tasks", name]:
            return await _load_task_or_run(api, name)
        case ["settings"] | ["settings", "secrets"]:
            return DetailPage("secrets", await settings_pages.load_secrets(api, cluster))
        case ["settings", "tokens"]:
            return DetailPage("tokens", await settings_pages.load_tokens(api, cluster))
        case ["settings", "notifications"]:
            return DetailPage("notifications", await settings_pages.load_notifications(api))
        case _:
            return None


def _find_by_name(rows: list[Json], name: str) -> Json | None:
    return next((row for row in rows if row["name"] == name), None)


async def _load_logs(
    api: InProcessApiClient, cluster: Json, query: dict[str, str], *, live: bool
) -> Json:
    services = [service["name"] for service in cluster["services"]]
    names = query.get("name", "").replace(",", " ").split()
    if not names and len(services) <= MAX_NAMES:
        names = services
    filters = {
        key: value
        for key in LOG_FILTERS
        if (value := query.get(key, "") if key == "grep" else query.get(key, "").strip())
    }
    argv = ["mill", "logs", *names]
    for key, value in filters.items():
        argv += [f"--{key}", value]
    # A live update only refreshes the navigation bar: results stay until the next search.
    result = await search_logs(api, names, filters) if names and not live else LogSearchResult()
    return {
        "form": {key: query.get(key, "") for key in ("name", *LOG_FILTERS)},
        "names": names,
        "filtered": bool(filters),
        "result": result,
        "command": shlex.join(argv),
    }


async def _load_manifest(api: InProcessApiClient, cluster: Json, service: Json) -> Json:
    name = service["name"]
    path = f"/v1/services/{name}/manifest"
    try:
        manifest = await api.get(path)
    except ApiResponseError as error:
        if error.status != 404:
            raise
        # The leader runs an older version without this call, so use this node's own state.
        manifest = await api.get(path, stale="ok")
    hotfix = next((row for row in cluster["hotfixes"] if row["service"] == name), None)
    return {
        "service": service,
        "settings": manifest["settings"],
        "hotfix": hotfix,
        "source": _find_by_name(cluster["sources"], service["owner"]),
    }


def _node_context(cluster: Json, node: Json) -> Json:
    containers = [
        {**alloc, "service": service["name"], "live": service["revision"]}
        for service in cluster["services"]
        for alloc in service["allocations"]
        if alloc["node"] == node["name"]
    ]
    return {
        "machine": node,
        "containers": containers,
        "node_runs": [
            _with_duration(run)
            for run in cluster["runs"]
            if run["node"] == node["name"] and not run["ended_at"]
        ],
    }


async def _load_task_or_run(api: InProcessApiClient, name: str) -> DetailPage | None:
    try:
        record = await api.get(f"/v1/tasks/{name}")
    except ApiResponseError as error:
        if error.status != 404:
            raise
        return None
    if "runs" in record:
        return DetailPage(
            "task", {"task": record, "task_runs": [_with_duration(run) for run in record["runs"]]}
        )
    return DetailPage(
        "run", {"run": _with_duration(record), "result": await search_logs(api, [record["id"]], {})}
    )


def _with_duration(run: Json) -> Json:
    has_both = run["started_at"] and run["ended_at"]
    return {
        **run,
        "duration_s": seconds_between(run["started_at"], run["ended_at"]) if has_both else None,
    }

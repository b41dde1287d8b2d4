"""The pages show every field of the rows that the CLI prints, or this file says why not."""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import suppress
from itertools import product
from types import NoneType, UnionType
from typing import Any, Literal, Union, get_args, get_origin, get_type_hints

import msgspec
import pytest
from msgspec import UNSET, UnsetType
from msgspec.structs import replace

from reconciler.api.calls import Call
from reconciler.api.types import alarms, rows, sources, tokens, volumes
from reconciler.ui import pages, rendering
from reconciler.ui.alarm_cards import build_alarm_cards
from reconciler.ui.api_client import ApiResponseError, InProcessApiClient
from reconciler.ui.cluster_snapshot import fetch_cluster_snapshot
from reconciler.ui.page import PageRequest
from reconciler.ui.waiting_commit_plans import WaitingCommitPlanCache
from tests.api.admission_cluster import (  # noqa: F401
    MODULE_EVENT_LOOP,
    AdmissionCluster,
    admission_cluster,
    parser_pool,
)
from tests.api.cluster import TOKENS, ApiTestCluster
from tests.ui.sample_cluster import SampleCluster

pytestmark = pytest.mark.slow

PAGES: dict[type[msgspec.Struct], str] = {
    rows.NodeRow: "/nodes/node-1 /nodes /nodes/node-3",
    rows.NodeForecastRow: "/nodes",
    rows.ServiceRow: "/services/site /services /",
    rows.ServiceResponse: "/services/site",
    rows.AllocationRow: "/nodes/node-2 /services/site",
    rows.RevisionRow: "/services/site",
    rows.RouteRow: "/routes",
    rows.PublishedPortRow: "/routes",
    rows.HostCertificateRow: "/routes",
    rows.TaskRow: "/tasks /tasks/stock",
    rows.TaskRunRow: "/tasks/{run} /tasks/stock /tasks",
    rows.DeployRecord: "/deploys/{deploy} /deploys/{live} /deploys /",
    rows.SecretListEntry: "/settings/secrets",
    sources.SourceRow: "/sources/website /sources/shop /",
    volumes.VolumeRow: "/volumes /",
    volumes.VolumeResponse: "/volumes",
    volumes.VolumeBackupRow: "/volumes",
    volumes.VolumeCopyRow: "/volumes",
    alarms.AlarmRow: "/alarms /",
    alarms.SilenceRow: "/alarms",
    alarms.AlarmReceiverRow: "/settings/notifications",
    tokens.TokenRow: "/settings/tokens",
    tokens.AuditRow: "/audit",
}
"""The pages on which a user looks for each kind of row."""

_DIGEST = "The Manifest tab and the deploy name the image; a digest is for scripts."
_DRIFT = "Its hotfix note or alarm says what differs."
_INTERNAL_ADDRESS = "A browser cannot reach a container's address."
OMITTED: dict[type, dict[str, str]] = {
    rows.NodeRow: {
        "id name": "They are equal, and select the page that shows them.",
        "allocations": "The pages list the containers instead of counting them.",
        "in_use": "The node's page reads the same numbers from `mill top`'s call.",
    },
    rows.ServiceRow: {
        "digest": _DIGEST,
        "diverged": _DRIFT,
        "release": "The page links to the deploy of the live revision.",
    },
    rows.ServiceResponse: {
        "ended": "`stopped` has the last of each replica, and Logs searches the others.",
        "port strategy": "The Manifest tab has them.",
        "routes": "The page shows the same rows from the list of routes.",
    },
    rows.AllocationRow: {
        "address": _INTERNAL_ADDRESS,
        "ended_at ended_by": "Only stopped allocations have them, under Recently stopped.",
        "exit_code": "`reason` has it.",
    },
    rows.RevisionRow: {"digest": _DIGEST},
    rows.RouteRow: {"address": "It needs a Host header, so it is no link."},
    rows.TaskRow: {
        "digest revision": "A task has no revisions to choose from.",
        "diverged": _DRIFT,
    },
    rows.TaskRunRow: {
        "address": _INTERNAL_ADDRESS,
        "due": "`mill tasks` shows only the start too.",
        "piped": "It only tells a client how to attach.",
    },
    rows.DeployRecord: {
        "build build_failed failed_for": "They select the failed step, which `reason` describes.",
        "still_down unaffected watched_requests": "They qualify another field, and appear with it.",
    },
    sources.SourceRow: {
        "applied applied_tag conditions next_step urls watch_until": "Its stage in the pipeline "
        "shows the same facts.",
        "auth auth_except": "Routes shows the protection of each route.",
        "environment_host forge hosts images no_rewrites object_format path poll previews "
        "privileged require_signed secret_ref secrets services variables": "They are settings, "
        "which no page edits. `mill git show` and the cluster file have them.",
        "rewritten_at": "It appears with `rewritten`.",
    },
    volumes.VolumeRow: {
        "folder quota": "They matter only in a shell on the node.",
        "tried": "The list of backups says which were verified.",
    },
    volumes.VolumeResponse: {
        "copy_warning": "No form restores another volume's backup.",
        "restore_warnings": "Each backup's form has its own.",
    },
    alarms.AlarmRow: {
        "severity": "`priority` refines it, and selects the icon and the order.",
        "silenced_until": "`silences` has the end of each silence.",
    },
    tokens.TokenRow: {"project": "`services` names the project."},
    tokens.AuditRow: {
        "method path": "`what` says the same in words.",
        "deploy node": "`services` says what the deploy changed, whichever node recorded it.",
    },
}
"""The fields that no page shows, with the reason."""

MISSING_ROWS: dict[type, str] = {
    rows.RouteList: "ports",
    rows.SecretList: "secrets",
    volumes.VolumeResponse: "copies",
    alarms.AlarmList: "receivers",
    tokens.AuditList: "calls",
}
TIMES = "2023-11-15T01:02:03.000Z", "2023-11-14T04:05:06.000Z"
"""Values that suit every string, whether or not it is a time."""


def list_values(kind: Any) -> list[Any]:
    """Return at least two values of a type."""
    arguments = [item for item in get_args(kind) if item not in (UnsetType, NoneType, ...)]
    origin = get_origin(kind)
    if origin is Literal:
        return [*arguments]
    if origin in (Union, UnionType):
        return list_values(arguments[0])
    if origin is dict:
        return [{TIMES[0]: value} for value in list_values(arguments[1])]
    if origin is tuple and ... not in get_args(kind):
        return list(zip(*map(list_values, arguments), strict=False))
    if origin in (tuple, list):
        return [(value,) for value in list_values(arguments[0])]
    if issubclass(kind, msgspec.Struct):
        fields = {name: list_values(hint) for name, hint in get_type_hints(kind).items()}
        return [kind(**{name: values[i] for name, values in fields.items()}) for i in (0, -1)]
    return {str: [*TIMES], bool: [True, False], int: [7, 3 << 30], float: [7.0, 3.0]}[kind]


CONDITIONS: dict[type, list[dict[str, Any]]] = {
    rows.NodeForecastRow: [{"stranded": {}, "is_needed_for_quorum": False}],
    rows.ServiceRow: [{"replicas": rows.ReplicaCounts(0, 0)}],
    rows.RouteRow: [{"protection": ("auth",)}, {"certificate": "own"}],
    rows.HostCertificateRow: [{"error": "refused"}, {"ends": UNSET}],
    rows.TaskRow: [{"missed": 1}],
    rows.DeployRecord: [{"outcome": "running", "building": ("site",)}],
    volumes.VolumeRow: [{"status": "moving", "used": 1}, {"next_backup": None}],
    volumes.VolumeResponse: [
        {"job": volumes.VolumeJobRow(kind="backup", since="2023-11-15T00:00:00Z", ended=None)},
    ],
    tokens.TokenRow: [
        {"role": "join"},
        {"created_by": "ada"},
        {"grants": tuple(list_values(tokens.GrantRow)[:1])},
    ],
}
"""The values of other fields with which a page shows a field."""


def map_rows(value: Any, change: Callable[[Any], Any]) -> Any:
    if isinstance(value, tuple):
        return tuple(map_rows(item, change) for item in value)
    if not isinstance(value, msgspec.Struct):
        return value
    fields = {name: map_rows(getattr(value, name), change) for name in value.__struct_fields__}
    return change(replace(value, **fields))


class EditedApi(InProcessApiClient):
    """Makes each call once, and repeats its response with `values` in each row of `kind`."""

    def __init__(self, cluster: ApiTestCluster) -> None:
        app = cluster.nodes[0].server.api.handle_asgi_connection
        super().__init__(app, TOKENS["admin"], ("127.0.0.1", 0))
        self.kind: type = NoneType
        self.values: dict[str, Any] = {}
        self._now_ms = cluster.clock.wall_ms()
        self._responses: dict[str, Any] = {}
        self._kinds: dict[str, set[type]] = {}

    async def call[R: msgspec.Struct](self, call: Call[R]) -> R:
        key = repr(call)
        if key not in self._responses:
            kinds = self._kinds[key] = set()
            response = map_rows(await super().call(call), add_missing_rows)
            self._responses[key] = map_rows(response, lambda row: kinds.add(type(row)) or row)
        if not any(issubclass(kind, self.kind) for kind in self._kinds[key]):
            return self._responses[key]
        return map_rows(
            self._responses[key],
            lambda row: replace(row, **self.values) if isinstance(row, self.kind) else row,
        )

    async def render(self, path: str, values: dict[str, Any]) -> str:
        """Return what a page shows, or "" if the values contradict the rest of the cluster."""
        self.values = values
        request = PageRequest(path, {}, live=True)
        with suppress(LookupError, ApiResponseError):
            state = await fetch_cluster_snapshot(self, self._now_ms, path, lambda _: True)
            cards = build_alarm_cards(state)
            if page := await pages.load_page(self, state, cards, request, WaitingCommitPlanCache()):
                html = rendering.render_page(
                    page, state, cards, request, theme="", form_result=None, rehearsal=None
                )
                return re.sub(r'<input type="hidden".*?>', "", html.partition("<main")[2])
        return ""


def add_missing_rows(row: Any) -> Any:
    """Fill the lists for which the sample cluster has no row."""
    name = MISSING_ROWS.get(type(row))
    return replace(row, **{name: list_values(get_type_hints(type(row))[name])[-1]}) if name else row


async def is_shown(api: EditedApi, paths: list[str], field: str) -> bool:
    """Return whether a field's value changes a page, alone or under one of its row's CONDITIONS."""
    hints = get_type_hints(api.kind)
    others = [{}, *CONDITIONS.get(api.kind, ())]
    for other, path in product(others, paths):
        seen = {await api.render(path, other)}
        for value in list_values(hints[field]):
            seen.add(await api.render(path, other | {field: value}))
            if len(seen - {""}) > 1:
                return True
    return False


@MODULE_EVENT_LOOP
async def test_each_field_of_each_row_is_shown_or_omitted_for_a_reason(
    admission_cluster: AdmissionCluster,  # noqa: F811
    subtests: pytest.Subtests,
) -> None:
    cluster = admission_cluster.cluster
    sample = SampleCluster(cluster)
    await sample.populate()
    live = cluster.nodes[0].state.live_revision("site").deploy
    deploy = await sample.deploy(("site",), "website", "Break", finish=False, site="3")
    await sample.fail_deploy(deploy, "site")
    await sample.run_task("stock", code=3)
    await sample.fail_node("node-3")
    await cluster.client().put("/v1/alarms/node/silence", json={"for": "1h"})
    run = (await cluster.client().get("/v1/tasks/stock")).json()["last"]["id"]
    api = EditedApi(cluster)
    for api.kind, paths in PAGES.items():
        urls = paths.format(deploy=deploy, live=live, run=run).split()
        fields = api.kind.__annotations__.keys() - {"index", "stale"}
        omitted = {name for name in fields if not await is_shown(api, urls, name)}
        with subtests.test(row=api.kind.__name__):
            excused = {name for names in OMITTED.get(api.kind, ()) for name in names.split()}
            assert omitted == excused, "show the field, add its CONDITIONS, or give a reason"

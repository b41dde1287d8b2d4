"""No plan is made for a deploy that takes a reserved host, has no node or exceeds a limit."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from reconciler.errors import Conflict, Unprocessable
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Preview, Secret, UiSettings
from reconciler.language.spec import EnvVar, LogExportSpec, Manifest, Route, SecretRef, Volume
from reconciler.plan.capacity import choose_preview_volume_node
from reconciler.plan.deploy_plan import InsufficientCapacityError
from reconciler.plan.log_exports import MAX_LOG_EXPORTS, diff_log_exports
from reconciler.plan.preview_names import find_previews_in_the_way
from tests.plan.cluster import GIB, make_service, make_three_node_cluster

SHARED = Volume(name="files", path="/files", size_bytes=GIB, shared=True)


def test_service_cannot_take_the_host_of_the_web_ui() -> None:
    cluster = make_three_node_cluster()
    cluster.state = replace(cluster.state, ui_settings=UiSettings(host="mill.test"))
    with pytest.raises(Conflict, match="already used by the web UI"):
        cluster.plan(make_service("web", routes=(Route(host="mill.test", path="/login"),)))


def test_services_that_share_a_volume_need_a_common_node() -> None:
    services = [make_service(f"web-{n}", volumes=(SHARED,), nodes=(f"node-{n}",)) for n in (1, 2)]
    with pytest.raises(Conflict, match="web-1, web-2: they share a volume"):
        make_three_node_cluster().plan(*services)


def test_data_of_a_preview_is_not_copied_to_a_full_node() -> None:
    state = make_three_node_cluster().state
    manifest = Manifest(services=(make_service("db", volumes=(SHARED,)),))
    free_bytes = dict.fromkeys(state.nodes, GIB - 1)
    with pytest.raises(InsufficientCapacityError) as raised:
        choose_preview_volume_node(state, "shop-v2", manifest, GIB, free_bytes)
    assert "the preview then starts automatically" in raised.value.hint
    free_bytes["node-2"] = GIB
    assert choose_preview_volume_node(state, "shop-v2", manifest, GIB, free_bytes) == "node-2"


def test_log_exports_are_limited() -> None:
    exports = [
        LogExportSpec(name=f"logs-{n}", url="https://logs.test") for n in range(MAX_LOG_EXPORTS + 1)
    ]
    options = {"owner": "shop", "prune": False, "project": "", "remove": ()}
    assert len(diff_log_exports(exports[1:], State(), **options)) == MAX_LOG_EXPORTS
    with pytest.raises(Conflict, match=f"can have at most {MAX_LOG_EXPORTS}"):
        diff_log_exports(exports, State(), **options)


def test_production_cannot_use_a_secret_that_is_deleted_with_a_preview() -> None:
    secret = Secret("key-shop-v2", (), source="shop-v2")
    preview = Preview(parent_source="shop", ref="refs/heads/v2", slug="v2")
    state = State(secrets={secret.name: secret}, preview_sources={"shop-v2": preview})
    reader = make_service("web", env=(EnvVar("KEY", (SecretRef(secret.name),)),))
    with pytest.raises(Unprocessable, match="it is deleted with preview shop-v2"):
        find_previews_in_the_way([reader], (), state)

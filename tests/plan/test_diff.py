"""Service diffs, computed against states built by the real state machine."""

from __future__ import annotations

import msgspec
import pytest
from msgspec.structs import replace

from reconciler.fsm.state_records import FieldChange, PinnedSecretVersion
from reconciler.language.spec import EnvVar, HealthCheckSpec, ListenPortSpec, LiteralTextPart
from reconciler.plan.deploy_plan import make_deploy_plan
from reconciler.plan.diff import (
    DesiredService,
    OwnershipConflictError,
    RouteConflictError,
    diff_services,
    outdated_secret_warnings,
)
from tests.plan.cluster import (
    fake_digest,
    make_routes,
    make_secret_env,
    make_service,
    make_three_node_cluster,
)


def actions_by_service(plan) -> dict[str, str]:
    return {service_diff.service: service_diff.action for service_diff in plan.diffs}


def test_new_service_is_created_at_revision_one():
    [service_diff] = make_three_node_cluster().plan(make_service("web")).diffs
    assert (service_diff.action, service_diff.from_revision, service_diff.to_revision) == (
        "create",
        0,
        1,
    )
    assert service_diff.changes == ()


def test_same_manifest_changes_nothing():
    cluster = make_three_node_cluster()
    cluster.deploy(make_service("web"), make_service("api"))
    plan = cluster.plan(make_service("web"), make_service("api"))
    assert actions_by_service(plan) == {"api": "unchanged", "web": "unchanged"}
    assert plan.changes == ()


def test_stop_timeout_that_was_not_stated_is_shown_as_the_default():
    cluster = make_three_node_cluster()
    cluster.deploy(make_service("web"))
    [service_diff] = cluster.plan(make_service("web", stop_timeout_ms=20_000)).diffs
    assert service_diff.changes == (FieldChange("stop_timeout", "default", "20s"),)


def test_changed_field_shows_old_and_new_value():
    cluster = make_three_node_cluster()
    cluster.deploy(make_service("web", replicas=2, memory_bytes=512_000_000))
    plan = cluster.plan(
        make_service(
            "web", replicas=3, memory_bytes=1 << 30, health=HealthCheckSpec(kind="http", path="/up")
        )
    )
    assert plan.diffs[0].changes == (
        FieldChange("replicas", "2", "3"),
        FieldChange("memory", "512M", "1Gi"),
        FieldChange("health", "tcp", "path /up"),
    )


def test_moved_tag_is_an_image_update():
    cluster = make_three_node_cluster()
    web = make_service("web")
    cluster.deploy(web)
    [service_diff] = cluster.plan(web, build=2).diffs
    assert service_diff.action == "update"
    assert not service_diff.keeps_containers
    assert service_diff.changes == (
        FieldChange(
            "image", f"{web.image}@{fake_digest(web)}", f"{web.image}@{fake_digest(web, 2)}"
        ),
    )


def test_secret_appears_in_diff_only_by_name():
    cluster = make_three_node_cluster()
    cluster.set_secret("db.url")
    cluster.deploy(make_service("web", env=(EnvVar("DB", (LiteralTextPart("$${x} plain"),)),)))
    [service_diff] = cluster.plan(make_service("web", env=(make_secret_env("DB", "db.url"),))).diffs
    assert service_diff.changes == (FieldChange("env.DB", '"$$${x} plain"', '"${secret(db.url)}"'),)
    assert service_diff.secrets == (PinnedSecretVersion("db.url", 1),)


def test_truncated_long_values_still_look_different():
    cluster = make_three_node_cluster()
    long = "x" * 5000
    cluster.deploy(make_service("web", env=(EnvVar("A", (LiteralTextPart(long + "1"),)),)))
    [service_diff] = cluster.plan(
        make_service("web", env=(EnvVar("A", (LiteralTextPart(long + "2"),)),))
    ).diffs
    [change] = service_diff.changes
    assert change.old != change.new
    assert len(change.new) < 300


def test_scaling_keeps_containers_and_their_secret_versions():
    cluster = make_three_node_cluster()
    cluster.set_secret("key")
    web = make_service("web", replicas=2, env=(make_secret_env("KEY", "key"),))
    cluster.deploy(web)
    before = cluster.live_alloc_nodes("web")
    cluster.set_secret("key")
    plan = cluster.deploy(replace(web, replicas=3))
    assert plan.diffs[0].keeps_containers
    assert plan.diffs[0].secrets == (PinnedSecretVersion("key", 1),)
    assert any("mill restart web" in warning for warning in plan.warnings)
    assert before.items() <= cluster.live_alloc_nodes("web").items()
    assert len(cluster.live_alloc_nodes("web")) == 3


def test_newer_secret_only_produces_a_warning():
    cluster = make_three_node_cluster()
    cluster.set_secret("key")
    web = make_service("web", env=(make_secret_env("KEY", "key"),))
    cluster.deploy(web)
    assert not list(outdated_secret_warnings(cluster.state))
    cluster.set_secret("key")
    plan = cluster.plan(web)
    assert plan.changes == ()
    assert (
        plan.warnings
        == tuple(dict(outdated_secret_warnings(cluster.state)).values())
        == (
            "web is running with an outdated version of secret key; apply the latest with: mill "
            "restart web",
        )
    )


def test_container_change_pins_latest_secret():
    cluster = make_three_node_cluster()
    cluster.set_secret("key")
    web = make_service("web", env=(make_secret_env("KEY", "key"),))
    cluster.deploy(web)
    cluster.set_secret("key")
    [service_diff] = cluster.plan(replace(web, user="1000")).diffs
    assert service_diff.secrets == (PinnedSecretVersion("key", 2),)


def test_restart_replaces_all_containers_with_same_spec():
    cluster = make_three_node_cluster()
    web = make_service("web", replicas=2)
    cluster.deploy(web)
    before = cluster.live_alloc_nodes("web")
    plan = make_deploy_plan([DesiredService(web, fake_digest(web), restart=True)], cluster.state)
    cluster.execute_plan(plan)
    assert plan.diffs[0].generation == 1
    assert before.keys().isdisjoint(cluster.live_alloc_nodes("web"))
    assert cluster.plan(web).changes == ()


def test_only_prune_removes_services_and_only_those_of_its_owner():
    cluster = make_three_node_cluster()
    cluster.deploy(make_service("web"), make_service("api"))
    cluster.deploy(make_service("site"), owner="repo")
    assert actions_by_service(cluster.plan(make_service("web"))) == {"web": "unchanged"}
    plan = cluster.plan(make_service("web"), prune=True)
    assert actions_by_service(plan) == {"web": "unchanged", "api": "remove"}
    assert actions_by_service(cluster.plan(owner="repo", prune=True)) == {"site": "remove"}


def test_removals_come_last():
    cluster = make_three_node_cluster()
    cluster.deploy(make_service("a"), make_service("z"))
    plan = cluster.plan(make_service("m"), make_service("z", replicas=2), prune=True)
    assert [service_diff.action for service_diff in plan.diffs] == ["create", "update", "remove"]


def test_source_cannot_take_service_of_another_source():
    cluster = make_three_node_cluster()
    cluster.deploy(make_service("web"), owner="first")
    with pytest.raises(OwnershipConflictError, match="web belongs to source first"):
        cluster.plan(make_service("web"), owner="second")


def test_source_adopts_manual_service_without_restart():
    cluster = make_three_node_cluster()
    cluster.deploy(make_service("web"))
    before = cluster.live_alloc_nodes("web")
    plan = cluster.deploy(make_service("web"), owner="repo")
    assert [c.action for c in plan.changes] == ["unchanged"]
    assert cluster.state.services["web"].owner == "repo"
    assert cluster.live_alloc_nodes("web") == before
    assert cluster.plan(make_service("web"), owner="repo").changes == ()


def test_hotfix_marks_service_diverged_and_keeps_owner():
    cluster = make_three_node_cluster()
    cluster.deploy(make_service("web"), owner="repo")
    cluster.deploy(make_service("web", user="hot"))
    record = cluster.state.services["web"]
    assert (record.owner, record.diverged) == ("repo", True)


def test_manual_deploy_of_same_spec_is_not_a_hotfix():
    cluster = make_three_node_cluster()
    cluster.deploy(make_service("web"), owner="repo")
    assert cluster.plan(make_service("web")).changes == ()


def test_commit_that_does_not_change_service_keeps_hotfix():
    cluster = make_three_node_cluster()
    cluster.deploy(make_service("web"), owner="repo")
    cluster.deploy(make_service("web", user="hot"))
    plan = cluster.deploy(make_service("web"), make_service("api"), owner="repo")
    assert actions_by_service(plan) == {"api": "create", "web": "unchanged"}
    assert "web keeps its hotfix: this commit does not change it" in plan.warnings
    assert cluster.state.services["web"].diverged


def test_commit_that_changes_service_ends_hotfix():
    cluster = make_three_node_cluster()
    cluster.deploy(make_service("web"), owner="repo")
    cluster.deploy(make_service("web", user="hot"))
    plan = cluster.deploy(make_service("web", user="committed"), owner="repo")
    assert "this commit replaces the hotfix of web" in plan.warnings
    assert not cluster.state.services["web"].diverged
    assert cluster.deploy(make_service("web", user="next"), owner="repo").warnings == ()


def test_merging_hotfix_into_branch_ends_it_without_restart():
    cluster = make_three_node_cluster()
    cluster.deploy(make_service("web"), owner="repo")
    cluster.deploy(make_service("web", user="hot"))
    before = cluster.live_alloc_nodes("web")
    cluster.deploy(make_service("web", user="hot"), owner="repo")
    assert not cluster.state.services["web"].diverged
    assert cluster.live_alloc_nodes("web") == before


def test_manually_reverted_hotfix_ends_with_next_commit():
    cluster = make_three_node_cluster()
    cluster.deploy(make_service("web"), owner="repo")
    cluster.deploy(make_service("web", user="hot"))
    cluster.deploy(make_service("web"))
    assert cluster.state.services["web"].diverged
    plan = cluster.deploy(make_service("web"), owner="repo")
    assert actions_by_service(plan) == {"web": "unchanged"}
    assert not cluster.state.services["web"].diverged


def test_restart_neither_starts_nor_ends_hotfix():
    cluster = make_three_node_cluster()
    web = make_service("web")
    cluster.deploy(web, owner="repo")
    cluster.execute_plan(
        make_deploy_plan([DesiredService(web, fake_digest(web), restart=True)], cluster.state)
    )
    assert not cluster.state.services["web"].diverged
    hotfix = make_service("web", user="hot")
    cluster.deploy(hotfix)
    cluster.execute_plan(
        make_deploy_plan([DesiredService(hotfix, fake_digest(hotfix), restart=True)], cluster.state)
    )
    assert cluster.state.services["web"].diverged


def test_route_of_another_manifest_conflicts_and_names_its_owner():
    cluster = make_three_node_cluster()
    cluster.deploy(make_service("web", routes=make_routes("app.example.com")), owner="repo")
    with pytest.raises(
        RouteConflictError, match="already used by web, managed by source repo"
    ) as caught:
        cluster.plan(make_service("other", routes=make_routes("app.example.com")))
    assert caught.value.status == 409
    cluster.plan(make_service("other", routes=make_routes("app.example.com", "/api")))


def test_route_can_move_between_services_in_one_deploy():
    cluster = make_three_node_cluster()
    cluster.deploy(make_service("web", routes=make_routes("app.example.com")))
    moved = make_service("other", routes=make_routes("app.example.com"))
    assert actions_by_service(cluster.plan(moved, prune=True)) == {
        "other": "create",
        "web": "remove",
    }
    assert actions_by_service(cluster.plan(moved, make_service("web")))["other"] == "create"


def test_edge_port_of_another_service_conflicts():
    cluster = make_three_node_cluster()
    cluster.deploy(make_service("db", listens=(ListenPortSpec(protocol="tcp", port=5432),)))
    with pytest.raises(RouteConflictError, match="tcp port 5432"):
        cluster.plan(make_service("db2", listens=(ListenPortSpec(protocol="tcp", port=5432),)))


def test_revision_numbers_increase_and_restart_at_one_after_removal():
    cluster = make_three_node_cluster()
    cluster.deploy(make_service("web"))
    cluster.deploy(make_service("web", user="1"))
    [service_diff] = cluster.plan(make_service("web", user="2")).diffs
    assert (service_diff.from_revision, service_diff.to_revision) == (2, 3)
    cluster.deploy(prune=True)
    [recreated] = cluster.plan(make_service("web")).diffs
    assert (recreated.action, recreated.to_revision) == ("create", 1)


def test_diff_is_independent_of_input_order():
    cluster = make_three_node_cluster()
    cluster.deploy(make_service("a"), make_service("b"))
    desired_services = [
        DesiredService(make_service(n, replicas=2), fake_digest(make_service(n)))
        for n in ("a", "b", "c")
    ]
    forward = diff_services(desired_services, cluster.state)
    assert diff_services(reversed(desired_services), cluster.state) == forward


def test_plan_view_matches_api_contract():
    cluster = make_three_node_cluster()
    cluster.deploy(make_service("web", replicas=2))
    plan = cluster.plan(make_service("web", replicas=3))
    view_json = msgspec.to_builtins(plan.view)
    assert set(view_json) == {"services", "warnings", "tasks"}
    [row] = view_json["services"]
    assert list(row) == ["name", "action", "changes", "strategy", "reason", "image", "placements"]
    assert row["changes"] == ({"field": "replicas", "old": "2", "new": "3"},)
    assert row["image"] == f"{make_service('web').image}@{fake_digest(make_service('web'))}"
    assert [p["kept"] for p in row["placements"]] == [True, True, False]
    assert sorted(p["node"] for p in row["placements"]) == ["node-1", "node-2", "node-3"]

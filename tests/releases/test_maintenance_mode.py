"""`mill maintenance` closes one service's routes at once, whatever else happens to the service."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from reconciler.edge.incremental_config import IncrementalEdgeConfig
from reconciler.edge.routing_table import DEFAULT_MAINTENANCE_PAGE, build_edge_routing_table
from reconciler.fsm.state import State
from tests.releases.ordinary_stack import FILES, Fault, Stack, running_stack
from tests.releases.user import User

pytestmark = pytest.mark.slow

NOTICE = "web is in maintenance mode, which ada turned on at 20"


@pytest.fixture
def stack(tmp_path: Path) -> Iterator[Stack]:
    with running_stack(tmp_path) as running:
        yield running


def get_state(stack: Stack) -> State:
    return stack.cluster.processes[stack.cluster.log.leader].node.ledger.state


def list_pages(stack: Stack) -> dict[str, str]:
    """Return the page of each service whose routes have one."""
    return {
        route.service: route.rules.maintenance
        for host in build_edge_routing_table(get_state(stack)).hosts
        for route in host.paths
        if route.rules and route.rules.maintenance
    }


def create_user(stack: Stack, name: str, options: str = "--role deploy") -> User:
    token = stack.reader.read_json(f"mill token create --name {name} {options}")["token"]
    return User(stack.cluster, name, token)


def test_page_appears_during_a_migration_and_outlasts_rollbacks_and_the_leader(
    stack: Stack,
) -> None:
    ada, edge = create_user(stack, "ada"), IncrementalEdgeConfig()
    stack.faults["migrate", "v2"] = Fault("hang")
    stack.faults["web", "v2"] = Fault("crash", after_s=15)
    stack.push("v2", "app")
    stack.wait_until(lambda: stack.has_container("migrate", "v2"), "the migration runs")
    edge.update(get_state(stack))

    result = ada.run("mill maintenance on web --message 'Back at noon'")

    assert (result.code, result.stderr) == (0, "")
    assert all(word in result.stdout for word in ("workers", "watch_errors", "mill forward web"))
    assert list_pages(stack) == {"web": "Back at noon"}
    edge.update(get_state(stack))
    assert edge.table == build_edge_routing_table(get_state(stack))
    assert stack.has_container("migrate", "v2")
    assert stack.user.read_json("mill hotfix list")["hotfixes"] == []

    del stack.faults["migrate", "v2"]
    stack.wait_until(lambda: stack.is_serving("web", "v2"), "v2 serves")
    stack.settle()
    assert not stack.is_serving("web", "v2"), "its watch has rolled it back"
    stack.faults.clear()
    stack.push("v3", "app")
    stack.settle()
    assert stack.is_serving("web", "v3")
    assert NOTICE in stack.user.read("mill git rollback prod")
    stack.cluster.power_off(stack.cluster.log.leader)
    stack.cluster.wait(30)
    assert list_pages(stack) == {"web": "Back at noon"}

    assert "is off" in ada.read("mill maintenance off web")
    assert list_pages(stack) == {}
    assert "maintenance" not in stack.user.read("mill status")


def test_status_web_ui_and_deploys_name_the_user_who_turned_it_on(
    stack: Stack,
) -> None:
    create_user(stack, "ada").read("mill maintenance on web")
    assert list_pages(stack) == {"web": DEFAULT_MAINTENANCE_PAGE}
    stack.user.read("mill maintenance on web --message '<b>Soon</b>'")
    stack.user.read("mill maintenance on web")
    assert list_pages(stack) == {"web": "<pre>&lt;b&gt;Soon&lt;/b&gt;</pre>"}

    assert NOTICE in stack.user.read("mill status --check")
    assert stack.user.read("mill routes").count("the maintenance page") == 1
    for path in ("/", "/services/web", "/sources/prod"):
        assert "maintenance mode. ada turned it on at" in stack.user.open_page(path).text
    assert NOTICE in stack.user.read("mill restart blog")
    stack.push("v2", "app")
    stack.settle()
    deploy = stack.user.read_json("mill deploys")["deploys"][0]["id"]
    assert stack.user.read(f"mill deploy-show {deploy}").count(NOTICE) == 1
    assert "maintenance" not in stack.user.read("mill alarms")


def test_mode_needs_the_rights_of_a_deploy_and_affects_one_environment(tmp_path: Path) -> None:
    with running_stack(tmp_path, gates="--protected") as stack:
        stack.settle()
        ada = create_user(stack, "ada")
        refused = (
            (create_user(stack, "reader", "--role read"), "web-staging", "role"),
            (create_user(stack, "ci", "--role deploy --service blog"), "web-staging", "no access"),
            (ada, "web", "protected"),
        )
        for user, service, reason in refused:
            for mode in ("on", "off"):
                result = user.run(f"mill maintenance {mode} {service}")
                assert result.code != 0
                assert reason in result.stderr
        assert list_pages(stack) == {}

        ada.read("mill maintenance on web-staging")

        assert list(list_pages(stack)) == ["web-staging"]
        assert "maintenance" not in stack.user.read("mill restart web")


def test_requests_without_an_effect_leave_the_way_back_open(stack: Stack) -> None:
    before = get_state(stack).format
    for arguments, reason in (
        ("worker", "no route"),
        ("migrate", "is a task"),
        ("shop", "not found"),
        (f"web --message {'é' * 16_001}", "32 KB"),
        (f"web --message '{'<' * 8_000}'", "32 KB"),
    ):
        result = stack.user.run(f"mill maintenance on {arguments}")
        assert result.code != 0
        assert reason in result.stderr
    stack.user.read("mill maintenance off web")
    assert list_pages(stack) == {}
    assert get_state(stack).format == before < 17


def test_attribute_beside_a_migration_names_the_command(stack: Stack) -> None:
    manifest = FILES["app.mill"].replace('.com" { }', '.com" { maintenance = "Soon" }')
    (stack.checkout / "app.mill").write_text(manifest)
    assert "mill maintenance on" not in stack.run("mill plan").text
    (stack.checkout / "app.mill").write_text(manifest.replace('["migrate"]', '["migrate", "2"]'))
    assert "during migrate; to show a page at once, run: mill maintenance on web" in (
        stack.run("mill plan").text
    )

    stack.user.read("mill maintenance on web")
    assert "mill maintenance on" not in stack.run("mill plan").text
    stack.push("v2")
    stack.settle()
    assert "`maintenance` attribute" in stack.user.run("mill maintenance off web").stderr
    assert list_pages(stack) == {"web": "Soon"}


def test_split_from_another_service_is_named(tmp_path: Path) -> None:
    blog = FILES["blog.mill"].replace('path = "/blog"', 'path = "/blog"; split { web = 10 }')
    with running_stack(tmp_path, files={"blog.mill": blog}) as stack:
        assert "mill maintenance on blog" in stack.user.run("mill maintenance on web").stderr

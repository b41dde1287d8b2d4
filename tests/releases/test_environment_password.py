"""The commands around the password of an environment. `tests/edge/` tests it with a real Envoy."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from reconciler.edge.routing_table import build_edge_routing_table
from tests.releases.forge import FORGE_URL
from tests.releases.ordinary_stack import Stack, running_stack

pytestmark = pytest.mark.slow

REPOSITORY = f"{FORGE_URL}/team/app.git"
EXTRA = """\
service "extra" {
  image = "registry.test/blog:v1"
  port  = 80
  health { command = ["check"] }
  route "shop.example.com" { path = "/extra" }
}
"""


@pytest.fixture
def stack(tmp_path: Path) -> Iterator[Stack]:
    """Yield production, and staging with a password."""
    with running_stack(tmp_path, "--approval") as stack:
        stack.settle()
        (tmp_path / "login").write_text("joe:pw")
        with (tmp_path / "login").open() as login, pytest.MonkeyPatch.context() as patch:
            patch.setattr("sys.stdin", login)
            stack.user.read("mill secret set team")
        output = stack.user.read("mill git set staging --auth team --auth-except /hooks/")
        assert "staging needs the password from secret team, except for /hooks\n" in output
        yield stack


def list_open_paths(stack: Stack, host: str = "staging.example.com") -> set[str]:
    state = next(iter(stack.cluster.processes.values())).node.ledger.state
    routes = [r for h in build_edge_routing_table(state).hosts if h.host == host for r in h.paths]
    return {route.path for route in routes if not route.preview_auth}


def add_service_by_hand(stack: Stack) -> None:
    (stack.checkout / "extra.mill").write_text(EXTRA)
    result = stack.run("mill deploy --yes --environment staging")
    assert result.code == 0, result.text
    (stack.checkout / "extra.mill").unlink()


def test_change_of_access_names_a_node_that_answers_pings_without_its_agent(stack: Stack) -> None:
    cluster = stack.cluster
    assert "not confirmed" not in stack.user.read("mill git set staging --auth-except /a/")
    away = next(
        name
        for name, process in cluster.processes.items()
        if name != cluster.log.leader and str(process.peer.api_port) not in cluster.follower_url
    )
    cluster.processes[cluster.log.leader].reached = (away,)
    cluster.power_off(away)
    cluster.wait(20)
    output = stack.user.read("mill git set staging --auth-except /b/")
    assert f"the ingress of {away} has not confirmed the change" in output


def test_no_release_opens_staging_and_production_stays_public(stack: Stack) -> None:
    assert "password   from secret team" in stack.user.read("mill git show staging")
    assert "secret team, except for" in stack.user.open_page("/sources/staging").text
    stack.push("post", "blog")
    stack.settle()
    assert list_open_paths(stack) == {"/hooks"}
    stack.user.read("mill git rollback staging")
    add_service_by_hand(stack)
    stack.settle()
    assert list_open_paths(stack) == {"/hooks"}
    assert list_open_paths(stack, "shop.example.com") == {"/", "/blog"}
    refusal = stack.run("mill secret delete team").stderr
    assert "source staging" in refusal
    assert "`mill git set`" in refusal

    assert "no longer protects staging" in stack.user.read("mill git set staging --auth ''")
    assert list_open_paths(stack) == {"/", "/blog", "/extra"}
    assert "auth_except" not in stack.show("staging")
    stack.user.read("mill git remove staging")


def test_removal_that_would_open_a_route_is_refused_and_its_advice_works(stack: Stack) -> None:
    refusal = stack.run("mill git remove staging").stderr
    assert "blog-staging, web-staging would lose their password" in refusal
    assert "run: mill git remove staging --prune" in refusal
    assert "mill git set staging --auth ''" in refusal

    exported = stack.user.read("mill cluster export")
    assert re.search(r'auth += "team"\n +auth_except += \["/hooks"\]', exported)
    without = re.sub(r'source "staging" \{.*?\n\}', "", exported, flags=re.DOTALL)
    (stack.checkout / "cluster.mill").write_text(without)
    assert "would lose their password" in stack.run("mill cluster apply --yes --prune").stderr
    (stack.checkout / "cluster.mill").unlink()

    add_service_by_hand(stack)
    refusal = stack.run("mill git remove staging --prune").stderr
    assert "the routes of extra-staging would lose their password" in refusal
    assert stack.is_serving("web-staging", "v1")
    for command in re.findall(r"mill delete [\w-]+|mill git remove staging --prune", refusal):
        stack.user.read(command)
    assert "staging" not in stack.user.read("mill git list")
    assert list_open_paths(stack) == set()


def test_removal_is_refused_while_the_first_route_is_being_deployed(stack: Stack) -> None:
    environment = "--environment qa --environment-host qa.example.com --auth team"
    stack.user.read(f"mill git add qa {REPOSITORY} {environment}")
    stack.wait_until(lambda: not stack.cluster.is_idle, "qa deploys")
    assert "web-qa would lose their password" in stack.run("mill git remove qa").stderr
    stack.user.read("mill git remove qa --prune")


def test_prune_is_refused_while_a_service_is_being_added_by_hand(stack: Stack) -> None:
    (stack.checkout / "extra.mill").write_text(EXTRA)
    result = stack.run("mill deploy --environment staging --detach")
    assert result.code == 0, result.text
    assert not stack.cluster.is_idle
    refusal = stack.run("mill git remove staging --prune").stderr
    assert "the routes of extra-staging would lose their password" in refusal
    stack.settle()
    assert stack.is_serving("web-staging", "v1")


def test_previews_that_inherit_the_password_do_not_block_the_removal(stack: Stack) -> None:
    stack.git("push", "-q", "origin", "HEAD:refs/heads/idea")
    stack.user.read("mill git previews staging --host '*.preview.example.com'")
    stack.wait_until(lambda: "idea" in stack.user.read("mill routes"), "the preview has a route")
    stack.settle()
    stack.user.read("mill git remove staging --prune")
    stack.settle()
    assert "idea" not in stack.user.read("mill routes")


def test_removal_leaves_services_to_another_password_only_if_that_opens_no_path(
    stack: Stack,
) -> None:
    options = "--environment staging --suspended --auth team --auth-except /blog"
    stack.user.read(f"mill git add other {REPOSITORY} {options}")
    assert "would lose their password" in stack.run("mill git remove staging").stderr
    stack.user.read("mill git set other --auth-except /hooks/pay")
    stack.user.read("mill git remove staging")
    assert list_open_paths(stack) == {"/hooks/pay"}
    assert "mill delete blog-staging web-staging" in stack.run("mill git remove other").stderr


def test_previews_show_the_password_that_applies_to_them(stack: Stack) -> None:
    previews = "mill git previews staging"
    shown = stack.user.read(f"{previews} --host '*.preview.example.com'")
    assert "password from secret team, except for /hooks\n" in shown
    assert "except for /a, /b\n" in stack.user.read(f"{previews} --auth-except /b,/a")
    assert "except for /a, /b\n" in stack.user.read(f"{previews} --max 2")
    (stack.checkout / "cluster.mill").write_text(stack.user.read("mill cluster export"))
    assert 'auth_except = ["/a", "/b"]' in (stack.checkout / "cluster.mill").read_text()
    assert "curl -u" in stack.run("mill bisect web-staging -- true").text
    assert "staging and its previews" in stack.user.read("mill git set staging --auth ''")
    assert "password" not in stack.user.read(previews)

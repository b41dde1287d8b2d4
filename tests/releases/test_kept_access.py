"""A rollback of a built release keeps its access rule, as users see it through a follower."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.releases.ordinary_stack import Fault, Stack, running_stack

pytestmark = pytest.mark.slow

ROUTE = 'route "shop.example.com" { }'
ADMIN = 'route "shop.example.com" { path = "/admin"; allow = ["203.0.113.7"] }'


def list_protected_paths(stack: Stack) -> list[str]:
    state = next(iter(stack.cluster.processes.values())).node.ledger.state
    return [route.path for route in state.live_spec("web").routes if route.allow]


@pytest.mark.parametrize("revert_keeps_rule", [False, True])
@pytest.mark.parametrize("how", ["command", "watch"])
def test_rule_outlasts_the_rollback_and_a_revert_is_deployed(
    tmp_path: Path, how: str, revert_keeps_rule: bool
) -> None:
    with running_stack(tmp_path) as stack:
        manifest = stack.checkout / "app.mill"
        protected = manifest.read_text().replace(ROUTE, f"{ROUTE}\n{ADMIN}")
        manifest.write_text(protected)
        if how == "watch":
            stack.faults["web", "v2"] = Fault("crash", 8)
        stack.push("v2", "app")
        stack.wait_until(lambda: list_protected_paths(stack), "v2 has switched")
        stack.settle()
        if how == "command":
            assert "web keeps allow" in stack.run("mill git rollback prod").text
            stack.settle()
        assert stack.list_serving("web") == {frozenset({"v1"})}
        assert list_protected_paths(stack) == ["/admin"]

        stack.git("revert", "--no-commit", "HEAD")
        if revert_keeps_rule:
            manifest.write_text(protected)
        commit = stack.push('Revert "v2"')
        stack.settle()
        assert (stack.show()["status"], stack.show()["applied"]) == ("synced", commit)
        assert not stack.show().get("out_of_sync")
        assert list_protected_paths(stack) == ["/admin"] * revert_keeps_rule

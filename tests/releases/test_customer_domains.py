"""Customers' domains disturb neither a rollback nor staging, as seen through the CLI."""

from __future__ import annotations

from pathlib import Path

import pytest

from reconciler.executor.leader.control_loops import trim_history_command
from reconciler.executor.storage.image_pruning import remove_expired_images
from reconciler.fsm.images import PRUNE_RETENTION
from tests.releases.ordinary_stack import Fault, Stack, running_stack

pytestmark = pytest.mark.slow

WEEK_MS = 7 * 86_400_000


def sign_up(stack: Stack, host: str, settings: str = "production_only = true") -> None:
    path = stack.checkout / "app.mill"
    path.write_text(
        path.read_text().replace("  route", f'  route "{host}" {{ {settings} }}\n  route', 1)
    )
    stack.push(host)
    stack.settle()


def list_hosts(stack: Stack, service: str) -> set[str]:
    routes = stack.reader.get_json("/v1/routes")["routes"]
    return {route["host"] for route in routes if route["service"] == service}


def test_bad_release_is_undone_for_all_customers_without_a_build(tmp_path: Path) -> None:
    with running_stack(tmp_path) as stack:
        good = stack.show()["applied"]
        bad = stack.push("bad", "app")
        stack.settle()
        for number in range(7):
            sign_up(stack, f"c{number}.test")
        for number in range(20):  # the newest deploys are never trimmed
            stack.reader.read(f"mill scale blog={2 - number % 2}")
        cluster = stack.cluster
        ledger = cluster.processes[cluster.log.leader].node.ledger
        later_ms = ledger.state.time_ms + WEEK_MS
        cluster.loop.run(ledger.propose_command(trim_history_command(ledger.state, later_ms)))
        cluster.loop.run(remove_expired_images(ledger, PRUNE_RETENTION, later_ms))
        cluster.loop.run(cluster.kill_leader(0))
        stack.settle()
        stack.faults["build", "v1"] = Fault("crash")
        for command in ("rollback web", "git rollback prod", f"git rollback prod --to {good}"):
            assert "mill rollback web --keep-routes" in stack.user.read(f"mill {command} --dry-run")
        assert stack.run("mill rollback web --keep-routes --with-data").code == 2

        result = stack.run("mill rollback web worker --keep-routes", lambda: "y\n")
        assert result.code == 0
        assert "the next new domain brings the bad release back" in result.text
        assert "git revert" in result.text
        stack.settle()
        assert stack.list_serving("web") == stack.list_serving("worker") == {frozenset({"v1"})}
        assert len(list_hosts(stack, "web")) == 8

        stack.git("revert", "--no-edit", bad)
        stack.git("push", "-q", "origin", "main")
        stack.settle()
        sign_up(stack, "later.test")
        assert stack.show()["status"] == "synced"
        assert stack.list_serving("web") == {frozenset({"v1"})}
        assert len(list_hosts(stack, "web")) == 9


def test_only_a_host_that_renames_staging_is_warned_of(tmp_path: Path) -> None:
    with running_stack(tmp_path, "--after staging") as stack:

        def has_warning() -> bool:
            return "production_only = true" in stack.user.read("mill git show staging")

        sign_up(stack, "bakery.test")
        assert "bakery.test" in list_hosts(stack, "web")
        assert list_hosts(stack, "web-staging") == {"staging.example.com"}
        assert not has_warning()
        sign_up(stack, "florist.test", "")
        assert "staging.example.com" not in list_hosts(stack, "web-staging")
        assert has_warning()
        sign_up(stack, "butcher.test", "")
        assert not has_warning()
        stack.git("revert", "--no-edit", "HEAD")
        stack.push("a customer leaves")
        stack.settle()
        assert not has_warning()
        stack.user.read("mill git set staging --environment-host test.example.com")
        stack.settle()
        assert not has_warning()

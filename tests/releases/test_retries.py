"""A good commit goes live once the fault that failed its build or pull has ended."""

from __future__ import annotations

import json
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import msgspec
import pytest

from reconciler.executor.builds.builder import BuildProgress
from reconciler.fsm.codec import decode_log_entry, encode_state_snapshot
from reconciler.fsm.commands import StoreSpec
from tests.releases.forge import WORKER_MANIFEST
from tests.releases.ordinary_stack import Fault, running_stack
from tests.releases.retry_world import NODES, STEP_FAILURE, RetryWorld
from tests.releases.retry_world import world as world  # noqa: PLC0414
from tests.upgrade.versions import (
    LAST_RELEASE_COMMIT,
    ROOT,
    WAY_BACK_FORMAT,
    env_for_version,
    extract_release,
)

pytestmark = pytest.mark.slow

NOTICE = "will retry this commit once"
NO_REGISTRY = BuildProgress(error="cannot pull the base image", outside=True)
soak = pytest.mark.soak


def test_failed_build_is_reported_and_then_retried_by_the_next_leader(world: RetryWorld) -> None:
    world.fail_builds()
    world.push(web="v2")
    assert world.describe_source().startswith("failing")
    assert NOTICE in world.describe_source()
    world.build_failures.clear()
    world.cluster.loop.run(world.cluster.kill_leader(60))
    world.cluster.wait(210)
    assert world.list_tags() == {"v1"}
    world.cluster.wait(40)
    assert world.list_tags() == {"v2"}
    assert world.describe_source().startswith("synced")
    (message,) = world.cluster.forge.notifications
    assert NOTICE in message
    commands = [decode_log_entry(entry).command for entry in world.cluster.log.entries]
    # The manifests themselves need a newer format, for `standby` and `watch = false`.
    others = (command for command in commands if not isinstance(command, StoreSpec))
    assert max(command.needs for command in others) <= WAY_BACK_FORMAT


@pytest.mark.parametrize(
    "failing", ["worker", pytest.param("build", marks=soak), pytest.param("migrate", marks=soak)]
)
def test_lasting_failure_is_retried_once_with_one_message(world: RetryWorld, failing: str) -> None:
    if failing == "build":
        world.fail_builds()
    world.denied.add(f"registry.test/{failing}:v2")
    commit = world.push(web="v2", worker="v2")
    world.cluster.wait(330)
    world.cluster.wait(330)
    deploys = world.user.get_json("/v1/deploys")["deploys"]
    assert [deploy["origin"]["commit"] for deploy in deploys].count(commit.sha) == 2
    assert world.describe_source().startswith("failing")
    assert NOTICE not in world.describe_source()
    (message,) = world.cluster.forge.notifications
    assert NOTICE in message


@pytest.mark.parametrize("version", ["v2", "v2-sick"])
def test_build_over_a_limit_or_failed_start_is_not_retried(world: RetryWorld, version: str) -> None:
    if version == "v2":
        world.fail_builds(BuildProgress(error="build timed out", is_over_limit=True))
    world.push(web=version)
    status = world.describe_source()
    world.cluster.wait(330)
    assert NOTICE not in status
    assert world.describe_source() == status


@pytest.mark.parametrize("command", ["mill git rollback prod", "mill deploy --yes worker.mill"])
def test_retry_is_dropped_after_a_users_deploy(world: RetryWorld, command: str) -> None:
    world.push(web="v2")
    world.fail_builds()
    world.push(web="v3")
    Path("worker.mill").write_text(WORKER_MANIFEST % {"worker": "fix"})
    world.user.read(command)
    world.cluster.wait(330)
    assert len(world.list_builders("v3")) == 1
    assert NOTICE not in world.describe_source()


def test_retry_is_dropped_for_a_newer_commit_that_waits_at_a_gate(world: RetryWorld) -> None:
    world.user.read("mill git gate prod --checks test")
    world.fail_builds()
    world.push(web="v2")
    world.push(check="pending", web="v3")
    world.cluster.wait(330)
    assert len(world.list_builders("v2")) == 1


def test_newer_commit_with_the_same_version_replaces_the_retry(world: RetryWorld) -> None:
    world.fail_builds()
    world.push(web="v2")
    world.build_failures.clear()
    world.push()
    assert world.list_tags() == {"v2"}


def test_retry_waits_at_a_gate_that_has_closed(world: RetryWorld) -> None:
    world.fail_builds()
    world.push(web="v2")
    world.build_failures.clear()
    world.user.read("mill git gate prod --checks test --approval")
    world.cluster.wait(310)
    assert world.describe_source().startswith("gated")
    world.user.read("mill git approve prod")
    world.cluster.wait(10)
    assert world.list_tags() == {"v2"}


def test_retry_that_meets_an_outage_waits_for_its_end(world: RetryWorld) -> None:
    world.fail_builds()
    world.push(web="v2")
    world.fail_builds(NO_REGISTRY)
    world.cluster.wait(350)
    assert world.describe_source().startswith("waiting")
    world.build_failures.clear()
    world.cluster.wait(200)
    assert world.list_tags() == {"v2"}
    assert len(world.cluster.forge.notifications) == 1


def test_build_waits_until_a_builder_has_no_diagnosed_fault(world: RetryWorld) -> None:
    world.without_dns.update(NODES)
    world.fail_builds()
    world.cluster.wait(10)
    world.push(web="v2")
    world.cluster.wait(60)
    assert world.describe_source().startswith("waiting")
    assert len(world.list_builders("v2")) == 1
    world.without_dns.remove("node-3")
    del world.build_failures["node-3"]
    world.cluster.wait(30)
    assert world.list_tags() == {"v2"}


def test_start_that_fails_during_a_fault_is_retried_on_a_healthy_node(world: RetryWorld) -> None:
    def list_nodes() -> list[str]:
        runtimes = world.cluster.runtimes.items()
        return [n for n, r in runtimes for v in r.versions.values() if v.tag == "v2-sick"]

    forge = world.cluster.forge
    forge.push("Change the shop", replace(forge.head.files, web="v2-sick"))
    while not list_nodes():
        world.cluster.wait(0.1)
    (node,) = list_nodes()
    world.without_dns.add(node)
    world.cluster.processes[node].agent.send_heartbeat()
    world.cluster.wait(10)
    assert world.describe_source().startswith("waiting")
    world.cluster.wait(60)
    assert len(set(list_nodes())) == len(list_nodes()) == 2, world.describe_source()
    assert world.describe_source().startswith("failing")


def test_labeled_builder_is_preferred_while_it_is_healthy(world: RetryWorld) -> None:
    world.user.read("mill label node-3 builder")
    world.build_failures["node-3"] = NO_REGISTRY
    world.push(web="v2")
    assert world.list_builders("v2") == ["node-3", "node-1"]
    assert world.list_tags() == {"v2"}
    world.push(web="v3")
    assert world.list_builders("v3") == ["node-1"]


def test_broken_commit_stays_on_the_labeled_builder(world: RetryWorld) -> None:
    world.user.read("mill label node-3 builder")
    world.fail_builds()
    world.push(web="v2")
    world.cluster.wait(310)
    assert world.list_builders("v2") == ["node-3", "node-3"]


def test_used_up_quota_moves_a_build_only_at_its_next_attempt(world: RetryWorld) -> None:
    world.build_failures["node-1"] = msgspec.structs.replace(NO_REGISTRY, is_over_limit=True)
    world.push(web="v2")
    assert world.list_builders("v2") == ["node-1"]
    world.cluster.wait(40)
    assert world.list_tags() == {"v2"}


@soak
def test_previous_release_computes_the_same_state_after_retries(
    world: RetryWorld, tmp_path: Path
) -> None:
    world.fail_builds()
    world.push(web="v2")
    world.cluster.wait(310)
    world.build_failures = {"node-1": STEP_FAILURE}
    world.push(web="v3")
    world.cluster.wait(310)
    assert world.list_tags() == {"v3"}
    log = world.cluster.log
    snapshot = encode_state_snapshot(world.cluster.processes[log.leader].node.ledger.state)
    output = subprocess.check_output(
        [sys.executable, ROOT / "tests/upgrade/go_back.py"],
        input=msgspec.msgpack.encode((log.entries, snapshot)),
        env=env_for_version(extract_release(tmp_path, LAST_RELEASE_COMMIT)),
    )
    first, second = json.loads(output)
    assert first == second


def test_version_that_has_succeeded_in_a_retry_may_return_in_a_later_commit(tmp_path: Path) -> None:
    with running_stack(tmp_path) as stack:
        stack.faults["blog", "v2"] = Fault("crash")
        stack.push("v2", "blog")
        stack.settle()
        assert stack.show()["status"] == "failing"
        stack.faults.clear()
        stack.run("mill git sync prod --retry")
        stack.settle()
        stack.push("v3", "blog")
        stack.settle()
        assert stack.is_serving("blog", "v3")
        stack.git("revert", "--no-commit", "HEAD")
        revert = stack.push("Go back to v2")
        stack.settle()
        assert (stack.show()["status"], stack.show()["applied"]) == ("synced", revert)

"""A cancelled release stays out until a person asks for it, and mill's advice deploys it."""

from __future__ import annotations

import asyncio
import re
from functools import partial
from pathlib import Path

import httpx
import pytest

from tests.releases.cluster import ADMIN_TOKEN
from tests.releases.ordinary_stack import Fault, Stack, running_stack
from tests.releases.user import CommandResult, User
from tests.releases.world import find_commands

pytestmark = pytest.mark.slow


def approve_if_gated(stack: Stack) -> None:
    if stack.show().get("gates"):
        stack.settle()
        stack.run("mill git approve prod")


def cancel_migration(stack: Stack, *other_parts: str) -> CommandResult:
    stack.push("v2", "app", *other_parts)
    approve_if_gated(stack)
    stack.wait_until(lambda: stack.has_container("migrate", "v2"), "v2 migrates")
    (deploy,) = stack.reader.get_json("/v1/deploys?limit=1")["deploys"]
    result = stack.run(f"mill cancel {deploy['id']}")
    stack.settle()
    return result


@pytest.mark.parametrize(
    "gates", ["", pytest.param("--after staging --approval", marks=pytest.mark.soak)]
)
@pytest.mark.parametrize("has_hotfix", [False, True])
def test_advised_retry_deploys_a_good_release(tmp_path: Path, gates: str, has_hotfix: bool) -> None:
    with running_stack(tmp_path, gates) as stack:
        release, retry = find_commands(cancel_migration(stack).stderr)
        assert release == "mill git release prod"
        if has_hotfix:
            stack.edit("fix", "db")
            assert stack.run("mill deploy --yes db.mill --hold").code == 0
            stack.push("Commit the hotfix")
            approve_if_gated(stack)
            stack.settle()
            assert f"the same change again, run: {release}" in stack.run("mill git show prod").text
            assert stack.show()["obstacles"][0]["command"] == retry
        assert not stack.is_serving("web", "v2")
        result = stack.run(release, lambda: "y\n") if has_hotfix else stack.run(retry)
        assert result.code == 0
        stack.settle()
        assert stack.is_serving("web", "v2")
        assert stack.is_serving("db", "fix") == has_hotfix


def test_commit_is_deployed_if_a_hotfix_has_shipped_the_cancelled_changes(tmp_path: Path) -> None:
    with running_stack(tmp_path) as stack:
        cancel_migration(stack)
        assert stack.run("mill deploy --yes").code == 0
        stack.push("post", "blog")
        stack.settle()
        assert stack.is_serving("blog", "post")


def test_discard_does_not_deploy_the_cancelled_changes(tmp_path: Path) -> None:
    with running_stack(tmp_path) as stack:
        cancel_migration(stack)
        stack.push("post", "blog")
        stack.edit("fix", "db")
        assert stack.run("mill deploy --yes db.mill").code == 0
        assert stack.run("mill hotfix discard db").code == 0
        stack.settle()
        assert stack.list_serving("web") == stack.list_serving("db") == {frozenset({"v1"})}


def test_commit_to_another_cancelled_service_does_not_repeat_the_migration(tmp_path: Path) -> None:
    with running_stack(tmp_path) as stack:
        cancel_migration(stack, "blog")
        stack.push("post", "blog")
        stack.settle()
        assert not stack.is_serving("web", "v2")
        stack.push("fix", "app")
        plan = stack.run("mill plan --source prod").text
        stack.settle()
        assert stack.is_serving("web", "fix")
        assert "cancelled" not in plan


@pytest.mark.parametrize("is_fix_queued", [False, True])
def test_fix_of_the_hanging_service_is_deployed_and_names_the_other_changes(
    tmp_path: Path, is_fix_queued: bool
) -> None:
    with running_stack(tmp_path) as stack:
        stack.faults["db", "v2"] = Fault("hang")
        stack.push("v2", "db", "blog")
        stack.wait_until(lambda: stack.has_container("db", "v2"), "v2 starts")
        stack.cluster.wait(8)
        (deploy,) = stack.reader.get_json("/v1/deploys?limit=1")["deploys"]
        stack.faults.clear()
        if is_fix_queued:
            stack.push("fix", "db")
        assert stack.run(f"mill cancel {deploy['id']}").code == 0
        if not is_fix_queued:
            stack.push("post", "blog")
            stack.settle()
            assert not stack.is_serving("db", "v2")
            stack.git("revert", "--no-commit", "HEAD")
            stack.push("fix", "db")
        stack.settle()
        assert stack.is_serving("db", "fix")
        (deploy,) = stack.reader.get_json("/v1/deploys?limit=1")["deploys"]
        assert "cancelled changes to blog" in stack.run(f"mill deploy-show {deploy['id']}").text


def test_suspension_before_the_cancel_keeps_a_waiting_commit_out(tmp_path: Path) -> None:
    with running_stack(tmp_path) as stack:
        stack.faults["migrate", "v2"] = Fault("hang")
        stack.push("v2", "app")
        stack.wait_until(lambda: stack.has_container("migrate", "v2"), "v2 migrates")
        stack.push("v3", "app")
        (deploy,) = stack.reader.get_json("/v1/deploys?limit=1")["deploys"]
        assert stack.run("mill git suspend prod").code == 0
        assert stack.run(f"mill cancel {deploy['id']}").code == 0
        stack.faults.clear()
        stack.settle()
        assert stack.list_serving("web") == {frozenset({"v1"})}


def test_cancel_counts_for_a_commit_that_was_live_before_a_rollback(tmp_path: Path) -> None:
    with running_stack(tmp_path) as stack:
        stack.push("v2", "app")
        stack.settle()
        assert stack.run("mill git rollback prod").code == 0
        stack.faults["web", "v2"] = Fault("hang")
        stack.settle()
        assert stack.run("mill git resume prod").code == 0
        stack.wait_until(lambda: stack.has_container("web", "v2"), "v2 starts again")
        assert stack.run(f"mill cancel {stack.show()['reason']}").code == 0
        stack.faults.clear()
        stack.push("post", "blog")
        stack.settle()
        assert stack.list_serving("web") == {frozenset({"v1"})}


NEW_MIGRATION = 'task "seed" { image = "registry.test/seed:%s"; run = "before" }'


@pytest.mark.parametrize("task", ["migrate", "seed"])
def test_hold_keeps_a_waiting_commit_out_until_a_revert(tmp_path: Path, task: str) -> None:
    with running_stack(tmp_path) as stack:

        def push(change: str) -> None:
            if task == "seed":  # the commits change nothing but a migration
                (stack.checkout / "seed.mill").write_text(NEW_MIGRATION % change)
            stack.push(change, *["app"] * (task == "migrate"))

        stack.faults[task, "v2"] = Fault("hang")
        push("v2")
        stack.wait_until(lambda: stack.has_container(task, "v2"), "v2 migrates")
        push("v3")
        deploy = stack.show()["reason"]
        stack.cluster.starts.clear()
        assert stack.run(f"mill cancel {deploy} --hold").code == 0
        stack.faults.clear()
        stack.cluster.loop.run(stack.cluster.kill_leader(0))
        stack.settle()
        assert not stack.cluster.starts
        assert f"held after a cancel of deploy {deploy} by root" in stack.show()["reason"]
        assert not stack.show().get("out_of_sync")
        assert "root cancelled the deploy" in stack.user.open_page("/sources/prod").text

        stack.git("revert", "--no-commit", "HEAD", "HEAD~")
        stack.push("post", "blog")
        stack.settle()
        assert stack.is_serving("blog", "post")
        assert stack.show()["status"] == "synced"


def test_hold_is_not_ended_by_a_revert_that_builds_another_migration(tmp_path: Path) -> None:
    manifest = 'task "seed" { build { context = "app" }; run = "before" }'
    with running_stack(tmp_path) as stack:
        stack.git("rm", "-q", "app.mill")
        (stack.checkout / "seed.mill").write_text(manifest)
        stack.push("Keep only a migration")
        stack.settle()
        stack.push("v2", "app")
        stack.wait_until(lambda: stack.has_container("seed", "v2"), "v2 migrates")
        assert stack.run(f"mill cancel {stack.show()['reason']} --hold").code == 0
        stack.cluster.starts.clear()
        stack.push("Revert", "app")
        stack.settle()
        assert not stack.cluster.starts
        assert stack.show()["status"] == "held"


def test_hold_needs_a_source_and_the_right_to_all_its_services(tmp_path: Path) -> None:
    with running_stack(tmp_path) as stack:
        Path("seed.mill").write_text(NEW_MIGRATION % "v1")
        manual = stack.user.read_json("mill deploy seed.mill --detach")["id"]
        (cancel,) = find_commands(stack.run(f"mill cancel {manual} --hold").stderr)
        assert stack.run(cancel).code == 0

        token = stack.user.read_json("mill token create --name ci --service blog")["token"]
        stack.edit("fix", "blog")
        hotfix = stack.user.read_json("mill deploy checkout/blog.mill --detach")["id"]
        assert User(stack.cluster, "ci", token).run(f"mill cancel {hotfix} --hold").code != 0
        stack.push("post", "blog")
        assert stack.run(f"mill cancel {hotfix} --hold").code == 0
        stack.settle()
        assert stack.list_serving("blog") == {frozenset({"v1"})}


def test_hold_of_a_cancelled_hotfix_has_an_event_with_its_own_id(tmp_path: Path) -> None:
    with running_stack(tmp_path) as stack:
        stack.edit("fix", "blog")
        hotfix = stack.user.read_json("mill deploy checkout/blog.mill --detach")["id"]
        assert stack.run(f"mill cancel {hotfix} --hold").code == 0
        stack.settle()
        events = stack.reader.get_json("/v1/events")["events"]
        assert "source_held" in str(events)
        assert len({event["index"] for event in events}) == len(events)


def test_hold_works_while_a_hotfix_builds(tmp_path: Path) -> None:
    with running_stack(tmp_path) as stack:
        stack.faults["build", "fix"] = Fault("hang")
        stack.edit("fix", "app")
        statuses = []

        async def cancel_build() -> None:
            while not stack.builds:  # simulated time
                await asyncio.sleep(0.25)
            url = f"{stack.cluster.leader_url}/v1/deploys"
            request = partial(httpx.Request, headers={"authorization": f"Bearer {ADMIN_TOKEN}"})
            listed = await stack.cluster.network.send(request("GET", url))
            build = re.findall(r'"(b-\w+)"', (await listed.aread()).decode())[0]
            cancel = request("POST", f"{url}/{build}/cancel?hold=true")
            statuses.append((await stack.cluster.network.send(cancel)).status_code)
            stack.faults.clear()

        stack.cluster.loop.start_in(None, cancel_build())
        assert stack.run("mill deploy --yes").code != 0, statuses
        stack.push("fix")
        stack.settle()
        assert stack.list_serving("web") == {frozenset({"v1"})}
        assert "held after a cancel" in stack.run("mill alarms").text
        assert "root cancelled the deploy" in stack.user.open_page("/sources/prod").text
        assert stack.run("mill git release prod", lambda: "y\n").code == 0


@pytest.mark.parametrize("part", ["app", "blog"])
def test_pruning_a_source_just_after_a_switch_waits_for_the_deploy_and_ends_its_watch(
    tmp_path: Path, part: str
) -> None:
    with running_stack(tmp_path) as stack:
        stack.settle()
        ledger = stack.cluster.processes[stack.cluster.log.leader].node.ledger
        stack.push("v2", part)
        stack.wait_until(
            lambda: any(deploy.committed for deploy in ledger.state.running_deploys()),
            "v2 has switched",
        )
        result = stack.run("mill git remove prod --prune")
        assert result.code == 0, result.text
        assert not ledger.state.deploys_in_post_deploy_watch()
        stack.settle()
        assert not stack.list_serving("web")
        assert not stack.list_serving("blog")
        assert stack.reader.get_json("/v1/alarms")["alarms"] == []

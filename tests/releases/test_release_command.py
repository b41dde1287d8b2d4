"""`mill git release` and its button act only on what they showed, with the caller's rights."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Iterator
from pathlib import Path

import httpx
import pytest

from tests.releases.ordinary_stack import Fault, Stack, running_stack, with_watch
from tests.releases.user import User
from tests.releases.world import find_commands, find_form

pytestmark = pytest.mark.slow

RELEASE = "mill git release prod"


def yes() -> str:
    return "y\n"


@contextlib.contextmanager
def held_stack(directory: Path, gates: str = "--approval") -> Iterator[Stack]:
    with running_stack(directory) as stack:
        stack.push("bug", "blog")
        stack.settle()
        assert stack.run(f"mill git gate prod {gates}").code == 0
        assert stack.run("mill git rollback prod --reason 'posts vanish'").code == 0
        stack.settle()
        yield stack


def assert_still_held(stack: Stack) -> None:
    stack.settle()
    obstacles = stack.user.read_json(f"{RELEASE} --dry-run")["obstacles"]
    assert [item["kind"] for item in obstacles] == ["hold", "approval"]
    assert not stack.is_serving("blog", "bug")


def test_only_a_confirmed_question_ends_a_hold_and_approves(tmp_path: Path) -> None:
    with held_stack(tmp_path) as stack:
        assert RELEASE in stack.run("mill git show prod").text
        assert not find_form(stack.user.open_page("/sources/prod"), "/resume")
        question = stack.run(RELEASE, lambda: "n\n").text.partition("[y/N]")[0].splitlines()[-1]
        assert "by root (posts vanish)" in question
        assert "is the very commit that was rolled back" in question
        fix = stack.push("fix", "blog")
        assert f"{fix[:7]} is not the commit" in stack.user.read(f"{RELEASE} --dry-run")
        assert stack.run(RELEASE).code == 2
        assert stack.run(f"{RELEASE} --commit {fix}").code == 6
        assert stack.run(f"{RELEASE} --commit {fix} --yes", yes).code == 6
        assert_still_held(stack)

        result = stack.run(RELEASE, yes)
        assert (result.code, result.text.count("[y/N]")) == (0, 1)
        assert stack.is_serving("blog", "fix")
        assert stack.run(f"{RELEASE} --commit {fix}").code == 0
        stack.settle()
        assert "already running" in stack.user.read(f"{RELEASE} --commit {fix}")

        stack.user.read("mill git set prod --poll 1h")
        stack.settle()
        stack.user.read("mill git rollback prod")  # no poll has withdrawn the approval yet
        assert stack.run(RELEASE, yes).code == 0
        assert stack.is_serving("blog", "fix")


def test_release_is_refused_after_any_change_during_its_question(tmp_path: Path) -> None:
    with held_stack(tmp_path) as stack:
        shown = stack.show()["head"]

        def hold_again() -> None:
            stack.edit("fix", "db")
            deploy = stack.user.read_json("mill deploy --yes db.mill --detach")["id"]
            stack.user.read(f"mill cancel {deploy} --hold")

        def suspend() -> None:
            for command in ("release", "resume", "sync"):
                assert stack.run(f"mill git {command} prod --commit {shown}").code == 6
            stack.user.read("mill git suspend prod")

        for change in (lambda: stack.push("more", "blog"), hold_again, suspend):
            result = stack.run(RELEASE, lambda change=change: (change(), yes())[1])
            assert (result.code, "[y/N]" in result.text) == (6, True)
            assert "hold" in stack.show()
        stack.user.read("mill git resume prod")
        assert_still_held(stack)


def test_release_changes_nothing_unless_it_may_take_every_step(tmp_path: Path) -> None:
    with held_stack(tmp_path, "--approval --protected") as stack:
        token = stack.user.read_json("mill token create --name ada")["token"]
        ada = User(stack.cluster, "ada", token)
        assert "is protected" in ada.run(RELEASE, yes).stderr
        assert not find_form(ada.open_page("/sources/prod"), "/release/")
        stack.user.read("mill git gate prod --approvers ada --window '0 0 1 6 *'")
        blocked = ada.run(RELEASE, yes)
        assert (blocked.code, "[y/N]" in blocked.text) == (6, False)
        assert "next commit: " in blocked.stdout
        stack.user.read("mill git gate prod --no-window")
        assert "not one of its approvers" in stack.run(RELEASE, yes).stderr
        assert_still_held(stack)

        stack.faults["blog", "bug"] = Fault("crash")
        assert ada.run(RELEASE, yes).code == 1
        assert "is protected" in ada.run(RELEASE, yes).stderr  # a retry needs an admin


def test_advice_on_a_protected_sources_hold_says_who_may_end_it(tmp_path: Path) -> None:
    with running_stack(tmp_path) as stack:
        stack.push("bug", "blog")
        stack.settle()
        stack.user.read("mill git gate prod --approval --protected")
        token = stack.user.read_json("mill token create --name ada")["token"]
        ada = User(stack.cluster, "ada", token)
        assert "an admin or a user in --approvers" in ada.run("mill git rollback prod").text
        fix = stack.push("fix", "blog")
        stack.settle()
        refusal = ada.run(RELEASE, yes).stderr
        assert "push a revert" in refusal
        assert "mill git gate prod --approvers" in refusal
        approval = ada.run(f"mill git approve prod --commit {fix}")
        assert "an admin or a user in --approvers" in approval.text


def test_script_approves_behind_a_running_deploy_but_does_not_retry(tmp_path: Path) -> None:
    with running_stack(tmp_path) as stack:
        stack.push("v2", "app")
        stack.wait_until(lambda: stack.has_container("migrate", "v2"), "v2 migrates")
        stack.user.read("mill git gate prod --approval")
        stack.faults["blog", "post"] = Fault("crash")
        command = f"{RELEASE} --commit {stack.push('post', 'blog')}"
        stack.cluster.loop.start_in(None, stack.cluster.kill_leader(2))
        assert stack.run(command).code == 1
        stack.faults.clear()
        assert stack.run(command).code == 6

        stack.push("more", "db")  # only its plan shows that it needs a retry too
        stack.settle()
        page = stack.user.open_page("/sources/prod")
        assert not find_form(page, "/(approve|resume|retry)")
        assert stack.user.submit(find_form(page, "/release/")).status_code == 303
        stack.settle()
        assert stack.is_serving("blog", "post")


@pytest.mark.parametrize("has_run_on_staging", [True, False])
def test_tag_that_staging_skipped_says_so_and_how_to_go_on(
    tmp_path: Path, has_run_on_staging: bool
) -> None:
    with running_stack(tmp_path, "--after staging", with_watch()) as stack:
        stack.user.read("mill git set prod --tags 'v*'")
        stack.user.read("mill git suspend staging")
        stack.push("v2", "app")
        stack.git("push", "-q", "origin", "HEAD:refs/tags/v2")
        stack.settle()
        assert "has not deployed it yet" in stack.show()["reason"]
        if has_run_on_staging:
            stack.user.read("mill git resume staging")
            stack.wait_until(lambda: stack.is_serving("web-staging", "v2"), "staging runs the tag")
        stack.push("v3", "app")
        stack.user.read("mill git resume staging")
        stack.settle()
        assert "staging has skipped this tag" in stack.show()["reason"]
        (command,) = find_commands(stack.show()["reason"])
        stack.user.read(command)
        stack.settle()
        assert stack.list_serving("web") == {frozenset({"v1", "v2"})}


def test_commits_that_keep_or_contain_a_hotfix_are_released(tmp_path: Path) -> None:
    with running_stack(tmp_path) as stack:
        stack.user.read("mill git gate prod --approval")
        stack.edit("fix", "app")
        assert stack.run("mill deploy --yes --hold").code == 0
        stack.git("clean", "-qf")
        for change, part in (("post", "blog"), ("fix", "app")):
            stack.push(change, part)
            assert stack.run(RELEASE, yes).code == 0
            assert stack.is_serving("web", "fix")


def test_web_ui_ends_the_shown_hold_behind_a_closed_window(tmp_path: Path) -> None:
    with held_stack(tmp_path, "--window '0 0 1 6 *'") as stack:
        outdated = find_form(stack.user.open_page("/sources/prod"), "/resume")
        assert outdated
        stack.push("fix", "blog")
        assert stack.user.submit(outdated).status_code == 409
        stack.settle()
        page = stack.user.open_page("/sources/prod")
        assert not find_form(page, "/approve/")
        form = find_form(page, "/resume")
        assert [stack.user.submit(form).status_code for _ in range(2)] == [303, 409]
        stack.settle()
        assert [item["kind"] for item in stack.show()["obstacles"]] == ["window"]
        assert "does not apply yet" in stack.user.read("mill git set prod --privileged")


def test_wait_outlasts_a_node_without_a_leader(tmp_path: Path) -> None:
    with running_stack(tmp_path) as stack:
        send = stack.cluster.network.send
        failures = iter([False, True, False, False, True])

        async def send_or_fail(request: httpx.Request) -> httpx.Response:
            if request.url.path == "/v1/sources/prod" and next(failures, False):
                problem = dict.fromkeys(("type", "title", "detail", "hint"), "no leader")
                return httpx.Response(503, json={**problem, "status": 503})
            return await send(request)

        stack.cluster.network.send = send_or_fail
        stack.reader.read(f"mill git wait prod --commit {stack.push('post', 'blog')}")
        assert not list(failures)


@pytest.mark.parametrize("gates", ["--approval", "--no-approval"])
def test_push_that_overtakes_a_release_is_named_at_once_and_is_not_approved(
    tmp_path: Path, gates: str
) -> None:
    with held_stack(tmp_path, gates) as stack:
        cluster = stack.cluster
        ledger = cluster.processes[cluster.log.leader].node.ledger

        async def push_as_the_hold_ends() -> None:
            await ledger.wait_until(lambda state: not state.sources["prod"].hold)
            stack.push("late", "blog")

        cluster.loop.start_in(None, push_as_the_hold_ends())
        result = stack.run(RELEASE, yes)
        assert result.code == 6
        assert f"{stack.git('rev-parse', 'HEAD')[:7]} has replaced it" in result.stderr
        stack.settle()
        assert stack.is_serving("blog", "late") == (gates != "--approval")


def test_release_waits_quietly_for_a_slow_fetch(tmp_path: Path) -> None:
    with held_stack(tmp_path, "--no-approval") as stack:
        cluster = stack.cluster
        ledger = cluster.processes[cluster.log.leader].node.ledger

        async def delay_the_fetch_as_the_hold_ends() -> None:
            await ledger.wait_until(lambda state: not state.sources["prod"].hold)
            cluster.forge.fault = "silent"
            await asyncio.sleep(1)
            cluster.forge.fault = ""

        cluster.loop.start_in(None, delay_the_fetch_as_the_hold_ends())
        result = stack.run(RELEASE, yes)
        assert result.code == 0
        assert "waiting: " not in result.text


def test_release_without_a_question_prints_each_warning_once(tmp_path: Path) -> None:
    with running_stack(tmp_path) as stack:
        stack.edit("fix", "app")
        assert stack.run("mill deploy --yes").code == 0
        stack.git("clean", "-qf")
        stack.user.read("mill git gate prod --approval")
        commit = stack.push("post", "blog")
        assert stack.user.read(f"{RELEASE} --commit {commit}").count("keeps its hotfix") == 1

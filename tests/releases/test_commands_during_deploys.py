"""A rollback or a hotfix acts on the release that its user saw, or is refused with advice."""

from __future__ import annotations

import asyncio
import re
from collections.abc import Iterator
from pathlib import Path
from urllib.parse import quote, unquote

import httpx
import pytest

from tests.releases.ordinary_stack import Fault, Stack, running_stack
from tests.releases.world import find_commands, find_form, label_of

pytestmark = pytest.mark.slow


@pytest.fixture
def stack(tmp_path: Path) -> Iterator[Stack]:
    with running_stack(tmp_path) as stack:
        yield stack


def release(stack: Stack, change: str, part: str) -> str:
    commit = stack.push(change, part)
    stack.settle()
    return commit[:7]


def start_slow_migration(stack: Stack) -> None:
    """Start the release of `v2`, and check out the live commit."""
    stack.faults["migrate", "v2"] = Fault("hang")
    stack.push("v2", "app")
    stack.wait_until(lambda: stack.has_container("migrate", "v2"), "v2 migrates")
    stack.cluster.loop.call_later(10, stack.faults.clear)
    stack.git("checkout", "-q", "HEAD~")


def test_rollback_during_a_deploy_offers_both_meanings_at_once(stack: Stack) -> None:
    first = stack.show()["applied"][:7]
    live = release(stack, "v2", "db")
    stack.faults["db", "v3"] = Fault("hang")
    stack.push("v3", "db")
    stack.wait_until(lambda: stack.has_container("db", "v3"), "v3 starts")
    started_s = stack.cluster.loop.time()
    result = stack.run("mill git rollback prod")
    assert result.code == 6
    assert stack.cluster.loop.time() - started_s < 1
    cancel, rollback = find_commands(result.stderr)
    assert f'{live} "v2" serves, run: {cancel}' in result.stderr
    assert f'{first} "v1", run: {rollback}' in result.stderr
    for command in ("rollback db", "git rollback prod --dry-run", f"git rollback prod --to {live}"):
        assert cancel in stack.run(f"mill {command}").stderr

    page = stack.user.open_page("/sources/prod")
    assert first in label_of(find_form(page, "/rollback/"))
    assert f"is cancelled, {live} serves without this rollback" in page.text
    assert live in label_of(find_form(page, "/cancel$"))
    assert stack.user.submit(find_form(page, "/cancel$")).status_code == 303

    refusal = stack.run("mill git rollback prod").stderr
    assert f'{live} "v2" will serve' in refusal
    assert find_commands(refusal) == [rollback]
    assert not find_form(stack.user.open_page("/sources/prod"), "/cancel$")
    result = stack.run(rollback)
    assert "is rolling back\n" in result.text
    assert stack.list_serving("db") == {frozenset({"v1"})}


@pytest.mark.parametrize("case", ["terminal", "button", "later commit", "earlier hotfix"])
def test_advised_rollback_follows_only_the_deploy_that_it_announced(
    stack: Stack, case: str
) -> None:
    release(stack, "bug", "db")
    start_slow_migration(stack)
    _, rollback = find_commands(stack.run("mill git rollback prod").stderr)

    def confirm() -> str:
        if case == "later commit":
            stack.git("checkout", "-q", "main")
            release(stack, "fix", "app")
        elif case == "earlier hotfix":
            stack.edit("fix", "blog")
            assert stack.run("mill deploy blog.mill").code == 0
        return "y\n"

    is_refused = case not in ("terminal", "button")
    if case == "button":
        form = find_form(stack.user.open_page("/sources/prod"), "/rollback/")
        assert stack.user.submit(form).status_code == 303
    else:
        result = stack.run(rollback, confirm)
        assert "the rollback waits for it, and undoes it too" in result.text
        assert result.code == (6 if is_refused else 0)
    stack.settle()
    assert stack.is_serving("db", "bug") == stack.is_serving("web", "v2") == is_refused


def test_rollback_without_an_earlier_release_offers_only_the_cancel(stack: Stack) -> None:
    start_slow_migration(stack)
    (command,) = find_commands(stack.run("mill git rollback prod").stderr)
    assert command.startswith("mill cancel d-")
    assert find_form(stack.user.open_page("/sources/prod"), "/cancel$")


def test_rollback_of_another_service_ignores_the_deploy(stack: Stack) -> None:
    release(stack, "post", "blog")
    start_slow_migration(stack)
    assert stack.run("mill rollback blog").code == 0


@pytest.mark.parametrize("case", ["plain", "older client", "late request"])
def test_hotfix_that_would_undo_a_newer_release_is_refused(stack: Stack, case: str) -> None:
    start_slow_migration(stack)
    send = stack.cluster.network.send

    async def disturb(request: httpx.Request) -> httpx.Response:
        header = unquote(request.headers.get("mill-checkout", ""))
        if header and case == "older client":
            request.headers["mill-checkout"] = quote(re.sub(r',"live":"\w+"', "", header))
        while header and case == "late request" and not stack.cluster.is_idle:
            await asyncio.sleep(1)  # as after a question, an upload or a change of the leader
        return await send(request)

    stack.cluster.network.send = disturb
    stack.edit("fix", "app")
    stack.git("add", "-A")
    result = stack.run("mill deploy")
    assert result.code == 6
    assert stack.list_serving("web") == {frozenset({"v1", "v2"})}
    if case != "late request":
        assert "is running the task migrate; to stop it, run: mill cancel d-" in result.text

    for command in result.stderr.rpartition(": ")[2].split("&&"):
        stack.git(*command.split()[1:])
    stack.edit("fix", "app")
    assert stack.run("mill deploy").code == 0
    assert stack.list_serving("web") == {frozenset({"v1", "v2", "fix"})}


def test_refused_hotfix_is_deployed_if_it_is_requested_again(stack: Stack) -> None:
    start_slow_migration(stack)
    stack.edit("fix", "blog")
    assert "in migrate, web, worker" in stack.run("mill deploy").stderr
    assert "lacks 1 commit" in stack.run("mill deploy --yes").text
    assert stack.is_serving("blog", "fix")


def test_hotfix_that_has_the_newer_release_is_deployed_after_it(stack: Stack) -> None:
    start_slow_migration(stack)
    stack.git("checkout", "-q", "main")
    stack.edit("fix", "app")
    assert stack.run("mill deploy --yes").code == 0


@pytest.mark.parametrize(("change", "path", "code"), [("edit", "app.mill", 0), ("remove", ".", 6)])
def test_release_during_the_build_refuses_only_a_hotfix_that_undoes_it(
    stack: Stack, change: str, path: str, code: int
) -> None:
    stack.edit("v2", "blog")
    if change == "remove":
        stack.git("rm", "-qf", "blog.mill")
    stack.git("commit", "-qam", "Change the blog")
    stack.git("push", "-q", "origin", "main")
    stack.git("checkout", "-q", "HEAD~")
    stack.edit("fix", "app")
    stack.faults["build", "fix"] = Fault("hang")
    stack.cluster.loop.call_later(20, stack.faults.clear)
    assert stack.run(f"mill deploy --yes {path}").code == code
    assert frozenset({"v1"}) not in stack.list_serving("blog")


def test_wait_for_a_commit_names_only_another_deploy_for_cancelling(stack: Stack) -> None:
    start_slow_migration(stack)
    stack.git("checkout", "-q", "main")
    output = stack.run(f"mill git wait prod --commit {stack.push('v3', 'app')}").text
    assert output.count("running the task migrate; to stop it, run: mill cancel d-") == 1


@pytest.mark.parametrize("has_first_fix", [False, pytest.param(True, marks=pytest.mark.soak)])
def test_queued_hotfix_never_undoes_the_hotfix_that_it_waited_for(
    stack: Stack, has_first_fix: bool
) -> None:
    stack.edit("cart", "blog")
    assert stack.run("mill deploy --hold --detach").code == 0
    if has_first_fix:
        stack.edit("tax", "blog")
    else:
        stack.git("checkout", "-q", ".")
    stack.edit("login", "app")
    result = stack.run("mill deploy --yes --hold")
    assert stack.is_serving("blog", "cart")
    assert result.code == (0 if has_first_fix else 6)
    assert stack.run("mill deploy --yes --hold").code == 0
    assert stack.is_serving("web", "login")


@pytest.mark.parametrize("migration_s", [pytest.param(4, marks=pytest.mark.soak), 24])
def test_slow_discard_never_ends_a_hotfix_that_goes_live_meanwhile(
    stack: Stack, migration_s: int
) -> None:
    stack.edit("cart", "app", "blog")
    assert stack.run("mill deploy --yes --hold").code == 0
    stack.edit("tax", "app")
    stack.faults["migrate", "tax"] = Fault("hang")
    assert stack.run("mill deploy --yes --hold --detach").code == 0
    stack.wait_until(lambda: stack.has_container("migrate", "tax"), "the hotfix migrates")
    stack.cluster.loop.call_later(migration_s, stack.faults.clear)
    stack.git("reset", "-q", "--hard")
    stack.git("clean", "-qf")
    stack.push("v2", "db")
    stack.registry.fault = "slow"
    assert stack.run("mill hotfix discard web").code == 6
    stack.settle()
    assert stack.is_serving("web", "tax")


def test_second_hotfix_warns_only_of_the_changes_that_it_loses(stack: Stack) -> None:
    stack.edit("cart", "app")
    stack.edit("tax", "app")
    stack.git("add", "-A")
    stack.git("commit", "-qm", "Fix the cart")
    assert stack.run("mill deploy --yes --hold").code == 0
    stack.edit("login", "app")
    plan = stack.run("mill plan").text
    assert "replaces" not in plan
    assert "git checkout" not in plan
    stack.git("rm", "-q", "app/tax")
    assert stack.run("mill plan").text.count("lacks its version of: app/tax\n") == 1


def test_held_source_names_the_services_that_do_not_run_its_live_commit(stack: Stack) -> None:
    release(stack, "v2", "app")
    assert stack.run("mill rollback web --hold").code == 0
    assert "except     web (rolled back)" in stack.run("mill git show prod").text

"""Approvers, protected sources, requests on staging and the summary of a release, as users see them
through a follower.
"""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

import pytest

from tests.releases.forge import FORGE_URL
from tests.releases.gated_world import assert_refused, push, release, running_tag, world
from tests.releases.runtime import OTHER_KEY
from tests.releases.world import StoryWorld, find_form

pytestmark = pytest.mark.slow

__all__ = ["world"]


def write_work_tree(world: StoryWorld, **changes: object) -> None:
    Path("work").mkdir(exist_ok=True)
    for name, data in replace(world.forge.head.files, **changes).render().items():
        Path("work", name).write_bytes(data)


def change_leader(world: StoryWorld) -> None:
    world.cluster.loop.run(world.cluster.kill_leader(0))
    world.settle()


def test_withdrawn_approval_and_that_of_a_revoked_token_deploy_nothing(world: StoryWorld) -> None:
    def assert_waits_in_an_open_window() -> None:
        world.admin.read("mill git gate prod --no-window")
        world.settle()
        assert running_tag(world) == "v1"
        world.admin.read("mill git gate prod --window '0 0 29 2 *'")
        world.settle()

    world.admin.read("mill git gate prod --window '0 0 29 2 *' --approvers ada,bob --protected")
    commit = push(world, "Change web", web="v2")
    world.settle()
    for user in (world.bob, world.admin):
        world.ada.read("mill git approve prod")
        assert_refused(user, "mill git approve prod --off --commit 0000000", "is not approved")
        user.read("mill git approve prod --off")
    assert_refused(world.ada, "mill git approve prod --off", "no commit of prod")
    assert_waits_in_an_open_window()
    world.bob.read("mill git approve prod")
    assert f"approval of {commit.sha[:7]} for prod has ended" in world.admin.read(
        "mill token revoke bob"
    )
    assert_waits_in_an_open_window()
    world.ada.read("mill git approve prod")
    other = json.loads(world.admin.read("mill --json token create --name ada"))["id"]
    assert "approval" not in world.admin.read(f"mill token revoke {other}")
    world.admin.read("mill git gate prod --no-window")
    world.settle()
    assert running_tag(world) == "v2"


def test_only_approvers_approve_also_under_a_new_leader(world: StoryWorld) -> None:
    world.admin.read("mill git gate prod --window '0 0 29 2 *'")
    push(world, "Change web", web="v2")
    world.settle()
    world.bob.read("mill git approve prod")
    changed = world.admin.read("mill git gate prod --approvers Ada,eve --no-window")
    assert "is named eve" in changed
    assert "is named Ada" not in changed
    change_leader(world)
    assert running_tag(world) == "v1"
    for user in (world.bob, world.admin):
        assert_refused(user, "mill git approve prod", "is not one of its approvers")
    form = find_form(world.ada.open_page("/sources"), "/release/")
    assert form is not None
    assert world.bob.submit(form).status_code == 403
    assert_refused(world.bob, "mill token create --name ada", "may not")
    assert_refused(world.bob, "mill git gate prod --no-approvers", "may not")
    for options in ("--approvers ''", "--approvers ada,", "--approvers ada --no-approval"):
        assert_refused(world.admin, f"mill git gate prod {options}", "approv")
    assert world.click(world.ada, "/sources", form)
    world.settle()
    assert running_tag(world) == "v2"


def test_protected_source_changes_only_by_commit_or_admin(world: StoryWorld) -> None:
    world.admin.read("mill git gate prod --protected")
    change_leader(world)
    write_work_tree(world, web="hotfix")
    Path("task.mill").write_text('task "migrate" { image = "registry.test/migrate:other" }')
    Path("route.mill").write_text(
        'service "pay" {\n image = "registry.test/pay:v1"\n port = 80\n'
        ' route "shop.example.com" { path = "/pay" }\n}'
    )
    assert "only an admin may deploy" in world.bob.read("mill plan work")
    for command in (
        "mill deploy work",
        "mill deploy work --prune",
        "mill deploy task.mill",
        "mill deploy route.mill",
        "mill scale web=0",
        "mill git sync prod --retry",
        "mill git sync prod --no-cache",
        "mill git sync prod --allow-empty",
        "mill git sync prod --allow-unsafe web",
        "mill git sync prod --discard-hotfix",
    ):
        assert_refused(world.bob, command)
    assert_refused(world.bob, "mill git gate prod --off", "may not")
    assert running_tag(world) == "v1"
    for command in ("mill restart web", "mill git sync prod", "mill scale web-staging=2"):
        world.bob.read(command)
    manifest = Path("work/web.mill")
    manifest.write_text(manifest.read_text().replace("${var.mode}", "${secret(mode)}"))
    world.admin.read("mill secret set mode first")
    assert "bypasses the release gates of source prod" in world.admin.read("mill deploy work")
    world.admin.read("mill secret set mode second")
    assert_refused(world.bob, "mill restart web", "with newer secrets")
    assert_refused(world.bob, "mill hotfix discard web")
    assert running_tag(world) == "hotfix"


def test_others_roll_a_protected_source_back_but_not_forward(world: StoryWorld) -> None:
    write_work_tree(world, web="ungated")
    world.bob.read("mill deploy work")
    bad = release(world, web="v2")
    world.admin.read("mill git gate prod --protected --approvers ada")
    assert_refused(world.bob, "mill rollback web --to 2", "not from a good release")
    world.bob.read("mill git rollback prod")
    assert running_tag(world) == "v1"
    assert_refused(world.bob, "mill rollback web --to 3", "that was rolled back")
    assert_refused(world.bob, "mill git resume prod")
    push(world, "Edit the README", readme=1)
    world.settle()
    assert_refused(world.bob, f"mill git rollback prod --to {bad.sha}", "which was rolled back")
    assert running_tag(world) == "v1"
    release(world, web="v3")
    world.ada.read("mill git resume prod")
    world.settle()
    assert running_tag(world) == "v3"
    release(world, web="v4")
    world.bob.read("mill rollback web")
    assert running_tag(world) == "v3"


def test_manual_deploy_past_gates_and_hold_says_so_and_is_recorded(world: StoryWorld) -> None:
    release(world, web="v2")
    world.bob.read("mill git rollback prod")
    assert "prod is held" in world.bob.open_page("/").text
    write_work_tree(world, web="hotfix")
    for command in ("mill plan work", "mill deploy --yes work"):
        output = world.bob.read(command)
        assert "bypasses the release gates of source prod" in output
        assert "bypasses the hold of source prod" in output
    for command in (f"mill deploy-show {world.list_deploys()[-1]['id']}", "mill changes"):
        assert "gates bypassed by bob" in world.ada.read(command)
    assert "bypass" not in world.bob.read("mill scale worker=2")


def test_commit_waits_for_its_own_requests_on_staging(world: StoryWorld) -> None:
    def send_requests(duration_s: float) -> None:
        world.cluster.has_traffic = True
        world.cluster.wait(duration_s)
        world.cluster.has_traffic = False
        world.settle()

    def count_requests() -> int:
        return world.ada.get_json("/v1/sources/prod")["gated"]["traffic"]["requests"]

    world.cluster.has_traffic = False
    world.admin.read("mill git gate prod --after-requests 60 --no-approval")
    push(world, "Change only the worker", worker="v2")
    world.settle()
    shown = world.ada.read("mill git show prod")
    assert "it needs 60 successful requests on staging (staging served no requests)" in shown
    send_requests(3)
    counted = count_requests()
    assert 0 < counted < 60
    change_leader(world)
    push(world, "Edit the README", readme=1)
    world.settle()
    assert (count_requests(), running_tag(world, "worker")) == (counted, "v1")
    send_requests(3)
    assert running_tag(world, "worker") == "v2"

    push(world, "Break web", web="v2-500")
    world.settle()
    send_requests(10)
    traffic = world.ada.get_json("/v1/sources/prod")["gated"]["traffic"]
    assert traffic["failed"] == traffic["requests"] >= 60
    assert running_tag(world) == "v1"
    world.admin.read("mill git gate prod --no-after --approval")
    assert_refused(world.admin, "mill git gate prod --after-requests 5", "--after staging")


def test_approver_is_notified_and_sees_the_whole_release(world: StoryWorld) -> None:
    running = world.forge.head
    commits = [
        push(world, "Add a <b>migration</b>", worker="v2"),
        push(world, "Rotate the key", prod_key=OTHER_KEY),
        push(world, "Edit the README", readme=1),
    ]
    world.settle()
    world.cluster.wait(60)
    page, head = world.ada.open_page("/sources"), commits[-1].sha
    plan = world.ada.read("mill plan --source prod")
    links = [f"{FORGE_URL}/team/app/commit/{commit.sha}" for commit in commits]
    links.append(f"{FORGE_URL}/team/app/compare/{running.sha}...{head}")
    assert set(links) <= {link.attributes["href"] for link in page.find_all("a")}
    assert all(link in plan for link in links)
    for text in (plan, page.text):
        assert f"3 commits since {running.sha[:7]}" in text
        assert all(commit.subject in text for commit in commits)
        assert "api.key changes; web will restart" in text
        assert "migrate runs before the services start" in text
        assert "requests, of which 0 failed" in text
    review = json.loads(world.ada.read("mill plan --source prod --json"))["review"]
    assert (review["migrations"], review["commits_problem"]) == (["migrate"], "")

    waiting = f"{head[:7]} is waiting for approval"
    assert waiting in world.ada.open_page("/").text
    assert any(waiting in message for message in world.forge.notifications)
    world.ada.read("mill status --check")
    world.ada.read("mill git approve prod")
    assert waiting not in world.ada.open_page("/").text


def test_wait_with_watch_fails_if_the_commit_is_rolled_back(world: StoryWorld) -> None:
    wait = "mill git wait staging --watch --commit"
    good = push(world, "Change web", web="v2")
    assert "is being watched" in world.ada.read(f"{wait} {good.sha}")
    assert "watch_until" not in world.ada.get_json("/v1/sources/staging")
    world.ada.read("mill scale worker-staging=2")
    world.ada.read(f"{wait} {good.sha}")
    bad = push(world, "Break web", web="v3-500")
    assert_refused(world.ada, f"{wait} {bad.sha}", "rolled back")


def test_approval_during_a_hold_says_that_a_committed_hotfix_deploys(world: StoryWorld) -> None:
    release(world, web="v2")
    world.bob.read("mill git rollback prod")
    write_work_tree(world, web="hotfix")
    world.bob.read("mill deploy --yes work")
    commit = push(world, "Commit the hotfix", web="hotfix")
    world.settle()
    form = find_form(world.ada.open_page("/sources"), "/sources/prod/release")
    assert form is not None
    for text in (form.text, world.ada.read("mill git approve prod")):
        assert "held after a rollback" in text
    assert "this commit ends the hold by itself" in form.text
    world.settle()
    source = json.loads(world.ada.read("mill --json git show prod"))
    assert (source["status"], source["applied"]) == ("synced", commit.sha)


def test_service_page_does_not_call_the_restored_release_rolled_back(world: StoryWorld) -> None:
    release(world, web="v2")
    world.bob.read("mill git rollback prod")
    world.settle()
    assert "; restored by bob's rollback" in world.ada.open_page("/services/web").text

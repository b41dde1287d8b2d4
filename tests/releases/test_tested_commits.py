"""A commit that has passed staging can be released after later ones have passed too."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from reconciler.executor.leader.control_loops import trim_history_command
from reconciler.executor.storage.image_pruning import remove_expired_images
from reconciler.fsm.commands import ApproveCommit
from reconciler.fsm.images import PRUNE_RETENTION
from reconciler.git.reader.repository_poller import MAX_LISTED_COMMITS
from tests.releases import gated_world
from tests.releases.cluster import running_cluster
from tests.releases.forge import Files
from tests.releases.gated_world import world
from tests.releases.ordinary_stack import Fault, Stack, running_stack, with_watch
from tests.releases.world import StoryWorld

__all__ = ["world"]
pytestmark = pytest.mark.slow

WEEK_MS = 7 * 86_400_000
CLOSE_WINDOW = "mill git gate prod --window '0 0 29 2 *'"


@pytest.fixture
def stack(tmp_path: Path) -> Iterator[Stack]:
    with running_stack(tmp_path, "--after staging --approval") as stack:
        yield stack


def stage(stack: Stack, change: str, *parts: str) -> str:
    commit = stack.push(change, *parts)
    stack.settle()
    return commit[:7]


def release(stack: Stack, commit: str) -> str:
    result = stack.run(f"mill git release prod --commit {commit}", lambda: "y\n")
    assert result.code == 0, result.text
    stack.settle()
    assert stack.show()["applied"].startswith(commit)
    return result.text


def assert_refused(stack: Stack, commit: str, reason: str) -> None:
    live = stack.show()["applied"]
    for verb in ("release", "approve"):
        result = stack.run(f"mill git {verb} prod --commit {commit}", lambda: "y\n")
        assert (result.code, reason in result.text) == (6, True), result.text
    stack.settle()
    assert stack.show()["applied"] == live


def test_commit_keeps_its_images_for_ten_later_commits_and_a_week(stack: Stack) -> None:
    expired = stage(stack, "expired", "app")
    stage(stack, "between", "app")
    tested = stage(stack, "tested", "app", "blog")
    later = [stage(stack, f"later{number}", "app", "blog") for number in range(10)]
    for number in range(20):  # the newest deploys are never trimmed
        stack.reader.read(f"mill scale blog={2 - number % 2}")
    cluster = stack.cluster
    ledger = cluster.processes[cluster.log.leader].node.ledger
    next_week_ms = ledger.state.time_ms + WEEK_MS
    assert_refused(stack, expired, "is gone")
    cluster.loop.run(ledger.propose_command(trim_history_command(ledger.state, next_week_ms)))
    assert cluster.loop.run(remove_expired_images(ledger, PRUNE_RETENTION, next_week_ms))
    cluster.loop.run(cluster.kill_leader(0))
    stack.settle()
    stack.faults["build", "tested"] = Fault("crash")

    text = release(stack, tested)
    assert all(commit in text.partition("leaves out 10 later")[2] for commit in later)
    assert "no image is promoted" not in text
    assert "does not get the image" not in text
    assert stack.list_serving("web") == {frozenset({"v1", "expired", "between", "tested"})}
    assert stack.show()["gated"]["commit"].startswith(later[-1])
    assert later[-1] in stack.user.read(f"mill git approve prod --commit {later[3]}")
    stack.settle()
    assert stack.show()["applied"].startswith(later[3])
    assert_refused(stack, later[2], "the next commit of prod is")


def test_approval_waits_for_the_window_and_outlasts_later_commits(stack: Stack) -> None:
    first, second, _ = (stage(stack, change, "blog") for change in "abc")
    stack.user.read(CLOSE_WINDOW)
    assert stack.run(f"mill git release prod --commit {second}").code == 6
    assert "leaves out" in stack.user.read(f"mill git approve prod --commit {second} --dry-run")
    stack.user.read(f"mill git approve prod --commit {second}")
    assert_refused(stack, first, f"{second} is approved")
    stage(stack, "d", "blog")
    assert not stack.is_serving("blog", "b")
    stack.user.read("mill git gate prod --no-window")
    stack.settle()
    assert stack.show()["applied"].startswith(second)


def test_overtaken_approval_of_an_older_leader_deploys_nothing(stack: Stack) -> None:
    tested = stage(stack, "tested", "blog")
    stage(stack, "later", "blog")
    ledger = stack.cluster.processes[stack.cluster.log.leader].node.ledger
    approval = ApproveCommit("prod", stack.git("rev-parse", tested), "root")
    stack.cluster.loop.run(ledger.propose_command(approval))
    stack.settle()
    assert not stack.is_serving("blog", "tested")
    stack.user.read(f"mill git approve prod --commit {tested}")
    stack.settle()
    assert stack.is_serving("blog", "tested")


def test_later_commits_that_fail_on_staging_leave_the_commit_releasable(stack: Stack) -> None:
    tested = stage(stack, "tested", "app")
    stage(stack, "later", "app")
    stack.faults["web", "bug"] = Fault("crash", after_s=12)
    stage(stack, "bug", "app")
    (stack.checkout / "broken.mill").write_text("service {")
    stage(stack, "invalid")
    assert "leaves out 3 later commits" in release(stack, tested)


def test_image_is_promoted_after_neighbours_have_changed_its_context(tmp_path: Path) -> None:
    with running_cluster(tmp_path) as cluster:
        world = StoryWorld(cluster)
        world.set_up(Files(is_built=True))
        commits = []
        for number in range(8):
            commits.append(gated_world.push(world, "Edit the docs", web="v2", readme=number))
            world.settle()
        assert "warning" not in world.ada.read(f"mill git release prod --commit {commits[1].sha}")
        world.settle()
        assert gated_world.running_tag(world) == "v2"


def test_revert_ends_the_approval_of_a_waiting_commit(stack: Stack) -> None:
    stack.user.read(CLOSE_WINDOW)
    stack.user.read(f"mill git approve prod --commit {stage(stack, 'bug', 'blog')}")
    stack.git("revert", "--no-edit", "HEAD")
    stage(stack, "docs")
    stack.user.read("mill git gate prod --no-window")
    stack.settle()
    assert not stack.is_serving("blog", "bug")


@pytest.mark.parametrize("has_revert_passed", [False, True])
def test_revert_at_a_forge_stops_an_approved_commit_until_it_is_approved_again(
    stack: Stack, has_revert_passed: bool
) -> None:
    stack.user.read(CLOSE_WINDOW)
    bug = stage(stack, "bug", "app")
    stack.user.read(f"mill git approve prod --commit {bug}")
    (stack.checkout / "app" / "bug").unlink()
    if not has_revert_passed:
        stack.faults["migrate", "other"] = Fault("crash")
        stack.edit("other", "app")
    revert = stage(stack, f"revert {bug}")
    stack.user.read("mill git gate prod --no-window")
    stack.settle()
    assert not stack.is_serving("web", "bug")
    assert f"reverted by {revert}" in stack.user.read(f"mill git approve prod --commit {bug}")
    stack.settle()
    assert stack.is_serving("web", "bug")


@pytest.mark.parametrize("has_later_commit", [False, True])
@pytest.mark.parametrize(
    "pause", [CLOSE_WINDOW.replace("prod", "staging"), "mill git suspend staging", ""]
)
def test_revert_that_staging_lacks_or_a_long_history_hides_stops_an_approved_commit(
    stack: Stack, pause: str, has_later_commit: bool
) -> None:
    stack.user.read(CLOSE_WINDOW)
    bug = stage(stack, "bug", "blog")
    stack.user.read(f"mill git approve prod --commit {bug}")
    if has_later_commit:
        stage(stack, "later")
    if pause:
        stack.user.read(pause)
    stack.git("revert", "--no-edit", bug)
    for number in range(0 if pause else MAX_LISTED_COMMITS):
        stack.git("commit", "--allow-empty", "--quiet", "--message", f"note {number}")
    stage(stack, "docs")
    stack.user.read("mill git gate prod --no-window")
    stack.settle()
    assert not stack.is_serving("blog", "bug")
    stack.user.read(f"mill git approve prod --commit {bug}")
    stack.settle()
    assert stack.is_serving("blog", "bug")


def test_ordinary_commit_at_the_gate_of_staging_leaves_an_approved_commit_next(
    stack: Stack,
) -> None:
    stack.user.read(CLOSE_WINDOW)
    stack.user.read(f"mill git approve prod --commit {stage(stack, 'feature', 'blog')}")
    stack.user.read(CLOSE_WINDOW.replace("prod", "staging"))
    stage(stack, "docs")
    stack.user.read("mill git gate prod --no-window")
    stack.settle()
    assert stack.is_serving("blog", "feature")


def test_revert_can_be_approved_while_the_source_is_suspended(stack: Stack) -> None:
    stage(stack, "bug", "blog")
    stack.user.read("mill git suspend prod")
    stack.git("revert", "--no-edit", "HEAD")
    fix = stage(stack, "fix", "blog")
    stack.user.read(f"mill git approve prod --commit {fix}")
    stack.user.read("mill git suspend staging")
    stage(stack, "docs")
    stack.user.read("mill git resume prod")
    stack.settle()
    assert stack.is_serving("blog", "fix")


def test_second_approval_names_later_commits_and_the_command_for_the_newest(stack: Stack) -> None:
    stack.user.read(CLOSE_WINDOW)
    bug = stage(stack, "bug", "blog")
    assert "already" not in stack.user.read("mill git approve prod")
    assert "newest" not in stack.user.read("mill git approve prod")
    later = [stack.push("docs")[:7], stage(stack, "fix", "blog")]
    for text in (stack.user.read("mill git show prod"), stack.user.open_page("/sources/prod").text):
        assert f"{later[0]} docs" in text
        assert f"{later[1]} fix" in text
    for options in ("", f"--commit {bug}"):
        result = stack.run(f"mill git approve prod {options}", lambda: "n\n")
        assert (result.code, f"{bug} is already approved" in result.text) == (0, True)
    stack.user.read(result.text.rpartition("run: ")[2])
    stack.user.read("mill git gate prod --no-window")
    stack.settle()
    assert stack.show()["applied"].startswith(later[1])


def test_only_a_commit_without_the_rolled_back_version_ends_the_hold(stack: Stack) -> None:
    good = stage(stack, "good", "blog")
    bad = stage(stack, "bug", "blog")
    release(stack, stage(stack, "docs"))
    stack.user.read("mill git rollback prod")
    assert_refused(stack, bad, "version of blog has failed or was rolled back")
    assert stack.run(f"mill git release prod --commit {good}").code == 6
    assert "held" in stack.user.read(f"mill git approve prod --commit {good}")
    stack.settle()
    assert not stack.is_serving("blog", "good")
    release(stack, good)
    assert_refused(stack, bad, "rolled back")


def test_overtaken_approval_deploys_nothing_after_a_failure(stack: Stack) -> None:
    good, bad, last = (
        stage(stack, "good", "blog"),
        stage(stack, "bug", "blog"),
        stage(stack, "docs"),
    )
    stack.user.read(CLOSE_WINDOW)
    for commit in (good, last):
        stack.user.read(f"mill git approve prod --commit {commit}")
    stack.faults["blog", "bug"] = Fault("crash")
    stack.user.read("mill git gate prod --no-window")
    stack.settle()
    assert not stack.is_serving("blog", "good")
    assert_refused(stack, bad, "version of blog has failed")
    release(stack, good)


def test_commit_is_refused_without_evidence_from_staging(stack: Stack) -> None:
    (stack.checkout / "app.mill").write_text(with_watch()["app.mill"])
    replaced = stack.push("replaced", "app")
    stack.reader.read(f"mill git wait staging --commit {replaced}")
    passed = stage(stack, "passed", "app")
    failed = stage(stack, "bug", "blog")
    stage(stack, "docs")
    assert_refused(stack, replaced, "the next commit of prod is")
    stack.faults["blog", "bug"] = Fault("crash")
    assert stack.run("mill restart blog-staging").code
    assert_refused(stack, failed, "version of blog-staging has since failed")
    stack.user.read("mill git gate prod --after-requests 100000")
    assert_refused(stack, passed, "requests")
    stack.user.read("mill rollback web-staging --yes")
    assert_refused(stack, passed, "the next commit of prod is")


def test_commit_is_refused_after_its_image_was_pruned(stack: Stack) -> None:
    manifest = stack.checkout / "app.mill"
    manifest.write_text(manifest.read_text().partition("task ")[0])
    tested = stage(stack, "tested", "app")
    manifest.unlink()  # the images of removed services are not kept
    for change in "abcd":
        stage(stack, change, "blog")
    ledger = stack.cluster.processes[stack.cluster.log.leader].node.ledger
    now_ms = ledger.state.time_ms + WEEK_MS
    stack.cluster.loop.run(remove_expired_images(ledger, PRUNE_RETENTION, now_ms))
    assert_refused(stack, tested, "no available node stores the image")


def test_hotfix_holds_the_tested_commit_until_the_fix_has_passed(stack: Stack) -> None:
    stack.edit("fix", "blog")
    assert stack.run("mill deploy --hold").code == 0
    hotfix = (stack.checkout / "blog.mill").read_text()
    stack.git("checkout", ".")
    tested = stage(stack, "tested", "blog")
    stage(stack, "docs")
    assert stack.run(f"mill git release prod --commit {tested}").code == 6
    stack.user.read(f"mill git approve prod --commit {tested}")
    stack.settle()
    assert stack.is_serving("blog", "fix")
    (stack.checkout / "blog.mill").write_text(hotfix)
    fix = stage(stack, "commit-the-fix")
    for _ in range(3):
        assert stack.show()["gated"]["commit"].startswith(fix)
        stack.user.read("mill git sync prod")
        stack.cluster.wait(1)


def test_commit_that_a_force_push_has_dropped_is_refused(stack: Stack) -> None:
    dropped = stage(stack, "dropped", "blog")
    stack.git("reset", "--hard", "HEAD~1")
    stack.git("push", "-qf", "origin", "main")
    stage(stack, "other", "blog")
    assert_refused(stack, dropped, "not in the history of main")


def test_tested_commit_needs_its_own_checks_and_an_approver(world: StoryWorld) -> None:
    tested = gated_world.push(world, "Tested", web="v2")
    tested.check = "failure"
    world.settle()
    gated_world.push(world, "Later", web="v3")
    world.settle()
    command = f"mill git release prod --commit {tested.sha}"
    gated_world.assert_refused(world.ada, command, "its checks have not passed")
    tested.check = "success"
    world.admin.read("mill git gate prod --approvers ada")
    gated_world.assert_refused(world.bob, command, "approve")
    world.ada.read(command)
    world.settle()
    assert gated_world.running_tag(world) == "v2"

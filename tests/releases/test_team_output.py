"""The output names what a commit has changed."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.releases import forge
from tests.releases.cluster import running_cluster
from tests.releases.forge import FORGE_URL, Files
from tests.releases.gated_world import push
from tests.releases.ordinary_stack import running_stack
from tests.releases.world import StoryWorld


@pytest.mark.slow
def test_deploys_omit_the_workloads_that_keep_their_image(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    task = 'task "assets" { build { }; run = "before" }\n'
    monkeypatch.setattr(forge, "WEB_MANIFEST", forge.WEB_MANIFEST + task)
    with running_cluster(tmp_path) as cluster:
        world = StoryWorld(cluster)
        world.set_up(Files(is_built=True))
        for changes, is_web_named in (
            ({"worker": "v2", "readme": 1}, False),
            ({"web": "v2"}, True),
        ):
            push(world, "Change an app", **changes)
            world.settle()
            deploy = world.list_deploys()[-1]
            actions = {item["name"]: item["action"] for item in deploy["services"]}
            assert actions["web-staging"] == "update"
            unaffected = [] if is_web_named else ["web-staging", "assets-staging"]
            assert deploy.get("unaffected", []) == unaffected
            rows = world.ada.read("mill deploys").splitlines()
            items = world.ada.open_page("/deploys").find_all("li")
            for text in (
                next(row for row in rows if deploy["id"] in row),
                next(item.text for item in items if "Change an app" in item.text),
            ):
                assert ("web-staging" in text) == is_web_named
                assert ("worker-staging" in text) != is_web_named


@pytest.mark.slow
def test_short_commits_are_planned_and_a_release_counts_its_commits(tmp_path: Path) -> None:
    with running_stack(tmp_path, "--after staging --approval") as stack:
        (tmp_path / "alarm.mill").write_text('alarm "team" { slack = "chat"; only = ["release"] }')
        stack.user.read(f"mill secret set chat {FORGE_URL}/chat")
        stack.user.read(f"mill deploy {tmp_path}/alarm.mill")
        commits = [stack.push(change, "blog") for change in "abc"]
        stack.settle()
        plan = "mill plan --source prod --commit"
        assert f"{plan} {commits[-1][:7]}" in stack.user.open_page("/sources").text
        for commit in commits:
            assert stack.user.read_json(f"{plan} {commit[:7]}")["commit"] == commit
        assert stack.run(f"{plan} 0000000").code
        stack.user.read("mill git approve prod")
        stack.cluster.wait(30)
        (message,) = (text for text in stack.cluster.forge.notifications if "prod: " in text)
        assert "went live (3 commits)" in message


@pytest.mark.slow
def test_wait_accepts_only_a_rollback_that_preceded_the_commit(tmp_path: Path) -> None:
    with running_stack(tmp_path) as stack:
        earlier = [stack.push("bug", "blog"), stack.push("docs")]
        stack.settle()
        stack.user.read("mill rollback blog --yes")
        wait = "mill git wait prod --timeout 2m --or-later --commit"
        assert stack.run(f"{wait} {earlier[1]}").code == 6
        later = []
        for parts in ((), ("app",), ("db",)):
            later += [stack.push("skipped"), stack.push("next", *parts)]
            assert "keeps the rollback of blog" in stack.user.read(f"{wait} {later[-1]} --watch")
            assert [stack.run(f"{wait} {commit}").code for commit in earlier] == [6, 6]
        assert not stack.is_serving("blog", "bug")
        for commit in later:
            assert "keeps the rollback of blog" in stack.user.read(f"{wait} {commit}")
        assert stack.run(f"mill git wait prod --commit {later[-1]}").code == 6
        stack.user.read("mill rollback web --yes")
        assert stack.run(f"{wait} {later[-1]}").code == 6


@pytest.mark.slow
def test_repeated_progress_request_for_an_undeployed_commit_works_while_the_git_host_is_down(
    tmp_path: Path,
) -> None:
    with running_stack(tmp_path) as stack:
        stack.push("bug", "blog")
        stack.settle()
        stack.user.read("mill rollback blog --yes")
        stack.push("next")
        stack.settle()
        progress = f"/v1/sources/prod/commits/{'1' * 7}"
        assert stack.user.get_json(progress)["result"] == "pending"
        stack.cluster.forge.fault = "down"
        assert stack.user.get_json(progress)["result"] == "pending"

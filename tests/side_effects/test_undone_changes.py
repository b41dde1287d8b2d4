"""Images, advice and warnings after a rebuild or a manual change has been undone."""

from __future__ import annotations

import re

import pytest

from tests.side_effects.monorepo import Monorepo

pytestmark = pytest.mark.slow

ROLLBACKS = ["mill git rollback prod --yes", "mill rollback web --hold --yes"]


@pytest.mark.parametrize("has_staging", [True, False])
def test_resume_does_not_restore_a_rolled_back_rebuild(repo: Monorepo, has_staging: bool) -> None:
    if has_staging:
        repo.add_staging()
        repo.rebuild()
    good = repo.list_images("web")
    repo.rebuild()
    repo.run("mill git rollback prod --yes")
    repo.commit(api="v2")
    repo.run("mill git resume prod")
    assert repo.list_images("api")[0].endswith("-v2")
    assert repo.list_images("web") == good
    with repo.expect_work():
        repo.commit(docs="v2")
    assert repo.show_source()["status"] == "synced"


def test_commit_that_describes_the_running_images_ends_the_hold(repo: Monorepo) -> None:
    repo.rebuild()
    repo.run("mill git rollback prod --yes")
    with repo.expect_work():
        repo.commit(api="v2")
    good = repo.list_images("api") + repo.list_images("web")
    repo.commit(api="v1", docs="v2")
    assert repo.show_source()["status"] == "synced"
    assert repo.list_images("api") + repo.list_images("web") == good
    assert repo.state.tasks["migrate"].digest == repo.state.live_revision("api").digest


def test_new_setting_does_not_restore_a_rolled_back_rebuild(repo: Monorepo) -> None:
    good = repo.list_images("web")
    repo.rebuild()
    repo.run("mill rollback web --yes")
    repo.edit("shop/web.mill", "port", 'env { A = "1" }; port')
    with repo.expect_work("", "web"):
        repo.commit(docs="v2")
    assert repo.list_images("web") == good


@pytest.mark.parametrize("rollback", ROLLBACKS)
def test_advice_after_the_rollback_of_a_rebuild_ends_the_hold(repo: Monorepo, rollback: str):
    repo.add_staging()
    repo.rebuild()
    good = repo.list_images("web")
    repo.rebuild()
    for command in (rollback, "mill git sync prod --no-cache", "mill git show prod"):
        output = repo.run(command, may_fail=True)
        assert "mill git release prod" in output
        assert not re.search("settings|revert the commit", output), output
    result = repo.admin.run("mill git release prod", lambda: "y\n")
    assert result.code == 0, result.text
    repo.settle()
    assert repo.show_source()["status"] == "synced"
    assert repo.list_images("web") == good
    with repo.expect_work("api web", "api migrate web"):
        repo.rebuild()


def test_rollback_past_a_rebuild_names_its_commit_once(repo: Monorepo) -> None:
    good = repo.live
    repo.commit(api="bad")
    repo.rebuild()
    output = repo.run(f"mill git rollback prod --to {good} --yes")
    assert f"ran for {repo.live[:7]} and" in output
    assert "revert the commit" in output


@pytest.mark.parametrize("rollback", ["rollback web", "rollback web --to 2", "git rollback prod"])
def test_advice_restores_the_routes_that_a_rollback_removed(repo: Monorepo, rollback: str) -> None:
    good = repo.list_images("web")
    repo.commit(web="bad")
    for host in "abc":
        repo.edit("shop/web.mill", 'route "shop', f'route "{host}.test" {{ }}\n route "shop')
        repo.commit()
    advice = repo.run(f"mill {rollback} --yes").partition("has already run")[2].partition("\n")[0]
    repo.run(*(f"{command} --yes" for command in re.findall(r"mill [\w -]+", advice)))
    assert "c.test" in repo.run("mill routes")
    assert repo.list_images("web") == good


def test_kept_scaling_is_not_called_a_hotfix(repo: Monorepo) -> None:
    repo.run("mill scale api=3")
    repo.commit(web="v2")
    assert "api keeps its scaling" in repo.run("mill git show prod")
    repo.rebuild()
    repo.commit(web="v3")
    assert "keeps its hotfix" not in repo.run("mill git show prod", "mill git wait prod")


@pytest.mark.parametrize("end", ["discard", "commit"])
def test_ended_hotfix_is_not_shown_as_kept(repo: Monorepo, end: str) -> None:
    repo.change(web="fixed")
    repo.run("mill deploy web.mill")
    repo.change(web="v1")
    repo.rebuild()
    assert "web keeps its hotfix" in repo.run("mill git show prod")
    if end == "discard":
        repo.run("mill hotfix discard web")
    else:
        repo.commit(web="fixed")
    assert "keeps its hotfix" not in repo.run("mill git show prod")
    repo.commit(docs="v2")
    assert "keeps its hotfix" not in repo.run("mill git show prod")

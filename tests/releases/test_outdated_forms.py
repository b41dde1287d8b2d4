"""A form of the web UI has the consequences that its page showed, or is refused."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.releases.ordinary_stack import running_stack
from tests.releases.world import find_form

pytestmark = pytest.mark.slow


def test_approval_from_before_a_resolved_hotfix_is_refused(tmp_path: Path) -> None:
    with running_stack(tmp_path, "--after staging --approval") as stack:
        stack.edit("fix", "blog")
        assert stack.run("mill deploy --hold").code == 0
        stack.git("checkout", ".")
        stack.push("better", "blog")
        stack.settle()
        outdated = find_form(stack.user.open_page("/sources/prod"), "/approve/")
        resolve = find_form(stack.user.open_page("/sources/prod"), "/resolve/")
        assert "“better”" in resolve.text
        assert stack.user.submit(resolve).status_code == 303
        stack.settle()
        page = stack.user.open_page("/sources/prod")
        assert not find_form(page, "/approve/")
        refusal = stack.user.submit(outdated)
        assert refusal.status_code == 409
        assert "its plan has changed since you read it" in refusal.text
        stack.settle()
        assert stack.is_serving("blog", "fix")

        form = find_form(page, "/release/")
        for part in ("“better”", "blog: image", "ends the hotfix of blog"):
            assert part in form.text
        assert stack.user.submit(form).status_code == 303
        stack.settle()
        assert stack.is_serving("blog", "better")


def test_release_is_refused_after_a_change_of_its_plan_but_not_after_an_unrelated_deploy(
    tmp_path: Path,
) -> None:
    with running_stack(tmp_path, "--after staging --approval") as stack:
        stack.push("v2", "app", "blog")
        stack.settle()
        outdated = find_form(stack.user.open_page("/sources/prod"), "/release/")
        assert stack.run("mill scale blog=2").code == 0
        assert stack.user.submit(outdated).status_code == 409
        stack.settle()
        form = find_form(stack.user.open_page("/sources/prod"), "/release/")
        assert "blog: replicas 2 1" in form.text
        assert stack.run("mill restart blog-staging").code == 0
        stack.push("v3", "blog")
        stack.settle()
        assert stack.user.submit(form).status_code == 303
        stack.settle()
        assert stack.list_serving("blog") == {frozenset({"v1", "v2"})}


def test_same_form_acts_from_a_second_tab_but_not_for_a_double_click(tmp_path: Path) -> None:
    with running_stack(tmp_path) as stack:
        first, second = (find_form(stack.user.open_page("/services/blog"), "/scale") for _ in "ab")
        clicks = [stack.user.submit(first, replicas="2").headers["location"] for _ in range(2)]
        assert clicks[0] == clicks[1]
        stack.settle()
        assert stack.run("mill scale blog=1").code == 0
        assert stack.user.submit(second, replicas="2").headers["location"] != clicks[0]
        stack.settle()
        assert stack.reader.get_json("/v1/services/blog")["replicas"]["healthy"] == 2


def test_discard_ends_only_the_change_that_its_page_showed(tmp_path: Path) -> None:
    with running_stack(tmp_path) as stack:
        assert stack.run("mill scale blog=2").code == 0
        outdated = find_form(stack.user.open_page("/services/blog"), "/discard/")
        stack.edit("fix", "blog")
        assert stack.run("mill deploy --yes").code == 0
        stack.settle()
        assert stack.user.submit(outdated).status_code == 409
        assert stack.is_serving("blog", "fix")
        form = find_form(stack.user.open_page("/sources/prod"), "/discard/")
        assert "“v1” in place of the hotfix of blog" in form.text
        assert stack.user.submit(form).headers["location"].startswith("/deploys/d-")
        stack.settle()
        assert stack.list_serving("blog") == {frozenset({"v1"})}


def test_discard_names_the_changes_of_a_commit_that_waits_behind_the_hotfix(tmp_path: Path) -> None:
    with running_stack(tmp_path) as stack:
        stack.edit("fix", "blog")
        assert stack.run("mill deploy --hold").code == 0
        stack.git("checkout", "blog.mill")
        stack.push("v2", "db", "blog")
        stack.settle()
        assert "db: image" in find_form(stack.user.open_page("/sources/prod"), "/discard/").text


def test_service_at_zero_can_be_scaled_up(tmp_path: Path) -> None:
    with running_stack(tmp_path) as stack:
        assert stack.run("mill scale blog=0").code == 0
        stack.settle()
        page = stack.user.open_page("/services/blog")
        assert not find_form(page, "/restart")
        assert stack.user.submit(find_form(page, "/scale")).status_code == 303
        stack.settle()
        assert stack.is_serving("blog", "v1")

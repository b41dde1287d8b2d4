"""Pages and commands show what a release waits for, what has failed, and why a service is down."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.releases.obstacle_cases import OBSTACLES, blocked_stack
from tests.releases.ordinary_stack import Fault, Stack, running_stack
from tests.releases.plain_site import BACKEND, Page, running_plain_site
from tests.releases.small_stack import SMALL_STACK, commit_all
from tests.releases.world import find_form

pytestmark = pytest.mark.slow

ERROR = "FATAL: queue is corrupt"


@pytest.fixture
def stack(tmp_path: Path) -> Iterator[Stack]:
    with running_stack(tmp_path, files=SMALL_STACK) as stack:
        yield stack


def read_page(stack: Stack, path: str) -> str:
    return stack.user.open_page(path).text


def test_deploy_says_that_it_waits_for_a_failing_page(tmp_path: Path) -> None:
    with running_plain_site(tmp_path) as site:
        site.pages["v2", "/"] = Page(500)
        commit = site.stack.push("v2", "app")
        site.wait_until(lambda: len(site.requests) > 10)
        for path in ("/", f"/deploys/{site.find_deploy(commit).id}"):
            assert "still answers GET / with HTTP 500" in read_page(site.stack, path)


def test_crash_stays_visible_while_its_watch_runs_and_after_it_has_passed(stack: Stack) -> None:
    stack.push("v2", "app")
    stack.wait_until(lambda: stack.is_serving("web", "v2") and stack.cluster.is_idle, "v2 serves")
    deploy = stack.user.read("mill -q deploys").split()[0]
    stack.crash("web", "v2")
    stack.cluster.wait(15)
    crash = f"web failed during the watch of {deploy}: exited with code 1"
    for text in (read_page(stack, "/"), stack.user.read("mill status")):
        assert crash in text
    assert crash in read_page(stack, f"/deploys/{deploy}")
    stack.settle()
    assert crash in read_page(stack, f"/deploys/{deploy}")
    assert crash not in read_page(stack, "/")


def test_alarm_of_a_crash_loop_has_its_log_line(stack: Stack) -> None:
    stack.settle()
    stack.faults["blog", "v1"] = Fault("crash", 8)
    stack.logs["blog", "v1"] = [ERROR]
    stack.crash("blog")
    stack.wait_until(lambda: "keeps restarting" in stack.reader.read("mill alarms"), "it loops")
    for text in (stack.user.read("mill alarms"), read_page(stack, "/services/blog")):
        assert ERROR in text


def test_stopped_dependency_is_a_link_and_its_start_is_the_advice(tmp_path: Path) -> None:
    variable = 'env { DATABASE_URL = "postgres://app@blog:5432/app" }'
    with running_plain_site(tmp_path, variable) as site:
        stack = site.stack
        stack.settle()
        stack.user.read("mill scale blog=0")
        site.pages["*", "*"] = Page(500)
        site.visitors = 20
        site.wait_until(lambda: any("failing requests" in text for text in site.list_alarms()))

        def read_alarm() -> dict:
            alarms = stack.reader.get_json("/v1/alarms")["alarms"]
            return next(alarm for alarm in alarms if alarm["kind"] == "errors")

        assert read_alarm()["hint"].startswith("it needs blog, which is scaled to zero: start blog")
        for path in ("/", "/services/web"):
            links = stack.user.open_page(path).find_all("a")
            assert [a.attributes["href"] for a in links if a.text == "Go to blog"] == [
                "/services/blog"
            ]
        stack.user.read(read_alarm()["line"])
        assert stack.is_serving("blog", "v1")
        assert "roll it back" not in read_alarm()["hint"]


def test_reason_of_a_stop_is_shown_until_the_manifests_count_returns(stack: Stack) -> None:
    stack.user.read("mill scale blog=0 --why 'moving <its> posts'")
    paths = ("/", "/services", "/services/blog", "/sources/prod", "/deploys", "/events")
    for text in (
        *(read_page(stack, path) for path in paths),
        stack.user.read("mill services blog"),
    ):
        assert "moving <its> posts" in text
    assert "warning" not in stack.user.read("mill scale blog=1")
    stack.settle()
    assert stack.show()["status"] == "synced"
    assert "drift" not in stack.user.read("mill git show prod")
    assert "moving" not in stack.user.read("mill services blog")


def test_plan_of_an_ordinary_change_says_hotfix_once(stack: Stack) -> None:
    stack.edit("v2", "app", "blog")
    assert stack.run("mill plan").text.count("hotfix") == 1


def test_resolve_shows_its_plan_on_a_source_without_gates(tmp_path: Path) -> None:
    with blocked_stack(tmp_path, OBSTACLES["hotfix"]) as stack:
        stack.git("rm", "-q", "blog.mill")
        commit_all(stack)
        stack.settle()
        form = find_form(stack.user.open_page("/sources/prod"), "/resolve/")
        assert form
        assert "Service blog stops and is removed" in form.text
        assert "gates" not in form.text


def test_release_is_not_refused_because_staging_has_built_its_image(tmp_path: Path) -> None:
    with running_stack(tmp_path, "--approval", SMALL_STACK) as stack:
        stack.user.read("mill git suspend staging")
        stack.push("v2", "app")
        stack.settle()
        form = find_form(stack.user.open_page("/sources/prod"), "/release/")
        assert form
        stack.user.read("mill git resume staging")
        stack.wait_until(lambda: stack.is_serving("web-staging", "v2"), "staging runs v2")
        stack.user.submit(form)
        stack.settle()
        assert stack.is_serving("web", "v2")


def test_rollback_form_names_the_password_that_it_would_remove(stack: Stack) -> None:
    stack.user.read("mill secret set logins ada:longpassword1")
    path = stack.checkout / "blog.mill"
    path.write_text(path.read_text().replace('"/blog"', '"/blog"; auth = "logins"'))
    commit_all(stack)
    stack.settle()
    form = find_form(stack.user.open_page("/services/blog"), "/rollback")
    assert form
    assert "auth logins" in form.text
    assert "only if you restore the earlier access rules" in form.text


def test_failed_page_names_only_the_other_servers_that_have_logged_an_error(tmp_path: Path) -> None:
    with running_plain_site(tmp_path, others=BACKEND) as site:
        site.pages["v2", "/api"] = Page(500)
        site.stack.logs |= {("api", "v2"): [ERROR], ("blog", "v2"): ["listening"]}
        deploy = site.find_deploy(site.release("v2", "app", "blog"))
        text = site.stack.user.read(f"mill deploy-show {deploy.id}")
        (command,) = re.findall(r"has logged an error, see: (mill logs [\w-]+)", text)
        assert ERROR in site.stack.user.read(command)

"""The web UI and the CLI say the same about services, runs, deploys and commits."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.releases.ordinary_stack import FILES, Fault, Stack, running_stack

pytestmark = pytest.mark.slow


def read_latest_deploy(stack: Stack) -> list[str]:
    """Return the texts of the home page, the newest deploy's page, and `mill deploy-show`."""
    deploy = stack.reader.get_json("/v1/deploys")["deploys"][0]["id"]
    pages = [stack.user.open_page(path).text for path in ("/", f"/deploys/{deploy}")]
    return [*pages, stack.user.read(f"mill deploy-show {deploy}")]


@pytest.mark.parametrize(("service", "is_down"), [("db", True), ("blog", False)])
def test_deploy_is_an_outage_only_if_it_stopped_the_old_version_first(
    tmp_path: Path, service: str, is_down: bool
) -> None:
    with running_stack(tmp_path) as stack:
        stack.faults[service, "v2"] = Fault("sick")
        stack.push("v2", service)
        stack.wait_until(lambda: stack.has_container(service, "v2"), "the new version starts")
        texts = read_latest_deploy(stack)
        assert [f"{service} is down" in text for text in texts] == [is_down] * 3
        assert ["Traffic stays" in text for text in texts[:2]] == [not is_down] * 2
        stack.settle()
        texts = read_latest_deploy(stack)
        assert [f"{service} was down" in text for text in texts] == [is_down] * 3
        assert ("Traffic stayed" in texts[1]) != is_down
        restart = stack.user.open_page(f"/services/{service}").text
        assert ("start alongside" in restart) != is_down


def test_service_at_zero_is_stopped(tmp_path: Path) -> None:
    with running_stack(tmp_path) as stack:
        stack.user.read("mill scale blog=0")
        stack.settle()
        for command in ("mill status", "mill services", "mill services blog"):
            assert "stopped" in stack.user.read(command)
        for path in ("/services", "/services/blog", "/routes"):
            assert "stopped" in stack.user.open_page(path).text
        home = stack.user.open_page("/").text
        assert "blog is stopped" in home
        assert "All services are healthy" not in home


def test_killed_run_is_stopped(tmp_path: Path) -> None:
    task = 'task "export" { image = "registry.test/export:v1" }'
    with running_stack(tmp_path, files={"export.mill": task}) as stack:
        stack.faults["export", "v1"] = Fault("hang")
        stack.user.read("mill spawn export")
        stack.wait_until(lambda: stack.has_container("export", "v1"), "the run starts")
        run = stack.reader.get_json("/v1/tasks/export")["last"]["id"]
        stack.user.read(f"mill kill {run}")
        stack.settle()
        assert "stopped by root" in stack.user.read("mill tasks")
        for path in ("/tasks", f"/tasks/{run}"):
            assert "stopped by root" in stack.user.open_page(path).text


def test_pipeline_names_the_commit_that_a_rolled_back_service_runs(tmp_path: Path) -> None:
    with running_stack(tmp_path) as stack:
        good = stack.git("rev-parse", "HEAD")[:7]
        stack.push("v2", "blog")
        stack.settle()
        stack.user.read("mill rollback blog --hold")
        stack.settle()
        assert good in stack.user.read("mill services blog").splitlines()[0]
        for path in ("/", "/sources/prod"):
            text = stack.user.open_page(path).text
            assert f"blog runs {good} v1" in text
            assert "at the head" not in text


def test_changed_values_are_whole(tmp_path: Path) -> None:
    old, new = "https://pay.old.net/v1", "https://pay.backup.net/v1"
    manifest = FILES["blog.mill"].replace("port ", f'env {{ API = "{old}" }}\n  port ')
    with running_stack(tmp_path, files={"blog.mill": manifest}) as stack:
        (stack.checkout / "blog.mill").write_text(manifest.replace(old, new))
        assert stack.run("mill deploy").code == 0
        pages = [stack.user.open_page(path).text for path in ("/services/blog", "/sources/prod")]
        for text in (*pages, stack.user.read("mill hotfix list")):
            assert old in text
            assert new in text


def test_events_name_the_user_of_each_action(tmp_path: Path) -> None:
    with running_stack(tmp_path, "--after staging --approval") as stack:
        stack.edit("fix", "blog")
        assert stack.run("mill deploy --hold").code == 0
        stack.git("checkout", ".")
        stack.push("v2", "blog")
        stack.settle()
        stack.faults["blog", "v2"] = Fault("sick")
        stack.user.read("mill hotfix resolve blog")
        stack.user.read(f"mill git approve prod --commit {stack.git('rev-parse', 'HEAD')[:7]}")
        stack.wait_until(lambda: stack.has_container("blog", "v2"), "the new version starts")
        deploy = stack.reader.get_json("/v1/deploys")["deploys"][0]["id"]
        stack.user.read(f"mill cancel {deploy}")
        stack.settle()
        home = stack.user.open_page("/").text
        assert (f"root cancelled {deploy}" in home, "was rolled back" in home) == (True, False)
        stack.user.read("mill rollback blog --hold --reason 'slow; very slow'")
        stack.settle()
        headlines = [row.get("headline") for row in stack.reader.get_json("/v1/alarms")["alarms"]]
        assert any("(slow; very slow)" in (text or "") for text in headlines), headlines
        events = stack.user.open_page("/events").text
        for pattern in (
            r"Resolved hotfix d-\d+ \(prod\) \S+ root: \w{7} has its fix",
            r"Approved a commit for prod \S+ root:",
            r"cancelled by root; approved by root",
            r"by root \(slow; very slow\)",
        ):
            assert re.search(pattern, events), events


def test_routine_notice_is_a_warning_neither_in_the_cli_nor_on_the_page(tmp_path: Path) -> None:
    with running_stack(tmp_path) as stack:
        stack.edit("fix", "blog")
        assert stack.run("mill deploy").code == 0
        _, page, shown = read_latest_deploy(stack)
        for text in (page.lower(), shown):
            assert text.count("this hotfix ends") == 1
            assert "warning: this hotfix" not in text

"""Responses to commands on a source that is gated or rolled back."""

from __future__ import annotations

from pathlib import Path

import httpx
import pytest

from reconciler.cli.commands import git_release
from tests.releases.ordinary_stack import Fault, running_stack
from tests.releases.small_stack import FORGE, push
from tests.releases.world import find_form

pytestmark = pytest.mark.slow


def test_release_reports_a_refusal_during_its_wait_at_once(tmp_path: Path) -> None:
    with running_stack(tmp_path) as stack:
        stack.user.read("mill git gate prod --approval")
        commit = stack.push("post", "blog")
        send = stack.cluster.network.send

        async def refuse_to_list_deploys(request: httpx.Request) -> httpx.Response:
            if request.url.path == "/v1/deploys":
                problem = dict.fromkeys(("type", "title", "detail", "hint"), "access denied")
                return httpx.Response(403, json={**problem, "status": 403})
            return await send(request)

        stack.cluster.network.send = refuse_to_list_deploys
        assert "access denied" in stack.run(f"mill git release prod --commit {commit}").stderr


def test_held_source_offers_only_the_release_of_its_head(tmp_path: Path) -> None:
    with running_stack(tmp_path) as stack:
        stack.push("bug", "blog")
        stack.settle()
        stack.user.read("mill git gate prod --approval --window '* * * * *'")
        stack.user.read("mill git rollback prod")
        stack.push("fix", "blog")
        stack.settle()
        page = stack.user.open_page("/sources/prod")
        assert find_form(page, "/release/")
        assert not find_form(page, "/resume")
        assert not find_form(page, "/approve/")


def test_release_waits_behind_a_long_deploy_and_names_it_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(git_release, "START_TIMEOUT_S", 4)
    with running_stack(tmp_path) as stack:
        stack.push("v2", "app")
        stack.wait_until(lambda: stack.has_container("migrate", "v2"), "v2 migrates")
        running = stack.show()["reason"]
        send = stack.cluster.network.send
        plans = []

        async def fail_later_plans(request: httpx.Request) -> httpx.Response:
            if request.url.path.endswith("/plan"):
                plans.append(request)
                if len(plans) > 1:
                    problem = dict.fromkeys(("type", "title", "detail", "hint"), "cannot plan")
                    return httpx.Response(422, json={**problem, "status": 422})
            return await send(request)

        stack.cluster.network.send = fail_later_plans
        output = stack.reader.read(f"mill git release prod --commit {stack.push('post', 'blog')}")
        (notice,) = (line for line in output.splitlines() if "waiting: " in line)
        assert notice.endswith(running)
        assert stack.is_serving("blog", "post")


def test_sync_expects_the_commit_that_passed_its_checks_and_a_bypass_the_head(
    tmp_path: Path,
) -> None:
    with running_stack(tmp_path) as stack:
        for command in (*FORGE, "git gate prod --checks test --approval"):
            stack.reader.read(f"mill {command}")
        push(stack)
        push(stack)
        passed, head = stack.cluster.forge.commits[-2:]
        passed.check = "success"
        for options, code in (
            (head.sha, 6),
            (passed.sha, 0),
            (f"{passed.sha} --now", 6),
            (f"{head.sha} --now", 0),
        ):
            assert stack.run(f"mill git sync prod --commit {options}").code == code


def test_discard_does_not_pass_a_gate_if_no_commit_has_stayed_live(tmp_path: Path) -> None:
    with running_stack(tmp_path) as stack:
        url = stack.show()["url"]
        stack.reader.read("mill git remove prod")
        stack.faults["web", "v2"] = Fault("crash", 10)
        stack.push("v2", "app")
        stack.reader.read(f"mill git add shop {url}")
        stack.settle()
        assert not stack.show("shop")["applied"]
        stack.reader.read("mill scale blog=2")
        stack.reader.read("mill git gate shop --approval")
        stack.push("v3", "app")
        refusal = stack.run("mill hotfix discard blog")
        assert refusal.code == 6
        assert "has not passed the gates" in refusal.stderr


def test_commit_that_cannot_be_planned_yet_can_be_approved_on_its_page(tmp_path: Path) -> None:
    with running_stack(tmp_path) as stack:
        stack.user.read("mill git gate prod --approval")
        manifest = 'service "api" { image = "registry.test/db:v1"; env { K = "${secret(key)}" } }'
        (stack.checkout / "api.mill").write_text(manifest)
        commit = stack.push("post", "blog")
        stack.settle()
        assert stack.run(f"mill git release prod --commit {commit}").code != 0
        page = stack.user.open_page("/sources/prod")
        assert find_form(page, f"/approve/{commit}")
        assert not find_form(page, "/release/")

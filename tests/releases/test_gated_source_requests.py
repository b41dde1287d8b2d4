"""Responses to commands on a source that is gated or rolled back."""

from __future__ import annotations

from pathlib import Path

import httpx

from tests.releases.ordinary_stack import running_stack
from tests.releases.world import find_form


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

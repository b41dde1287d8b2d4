"""A plan is either of a source's next commit or of a named one."""

from __future__ import annotations

import httpx


async def test_next_commit_excludes_a_branch_and_a_commit(api: httpx.AsyncClient) -> None:
    await api.post("/v1/sources", json={"name": "app", "url": "https://git.test/team/app.git"})
    for named in ({"branch": "fix"}, {"commit": "a" * 40}):
        response = await api.post("/v1/sources/app/plan", params={"next": "true", **named})
        assert response.status_code == 422
        assert "cannot plan both" in response.text

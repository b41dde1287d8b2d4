"""Maintenance mode needs every node's support: an older edge proxy would keep serving the app."""

from __future__ import annotations

from reconciler.language.spec import Route
from tests.api.cluster import complete_deploy, running_cluster


async def test_mode_is_refused_while_a_node_runs_an_older_version() -> None:
    async with running_cluster(format=16) as cluster:
        cluster.nodes[0].deploys.routes["web"] = (Route(host="shop.example.com"),)
        await complete_deploy(cluster)
        api = cluster.client()

        response = await api.put("/v1/services/web/maintenance", json={})

        assert response.status_code == 409, response.text
        assert "node-1" in response.text, response.text
        assert "maintenance" not in (await api.get("/v1/services/web")).json()

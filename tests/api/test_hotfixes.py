"""Tests for listing hotfixes with their differences from the source."""

from __future__ import annotations

import msgspec

from reconciler.fsm.state_records import Revision
from reconciler.language.spec import spec_hash
from tests.api.cluster import ApiTestCluster, complete_deploy
from tests.plan.cluster import make_service


async def test_hotfix_is_listed_with_its_changes(
    cluster: ApiTestCluster,
) -> None:
    await complete_deploy(cluster)
    api = cluster.client()
    assert (await api.get("/v1/hotfixes")).json()["hotfixes"] == []
    assert (await api.post("/v1/hotfixes/web/discard")).status_code == 409
    assert (await api.post("/v1/hotfixes/ghost/discard")).status_code == 404

    source_spec, running_spec = make_service("web"), make_service("web", user="8")
    state = cluster.nodes[0].state
    web = msgspec.structs.replace(
        state.services["web"],
        owner="shop",
        diverged=True,
        source_spec_hash=spec_hash(source_spec),
        live=9,
        revisions=(Revision(number=9, spec_hash=spec_hash(running_spec), digest="", at_ms=1),),
    )
    for machine, _, _ in cluster.log.nodes.values():
        machine.state = msgspec.structs.replace(
            machine.state,
            services={"web": web},
            specs={spec_hash(source_spec): source_spec, spec_hash(running_spec): running_spec},
        )
    (row,) = (await api.get("/v1/hotfixes")).json()["hotfixes"]
    assert (row["service"], row["source"]) == ("web", "shop")
    assert row["changes"] == [{"field": "user", "old": "", "new": "8"}]

"""A preview gives way to everything else that needs one of its names, and shares no volume."""

from __future__ import annotations

import pytest

from reconciler.errors import Conflict
from reconciler.executor.leader.admission.preview_removal import remove_preview
from reconciler.fsm import commands as c
from reconciler.fsm.state_records import DeployTrigger, TaskChange
from reconciler.git.sources.preview_decisions import RefWithHeadCommit, plan_previews
from reconciler.language.spec import TaskSpec, Volume, encode_canonical_spec, spec_hash
from reconciler.plan.preview_names import plan_volume_release
from tests.api.admission_cluster import (
    MODULE_EVENT_LOOP,
    TEXT_HEADERS,
    admission_cluster,
    parser_pool,
)
from tests.api.preview_shop import IMAGE, WEB, Shop, shop

__all__ = ["admission_cluster", "parser_pool", "shop"]

pytestmark = MODULE_EVENT_LOOP

USES_VOLUME = f'service "store" {{ {IMAGE}; volume "data-v2" {{ path = "/d"; size = "1G" }} }}'


@pytest.mark.slow
@pytest.mark.parametrize(
    "block",
    [
        f'service "web-v2" {{ {IMAGE} }}',
        f'task "web-v2" {{ {IMAGE} }}',
        f'service "job-v2" {{ {IMAGE} }}',
        f'service "new" {{ {IMAGE}; port = 80; route "v2.p.test" {{ }} }}',
        USES_VOLUME,
    ],
    ids=["service", "task for service", "service for task", "host", "volume"],
)
async def test_production_evicts_the_preview_which_returns_under_other_names(
    shop: Shop, block: str
) -> None:
    old_folder = shop.ledger.state.volumes["data-v2"].folder
    await shop.deploy("shop", WEB + block)
    state = shop.ledger.state
    assert not state.preview_sources
    assert {item.owner for item in (*state.services.values(), *state.tasks.values())} == {"shop"}
    volume = state.volumes["data-v2"]
    assert volume.folder != old_folder
    assert not (volume.folder and volume.preview)
    tip = RefWithHeadCommit("refs/heads/v2", "1" * 40, 0)
    changes = plan_previews(state.sources["shop"], state.previews["shop"], [tip], state, 0)
    ((_, preview),) = changes.to_create
    assert preview.slug.startswith("v2-")


@pytest.mark.slow
async def test_plan_and_refused_deploy_evict_nothing_but_a_manual_deploy_does(shop: Shop) -> None:
    async def post(path: str, text: str) -> tuple[int, str]:
        response = await shop.api.post(path, content=text, headers=TEXT_HEADERS)
        return response.status_code, response.text

    text = f'project = "v2"\nservice "web" {{ {IMAGE} }}'
    status, plan = await post("/v1/plan", text)
    assert status == 200, plan
    assert "preview shop-v2 (v2 of shop) is deleted with its data" in plan
    assert (await post("/v1/deploy?detach=true", text.replace("0.05", "900")))[0] in (409, 422)
    assert "shop-v2" in shop.ledger.state.preview_sources
    assert (await post("/v1/deploy?detach=true", text))[0] == 202
    assert not shop.ledger.state.preview_sources


@pytest.mark.slow
async def test_preview_takes_no_name_that_is_in_use_or_only_declared(shop: Shop) -> None:
    idle = f'task "idle" {{ {IMAGE}; volume "data-a" {{ path = "/d"; size = "1G" }} }}'
    manual = f'service "web-b" {{ {IMAGE} }}\n{idle}'
    await shop.api.post("/v1/deploy?detach=true", content=manual, headers=TEXT_HEADERS)
    await shop.ledger.wait_until(lambda state: not state.running_deploys())
    for slug, text, message in (
        ("a", WEB, "the volume data-a, which belongs to a manual deploy"),
        ("b", WEB, "the name web-b, which belongs to a manual deploy"),
    ):
        await shop.begin_preview(slug)
        with pytest.raises(Conflict, match=message):
            await shop.deploy(f"shop-{slug}", text)
    await shop.deploy("shop-v2", WEB + f'service "api-b" {{ {IMAGE} }}')
    await shop.begin_preview("b-v2")
    with pytest.raises(Conflict, match=r"belongs to preview shop-v2 \(v2 of shop\)"):
        await shop.deploy("shop-b-v2", f'service "api" {{ {IMAGE} }}')


async def test_volume_that_an_older_version_let_production_use_outlives_the_preview(
    shop: Shop,
) -> None:
    state = shop.ledger.state
    assert plan_volume_release(state) is None
    volume = Volume(name="data-v2", path="/d", size_bytes=1)
    spec = TaskSpec(name="export", image="r.test/a:1", volumes=(volume,))
    key = spec_hash(spec)
    change = TaskChange(
        task="export", action="create", spec_hash=key, digest="sha256:1", to_revision=1
    )
    for command in (  # admission would evict the preview first
        c.StoreSpec(key, 0, 1, encode_canonical_spec(spec), kind="task"),
        c.StartDeploy(changes=(), tasks=(change,), origin=DeployTrigger(), budget_ms=60_000),
    ):
        await shop.ledger.propose_command(command)
    await shop.ledger.wait_until(lambda now: not now.running_deploys())
    await remove_preview(shop.ledger, shop.deploys.start, "shop-v2")
    assert shop.ledger.state.volumes["data-v2"].folder == state.volumes["data-v2"].folder


async def test_new_source_evicts_the_preview_that_has_its_name(shop: Shop) -> None:
    body = {"name": "shop-v2", "url": "https://git.test/other.git"}
    assert (await shop.api.post("/v1/sources", json=body)).status_code == 201
    state = shop.ledger.state
    assert (state.preview_sources, state.sources["shop-v2"].url) == ({}, body["url"])

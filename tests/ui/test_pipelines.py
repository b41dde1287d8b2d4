"""The picture of the pipeline and the page of a held source, with the real source controller."""

from __future__ import annotations

from typing import Any

import pytest

from reconciler.fsm.state import State
from reconciler.fsm.state_records import ReleaseGates, Source
from reconciler.plan.pipelines import group_into_pipelines
from tests.api.admission_cluster import (  # noqa: F401
    MODULE_EVENT_LOOP,
    AdmissionCluster,
    admission_cluster,
    parser_pool,
)
from tests.releases.gated_world import push, release, world  # noqa: F401
from tests.releases.html import Element, parse_html
from tests.releases.world import StoryWorld, find_form
from tests.ui.conftest import sign_in
from tests.ui.sample_pipeline import SamplePipeline

pytestmark = pytest.mark.slow


def list_places(page: Element) -> list[str]:
    (places,) = (item for item in page.find_all("ol") if item.attributes.get("class") == "places")
    return [place.text for place in places.children]


def get_production(story: StoryWorld) -> dict[str, Any]:
    (pipeline,) = story.reader.get_json("/v1/pipelines")["pipelines"]
    return pipeline["stages"][-1]


def test_pipeline_follows_commits_through_gates_rollback_and_resume(
    world: StoryWorld,  # noqa: F811
) -> None:
    good = world.forge.head.sha[:7]
    push(world, "Edit the README", readme=1)
    bad = push(world, "Add <b>coupons</b>", web="v2").sha[:7]
    world.settle()
    for path in ("/", "/sources", "/sources/prod"):
        head, staging, gates, production = list_places(world.ada.open_page(path))
        assert head.startswith(f"Head of main {bad} Add <b>coupons</b>")
        assert staging.startswith(f"staging at the head {bad} Add <b>coupons</b> Synced Healthy")
        assert f"{bad} Add <b>coupons</b> Checks After Approval It needs approval" in gates
        assert production.startswith(f"prod 2 commits behind {good} Add the shop Gated Healthy")
    assert get_production(world)["next_step"]["advice"] == f"review and approve {bad}"

    world.ada.read("mill git approve prod")
    world.settle()
    assert (get_production(world)["behind"], "next_step" in get_production(world)) == (0, False)
    world.bob.read("mill git rollback prod --reason 'checkout fails'")
    world.settle()
    page = world.ada.open_page("/sources/prod")
    _badges, first, second, *_ = (
        item for item in page.find_all("p") if "All sources" not in item.text
    )
    assert first.text.startswith(f"bob rolled back {bad} “Add <b>coupons</b>” to {good}")
    assert first.text.endswith("ago : checkout fails.")
    assert second.text.startswith("Next step: Revert the commit, or push a fix")
    assert page.text.count("Next step") == 1
    assert next(page.find_all("summary")).text == f"Release {bad} again"

    unfixed = find_form(page, "/release/")
    fix = push(world, "Fix the coupons", web="v3").sha[:7]
    refused = world.ada.submit(unfixed)  # The fix has not even been polled.
    assert (refused.status_code, f"the next commit of prod is {fix}" in refused.text) == (409, True)
    world.settle()
    page = world.ada.open_page("/sources/prod")
    assert next(page.find_all("summary")).text == f"Release {fix}"
    assert list_places(page)[-1].startswith(f"prod 3 commits behind {good} Add the shop Held")
    assert world.ada.submit(find_form(page, "/release/")).status_code == 303
    world.settle()
    assert get_production(world)["behind"] == 0
    world.bob.read("mill git rollback prod")
    assert world.ada.submit(find_form(page, "/release/")).status_code == 409

    # Nothing polls the branch any more, so the distance is unknown.
    for source in ("staging", "prod"):
        world.admin.read(f"mill git suspend {source}")
    assert get_production(world)["behind"] is None
    assert list_places(world.ada.open_page("/"))[0].startswith("Last known head")


@MODULE_EVENT_LOOP
async def test_previews_are_folded_below_their_pipeline_with_their_addresses(
    admission_cluster: AdmissionCluster,  # noqa: F811
) -> None:
    await SamplePipeline(admission_cluster).populate()
    client = await sign_in(admission_cluster.cluster)

    async def open_page(path: str) -> Element:
        html = (await client.get(path)).text
        return parse_html(html[html.index("<main") :])

    page = await open_page("/sources")
    (fold,) = (item for item in page.find_all("details") if item.attributes["class"] == "fold")
    assert ("open" in fold.attributes, fold.children[0].text) == (False, "2 previews")
    assert "dark-mode.preview.example.com" in fold.text
    sections = {section.attributes.get("id") for section in page.find_all("section")}
    assert sections == {None, "website", "staging", "shop"}
    assert "dark-mode.preview.example.com" in (await open_page("/sources/website-dark-mode")).text
    # Of the day's ten deploys, those of staging and previews are not charted.
    assert "Deploys 4 " in (await open_page("/")).text
    assert "Deploys 4 " in (await open_page("/?environment=staging")).text


def make_source(name: str, url: str = "a", after: str = "", **fields: Any) -> Source:
    return Source(name=name, url=url, gates=ReleaseGates(after=after) if after else None, **fields)


@pytest.mark.parametrize(
    ("sources", "pipelines"),
    [
        ([make_source("shop"), make_source("blog", "b")], ["blog", "shop"]),
        ([make_source("prod"), make_source("qa", environment="qa")], ["qa prod"]),
        ([make_source("prod"), make_source("qa", "b", environment="qa")], ["prod", "qa"]),
        (
            [make_source("a", after="b"), make_source("b", "b", after="c"), make_source("c")],
            ["c b a"],
        ),
        (
            [make_source("eu", after="qa"), make_source("us", after="qa"), make_source("qa")],
            ["qa eu", "qa us"],
        ),
        (
            [
                make_source("blog", path="/blog"),
                make_source("shop", path="/shop"),
                make_source("qa", path="/shop", environment="qa"),
            ],
            ["blog", "qa shop"],
        ),
        (
            [
                make_source("prod", after="qa"),
                make_source("qa", environment="qa"),
                make_source("demo", after="qa", environment="demo"),
            ],
            ["qa demo prod"],
        ),
        ([make_source("prod", after="removed")], ["prod"]),
    ],
)
def test_sources_are_grouped_by_repository_and_gates(
    sources: list[Source], pipelines: list[str]
) -> None:
    state = State(sources={source.name: source for source in sources})
    grouped = group_into_pipelines(state)
    assert [" ".join(source.name for source in stages) for stages in grouped] == pipelines

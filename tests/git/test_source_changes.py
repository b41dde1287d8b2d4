"""Changing a source in place, and moving workloads between sources, through real admission."""

from __future__ import annotations

import pytest

from reconciler.fsm import commands as c
from reconciler.plan.releases.sync_requests import SyncOptions
from tests.api.admission_cluster import (  # noqa: F401
    MODULE_EVENT_LOOP,
    AdmissionCluster,
    admission_cluster,
    parser_pool,
)
from tests.git.admitting_leader import FAILING_IMAGE, AdmittingLeader, service_block
from tests.git.git_fixtures import GitWorkTree, git
from tests.git.two_sources import BLOG, add_shop_and_sites, move_blog, node

__all__ = ["node"]

pytestmark = [MODULE_EVENT_LOOP, pytest.mark.slow]
REPORT = 'task "report" {\n  image = "app:1"\n  schedule = "0 3 * * *"\n}\n'


@pytest.mark.parametrize("first", ["shop", "sites"])
async def test_swapped_services_keep_running_whichever_source_polls_first(
    node: AdmittingLeader, repository: GitWorkTree, first: str
) -> None:
    async with node.leading():
        blog, wiki = await add_shop_and_sites(node, repository), node.identity_of("wiki")
        move_blog(repository)
        head = repository.commit({"sites/wiki.mill": None, "shop/wiki.mill": service_block("wiki")})
        await node.sync(first, head)
        await node.wait_for_status("shop", "synced", head)
        await node.wait_for_status("sites", "synced", head)
    assert (node.identity_of("blog"), node.identity_of("wiki")) == (blog, wiki)
    assert [node.state.services[name].owner for name in ("blog", "wiki")] == ["sites", "shop"]


async def test_last_workloads_move_to_a_suspended_source_across_a_leader_change(
    node: AdmittingLeader, repository: GitWorkTree
) -> None:
    async with node.leading():
        repository.commit({"shop/a.mill": BLOG + REPORT, "sites/wiki.mill": service_block("wiki")})
        await node.add_source("shop", repository.url)
        await node.add_source("sites", repository.url)
        blog = node.identity_of("blog")
        await node.controller.requests.suspend("sites")
        head = repository.commit({"shop/a.mill": None, "sites/a.mill": BLOG + REPORT})
        await node.sync("shop", head)
    shown = (await node.admission.api.get("/v1/sources/shop")).json()
    assert shown["moving"] == [{"name": "blog", "to": "sites"}, {"name": "report", "to": "sites"}]
    async with node.leading():
        await node.controller.requests.resume("sites")
        await node.wait_for_status("sites", "synced", head)
    assert (node.identity_of("blog"), node.state.services["blog"].owner) == (blog, "sites")
    assert (node.state.tasks["report"].owner, node.state.tasks["report"].revision) == ("sites", 1)
    assert node.state.sources["shop"].status == "synced"


async def test_service_survives_failing_receiver_until_no_source_declares_it(
    node: AdmittingLeader, repository: GitWorkTree
) -> None:
    async with node.leading():
        blog = await add_shop_and_sites(node, repository)
        head = move_blog(repository, BLOG + "{ syntax error")
        await node.sync("shop", head)
        await node.sync("sites", head, "failing")
        head = repository.commit({"sites/blog.mill": BLOG + service_block("new", FAILING_IMAGE)})
        await node.sync("shop", head)
        await node.sync("sites", head, "failing")
        assert (node.identity_of("blog"), node.state.services["blog"].owner) == (blog, "shop")
        await node.admission.api.delete("/v1/sources/sites")
        await node.controller.requests.sync_now("shop")
        await node.wait_until(lambda state: "blog" not in state.services)


async def test_service_stays_if_its_move_is_reverted_while_the_owner_is_gated(
    node: AdmittingLeader, repository: GitWorkTree
) -> None:
    async with node.leading():
        blog = await add_shop_and_sites(node, repository)
        await node.controller.requests.suspend("sites")
        await node.sync("shop", move_blog(repository))
        await node.admission.api.put("/v1/sources/shop/gates", json={"approval": True})
        head = repository.commit({"sites/blog.mill": None, "shop/blog.mill": BLOG})
        await node.sync("shop", head, "gated")
        assert not node.state.sources["shop"].redeploy_index
        await node.ledger.propose_command(c.ApproveCommit("shop", head, "ada"))
        source = await node.sync("shop", head)
    assert (node.identity_of("blog"), source.moves) == (blog, ())


async def test_source_takes_only_services_that_are_released_and_within_its_limits(
    node: AdmittingLeader, repository: GitWorkTree
) -> None:
    privileged = service_block("blog", extra="privileged = true")
    async with node.leading():
        await add_shop_and_sites(node, repository, privileged, services=["wiki", "blog"])
        head = repository.commit({"sites/blog.mill": privileged})
        assert "blog belongs to source shop" in (await node.sync("sites", head, "failing")).reason

        await node.controller.requests.suspend("shop")
        head = repository.commit({"shop/blog.mill": None})
        waiting = await node.sync("sites", head, "waiting")
        assert waiting.reason.startswith("waiting for source shop to release blog")

        await node.controller.requests.resume("shop")
        assert "is not privileged" in (await node.wait_for_status("sites", "failing", head)).reason
        assert node.state.services["blog"].owner == "shop"

        await node.change_source("sites", services=["wiki"])
        await node.controller.requests.sync_now("shop")
        await node.wait_until(lambda state: "blog" not in state.services)


async def test_removed_service_goes_at_once_although_another_source_is_broken(
    node: AdmittingLeader, repository: GitWorkTree
) -> None:
    async with node.leading():
        await add_shop_and_sites(node, repository)
        head = repository.commit({"shop/blog.mill": None, "sites/wiki.mill": 'service "wiki" {'})
        await node.sync("shop", head)
    assert sorted(node.state.services) == ["shop", "wiki"]


async def test_service_with_a_hotfix_moves_to_another_repository_that_declared_it_first(
    node: AdmittingLeader, repository: GitWorkTree
) -> None:
    other = GitWorkTree(repository.directory.with_name("other"))
    async with node.leading():
        repository.commit({"shop/a.mill": service_block("shop") + service_block("blog")})
        other.commit({"sites/wiki.mill": service_block("wiki")})
        await node.add_source("shop", repository.url)
        await node.add_source("sites", other.url)
        await node.admission.api.post(
            "/v1/deploy?detach=true",
            content=service_block("blog", "app:hotfix"),
            headers={"content-type": "text/plain"},
        )
        await node.wait_until(lambda state: state.services["blog"].diverged)
        blog = node.identity_of("blog")
        head = other.commit({"sites/blog.mill": service_block("blog")})
        await node.sync("sites", head, "failing")
        await node.sync("shop", repository.commit({"shop/a.mill": service_block("shop")}))
        await node.wait_for_status("sites", "synced", head)
    assert (node.identity_of("blog"), node.state.services["blog"].owner) == (blog, "sites")
    assert node.state.services["blog"].diverged


async def test_changed_variable_redeploys_the_commit_even_during_a_deploy_or_in_quarantine(
    node: AdmittingLeader, repository: GitWorkTree
) -> None:
    async def wait_for_image(image: str) -> None:
        await node.wait_until(lambda state: state.live_spec("web").image == image)
        assert not (await node.wait_for_status("shop", "synced", head)).redeploy_index

    async with node.leading():
        text = 'variables { image = "" }\n' + service_block("web", "${var.image}")
        head = repository.commit({"shop/web.mill": text})
        await node.add_source("shop", repository.url, variables={"image": "app:1"})
        await node.change_source("shop", variables={"image": FAILING_IMAGE})
        failing = await node.wait_for_status("shop", "failing")
        assert failing.quarantined == (head,)
        await node.change_source("shop", poll="2h")
        assert node.state.sources["shop"].quarantined == (head,)
        deploys = len(node.state.deploys)
        await node.controller.requests.sync_now("shop", SyncOptions(forced=True))
        await node.wait_until(lambda state: len(state.deploys) > deploys)
        await node.wait_until(lambda state: not state.running_deploys())

        node.deploys_may_finish.clear()
        await node.change_source("shop", variables={"image": "app:2"})
        await node.wait_for_status("shop", "deploying")
        await node.change_source("shop", variables={"image": "app:3"})
        await node.wait_for_status("shop", "deploying")
        node.deploys_may_finish.set()
        await wait_for_image("app:3")

        await node.controller.requests.suspend("shop")
        await node.change_source("shop", variables={"image": "app:1"})
        assert node.state.sources["shop"].is_suspended
    async with node.leading():
        await node.controller.requests.resume("shop")
        await wait_for_image("app:1")


async def test_mistyped_branch_or_path_removes_nothing_and_another_branch_is_no_force_push(
    node: AdmittingLeader, repository: GitWorkTree
) -> None:
    async with node.leading():
        repository.commit({"shop/web.mill": service_block("web"), "docs/index.md": "hello"})
        git(repository.directory, "branch", "release")
        head = repository.commit({})
        await node.add_source("shop", repository.url, no_rewrites=True)
        web = node.identity_of("web")
        for settings, status in (
            ({"branch": "mian"}, "failing"),
            ({"branch": "main", "path": "/shpo"}, "failing"),
            ({"path": "/docs"}, "held"),
        ):
            await node.change_source("shop", **settings)
            assert (await node.wait_for_status("shop", status)).applied == head

        git(repository.directory, "checkout", "-q", "release")
        release = repository.commit({}, "release")
        await node.change_source("shop", branch="release", path="/shop")
        source = await node.wait_for_status("shop", "synced", release)
        assert (source.rewritten, node.identity_of("web")) == ("", web)

        git(repository.directory, "commit", "-q", "--amend", "--allow-empty", "-m", "rewritten")
        await node.controller.requests.sync_now("shop")
        assert (await node.wait_for_status("shop", "failing")).applied == release

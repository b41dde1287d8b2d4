"""Release gates together with changed settings, tags and moves between sources."""

from __future__ import annotations

import pytest

from reconciler.fsm import commands as c
from tests.api.admission_cluster import MODULE_EVENT_LOOP, admission_cluster, parser_pool  # noqa: F401
from tests.git.admitting_leader import AdmittingLeader, service_block
from tests.git.git_fixtures import GitWorkTree, git
from tests.git.two_sources import add_shop_and_sites, move_blog, node  # noqa: F401

# ruff: noqa: F811
pytestmark = MODULE_EVENT_LOOP
NEVER_NOW = "0 0 29 2 *"


def commit_web(repository: GitWorkTree, image: str) -> str:
    text = 'variables { mode = "1" }\n' + service_block("web", image, 'replicas = "${var.mode}"')
    return repository.commit({"shop/web.mill": text})


async def set_gates(node: AdmittingLeader, name: str, **gates: object) -> None:
    response = await node.admission.api.put(f"/v1/sources/{name}/gates", json=gates)
    assert response.status_code == 200, response.text


async def approve(node: AdmittingLeader, name: str, commit: str) -> None:
    await node.sync(name, commit, "gated")
    await node.ledger.propose_command(c.ApproveCommit(name, commit, "ada"))


@pytest.mark.slow
async def test_source_added_suspended_deploys_nothing_before_its_gates_open(
    node: AdmittingLeader, repository: GitWorkTree
) -> None:
    head = commit_web(repository, "app:1")
    async with node.leading():
        body = {"name": "shop", "url": repository.url, "path": "/shop", "suspended": True}
        added = await node.admission.api.post("/v1/sources", json=body)
        assert added.json()["status"] == "suspended"
        await set_gates(node, "shop", approval=True)
        await node.controller.requests.resume("shop")
        await node.wait_for_status("shop", "gated", head)
    assert not node.state.deploys


@pytest.mark.slow
@pytest.mark.parametrize("change", [{"variables": {"mode": "2"}}, {"branch": "HEAD"}])
async def test_changed_settings_withdraw_approvals_and_the_bypass(
    node: AdmittingLeader, repository: GitWorkTree, change: dict[str, object]
) -> None:
    commit_web(repository, "app:1")
    async with node.leading():
        await node.add_source("shop", repository.url)
        await set_gates(node, "shop", approval=True, window=NEVER_NOW)
        head = commit_web(repository, "app:2")
        await approve(node, "shop", head)
        await node.controller.requests.suspend("shop")
        await node.ledger.propose_command(c.BypassReleaseGates("shop", head, "root"))
        await node.change_source("shop", poll="2h")
        assert node.state.sources["shop"].gate_progress.approvals
        await node.change_source("shop", **change)
    progress = node.state.sources["shop"].gate_progress
    assert (progress.approvals, progress.bypass) == ((), None)


async def test_force_push_to_an_earlier_release_needs_a_new_approval(
    node: AdmittingLeader, repository: GitWorkTree
) -> None:
    commit_web(repository, "app:1")
    async with node.leading():
        await node.add_source("shop", repository.url)
        await set_gates(node, "shop", approval=True)
        releases = []
        for image in ("app:2", "app:3"):
            releases.append(commit_web(repository, image))
            await approve(node, "shop", releases[-1])
            await node.wait_for_status("shop", "synced", releases[-1])
        git(repository.directory, "reset", "-q", "--hard", releases[0])
        await node.sync("shop", releases[0], "gated")


async def test_new_settings_do_not_bring_back_the_commit_before_an_unrecorded_deploy(
    node: AdmittingLeader, repository: GitWorkTree
) -> None:
    commit_web(repository, "app:1")
    async with node.leading():
        await node.add_source("shop", repository.url)
        await set_gates(node, "shop", approval=True)
        node.deploys_may_finish.clear()
        head = commit_web(repository, "app:2")
        await approve(node, "shop", head)
        await node.wait_for_status("shop", "deploying")
        await node.controller.requests.suspend("shop")
        await node.change_source("shop", variables={"mode": "2"})
        node.deploys_may_finish.set()
        await node.wait_until(lambda state: not state.running_deploys())
        await set_gates(node, "shop", window=NEVER_NOW)
        await node.controller.requests.resume("shop")
        state = await node.wait_until(lambda state: state.live_spec("web").replicas == 2)
    assert state.live_spec("web").image == "app:2"


async def test_gated_source_names_the_setting_that_its_running_commit_rejects(
    node: AdmittingLeader, repository: GitWorkTree
) -> None:
    commit_web(repository, "app:1")
    async with node.leading():
        await node.add_source("shop", repository.url)
        await set_gates(node, "shop", approval=True)
        await node.sync("shop", commit_web(repository, "app:2"), "gated")
        await node.change_source("shop", variables={"mode": "many"})
        await node.wait_for_status("shop", "failing")
        assert "web.mill:" in (await node.wait_for_status("shop", "gated")).reason


@pytest.mark.slow
async def test_unapproved_commit_does_not_remove_a_service_that_moves_to_a_gated_source(
    node: AdmittingLeader, repository: GitWorkTree
) -> None:
    async with node.leading():
        blog = await add_shop_and_sites(node, repository)
        await set_gates(node, "sites", approval=True)
        await node.sync("shop", move_blog(repository))
        head = repository.commit({"sites/blog.mill": None})
        await node.sync("shop", head)
        assert node.identity_of("blog") == blog
        await approve(node, "sites", head)
        await node.wait_for_status("sites", "synced", head)
        await node.controller.requests.sync_now("shop")
        await node.wait_until(lambda state: "blog" not in state.services)


async def test_reason_includes_the_hint_of_a_manifest_error(
    node: AdmittingLeader, repository: GitWorkTree
) -> None:
    commit_web(repository, "app:1")
    async with node.leading():
        await node.add_source("shop", repository.url)
        head = repository.commit({"shop/web.mill": service_block("web", extra="replica = 2")})

        assert "replicas" in (await node.sync("shop", head, "failing")).reason

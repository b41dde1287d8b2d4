"""Tests of `mill git add`, `show`, `sync` and `remove`."""

from __future__ import annotations

import json

from msgspec.structs import replace

from reconciler.executor.storage.hosted_git_repositories import RepositoryReplicator
from reconciler.fsm import commands as c
from reconciler.fsm.state_records import RefUpdate
from reconciler.plan.releases.sync_requests import SyncOptions
from tests.api.cluster import ApiTestCluster
from tests.cli.conftest import CliRunner


async def test_source_is_added_shown_synced_and_removed(
    mill: CliRunner, cluster: ApiTestCluster
) -> None:
    added = await mill.run_async(
        "git",
        "add",
        "app",
        "https://git.test/app.git",
        "--branch",
        "prod",
        "--path",
        "/deploy",
        "--poll",
        "30s",
        "--var",
        "tag=v2",
    )
    assert added.lines == [
        "  app: follows prod of https://git.test/app.git; check it with: mill git show app"
    ]
    source = cluster.nodes[0].state.sources["app"]
    assert (source.path, source.poll_ms, source.variables) == ("/deploy", 30_000, (("tag", "v2"),))
    details = (await mill.run_async("git", "show", "app")).lines
    assert details[0].startswith("app: waiting")
    assert "  poll       every 30s" in details
    assert [line.split()[0] for line in details[1:]] == [
        "url",
        "branch",
        "path",
        "head",
        "applied",
        "poll",
        "next",
        "var",
    ]
    assert (await mill.run_async("git", "list", "-q")).lines == ["app"]
    await mill.run_async("git", "sync", "app", "--retry", "--allow-empty")
    assert cluster.nodes[0].sources.synced == [
        ("app", SyncOptions(forced=True, allow_empty=True, by="t-admin"))
    ]
    assert (await mill.run_async("git", "suspend", "app")).lines == [
        "  app: suspended; resume it with: mill git resume app"
    ]
    assert (await mill.run_async("git", "resume", "app")).code == 0
    assert (await mill.run_async("git", "remove", "app", "--prune")).lines == ["  app: removed"]
    assert cluster.nodes[0].sources.removed == [("app", True)]
    assert (await mill.run_async("git", "show", "app")).code == 5


async def test_local_source_directory_is_sent_as_an_absolute_path(
    mill: CliRunner, cluster: ApiTestCluster
) -> None:
    await mill.run_async("git", "add", "app", ".")
    assert cluster.nodes[0].state.sources["app"].url == str(mill.work_dir)


async def test_forge_url_may_differ_from_the_repository_address(
    mill: CliRunner, cluster: ApiTestCluster
) -> None:
    assert (await mill.run_async("secret", "set", "forge", stdin=b"t0ken")).code == 0
    added = await mill.run_async(
        "git",
        "add",
        "app",
        "https://git.test/app.git",
        "--json",
        "--forge",
        "gitea",
        "--forge-token",
        "forge",
        "--forge-url",
        "https://git.test:3000/",
    )
    assert (added.code, added.err) == (0, "")
    assert json.loads(added.out)["forge"] == "https://git.test:3000/api/v1"
    without_token = await mill.run_async(
        "git", "add", "b", "https://git.test/app.git", "--forge-url", "x"
    )
    assert (without_token.code, "--forge-token" in without_token.err) == (2, True)


async def test_fork_is_allowed_only_for_a_named_or_confirmed_commit(
    mill: CliRunner, cluster: ApiTestCluster
) -> None:
    await mill.run_async("git", "add", "shop", "https://github.com/team/shop.git")
    await mill.run_async("git", "previews", "shop", "--host", "*.preview.example.com")
    allow = ("git", "allow", "shop", "12")
    assert f"--commit {'a' * 40}" in (await mill.run_async(*allow, stdin=b"y\n")).err
    mill.has_terminal = True
    declined = await mill.run_async(*allow, stdin=b"n\n")
    assert f"https://github.com/team/shop/commit/{'a' * 40}" in declined.out + declined.err
    assert not cluster.nodes[0].state.previews["shop"].decisions
    assert (await mill.run_async(*allow, stdin=b"y\n")).code == 0
    (approval,) = cluster.nodes[0].state.previews["shop"].decisions
    assert approval.commit == "a" * 40


async def test_hosted_repository_outlasts_its_source_until_a_user_deletes_it(
    mill: CliRunner, cluster: ApiTestCluster
) -> None:
    leader = cluster.nodes[0]
    for name in ("shop", "empty"):
        await mill.run_async("git", "add", name)
    repository = leader.state.repositories["shop"]
    updates = (RefUpdate("refs/heads/main", "", "a" * 40),)
    await leader.ledger.propose_command(
        c.RecordGitRefUpdates(
            repository="shop", made=repository.created_index, moves=updates, nodes=()
        )
    )
    delete = ("git", "delete-repository", "shop")
    assert "still used by a source" in (await mill.run_async(*delete)).err
    assert "mill git delete-repository shop" in (await mill.run_async("git", "remove", "shop")).out
    await mill.run_async("git", "remove", "empty")

    old = {name: replace(item, unfollowed_ms=1) for name, item in leader.state.repositories.items()}
    replicator = RepositoryReplicator(leader.ledger, rpc_client=None)
    await replicator.remove_expired_images_or_repositories(replace(leader.state, repositories=old))
    assert list(leader.state.repositories) == ["shop"]
    listing = await mill.run_async("git", "list")
    assert "without a source: shop" in listing.out + listing.err
    assert (await mill.run_async(*delete)).code == 0
    assert not leader.state.repositories

"""`git push` to the cluster: accepted by any node, replicated to two, and reporting the deploy's
outcome.
"""

from __future__ import annotations

import asyncio
import gzip
import os
import random
import signal
from collections.abc import AsyncIterator
from pathlib import Path

import pytest
from dulwich.objects import Blob

from reconciler.api.server.handlers.git_http import MAX_FETCH_REQUEST_BYTES
from reconciler.executor.storage import git_repository_store as hook
from reconciler.fsm import commands as c
from reconciler.fsm.state_records import (
    DeployTrigger,
    PreviewSettings,
    RefUpdate,
    ReleaseGates,
    Source,
    SourceDeployHold,
)
from reconciler.git.reader.reader_fork_server import GitForkServer
from reconciler.git.reader.reader_messages import BranchOrPathMissing, BranchUnchanged
from reconciler.git.reader.repository_poller import RepositoryPoller
from reconciler.git.repository_url import parse_location
from reconciler.git.sources.preview_decisions import make_commit_preview_command
from reconciler.node.hosted_git_access import HostedRepositoryAccess
from tests.api.cluster import TOKENS
from tests.git.git_fixtures import GitWorkTree
from tests.git.push_cluster import MILL, PushCluster, UserClone, init_clone
from tests.git.reader_processes import child_pids
from tests.git.small_cluster import live_service_images

pytestmark = pytest.mark.slow


@pytest.fixture
async def cluster(tmp_path: Path, fork_server: GitForkServer) -> AsyncIterator[PushCluster]:
    async with PushCluster(tmp_path / "nodes", 3, fork_server).serving() as running:
        yield running


@pytest.fixture
async def app(tmp_path: Path) -> UserClone:
    return await init_clone(tmp_path / "app")


async def test_push_deploys_and_is_replicated_to_two_nodes(
    cluster: PushCluster, app: UserClone, tmp_path: Path
) -> None:
    await cluster.add_hosted_source("app")
    commit = await app.commit(web="ok")
    code, output = await app.git("push", cluster.url("app", node=1), "main")
    assert code == 0, output
    assert "remote:   deployed (" in output
    assert live_service_images(cluster.state) == {"web": "ok"}
    record = cluster.state.repositories["app"]
    assert (record.resolve_ref("refs/heads/main"), record.nodes[0], len(record.nodes)) == (
        commit,
        "node-2",
        2,
    )
    # A node without a replica fetches the repository on demand.
    (other,) = {0, 1, 2} - {int(name[-1]) - 1 for name in record.nodes}
    code, output = await app.git("clone", "-q", cluster.url("app", other), str(tmp_path / "copy"))
    assert code == 0, output
    assert (tmp_path / "copy" / "web.mill").read_text() == "ok\n"


async def test_polls_keep_no_reader_running_and_still_see_each_push(
    cluster: PushCluster, app: UserClone
) -> None:
    await cluster.add_hosted_source("app")
    location = parse_location("mill://app")
    hosted = HostedRepositoryAccess(cluster.hosts["node-1"].repositories)
    others = child_pids("self", b"reader_fork_server")
    fork_server = GitForkServer(idle_s=0.01)

    async def poll() -> list[object]:
        return [
            await poller.poll(location, "main", "/", commit),
            await poller.poll(location, "gone", "/", ""),
            (await poller.list_refs(location, ["refs/heads/"])).commits,
            (await poller.find_highest_tag(location, "v*")).commits,
        ]

    async with RepositoryPoller(hosted=hosted, fork_server=fork_server) as poller:
        for tag in ("v1", "v2"):
            commit = await app.commit(web=tag)
            await app.git("tag", "-am", tag, tag)
            await app.git("push", cluster.url("app"), "main", tag)
            expected = [
                BranchUnchanged(commit),
                BranchOrPathMissing("the repository has no branch gone; it has main"),
                {"refs/heads/main": commit},
                {f"refs/tags/{tag}": commit},
            ]
            assert await poll() == expected
            async with asyncio.timeout(60):
                while child_pids("self", b"reader_fork_server") - others:
                    await asyncio.sleep(0.01)
            assert await poll() == expected
            assert child_pids("self", b"reader_fork_server") <= others
    await fork_server.close()


async def test_push_with_invalid_manifest_is_rejected_with_position(
    cluster: PushCluster, app: UserClone
) -> None:
    await cluster.add_hosted_source("app")
    await app.commit(web="ok\nwrong")
    code, output = await app.git("push", cluster.url("app"), "main")
    assert code == 1
    assert "! [remote rejected] main -> main (web.mill:2:1: unknown word `wrong`)" in output
    assert "remote:   2 | wrong" in output
    assert cluster.state.repositories["app"].refs == ()
    assert not cluster.executor.requested_commits


async def test_push_fails_if_its_deploy_rolls_back(cluster: PushCluster, app: UserClone) -> None:
    await cluster.add_hosted_source("app")
    commit = await app.commit(web="ill")
    code, output = await app.git("push", cluster.url("app"), "main")
    assert code == 1
    assert "web is ill; the branch was updated, so push a fix)" in output
    assert cluster.state.repositories["app"].resolve_ref("refs/heads/main") == commit
    await app.commit(web="ok")
    code, output = await app.git("push", cluster.url("app"), "main")
    assert code == 0, output


async def test_push_prints_the_whole_of_a_long_reason(cluster: PushCluster, app: UserClone) -> None:
    await cluster.add_hosted_source("app")
    cluster.executor.illness = " ".join(f"/var/lib/{number}" for number in range(300))
    await app.commit(web="ill")
    code, output = await app.git("push", cluster.url("app"), "main")
    assert code == 1
    assert f"was rolled back by {max(cluster.state.deploys)}: {cluster.executor.illness}" in output
    assert "(see the reason above; the branch was updated, so push a fix)" in output


async def test_push_to_a_held_source_fails_unless_it_waits_at_gates(
    cluster: PushCluster, app: UserClone
) -> None:
    await cluster.add_hosted_source("app")
    ledger = cluster.nodes[0].ledger
    deploy = await ledger.propose_command(
        c.StartDeploy(
            changes=(),
            origin=DeployTrigger(kind="rollback"),
            budget_ms=60_000,
            hold=SourceDeployHold(source="app"),
        )
    )
    for command in (c.CommitDeploy, c.FinishDeploy):
        await ledger.propose_command(command(f"d-{deploy}"))
    await app.commit(web="ok")
    code, output = await app.git("push", cluster.url("app"), "main")
    assert (code, "to deploy it, run: mill git release app" in output) == (1, True), output
    await ledger.propose_command(c.SetReleaseGates("app", ReleaseGates(approval=True), was=None))
    await app.commit(api="ok")
    code, output = await app.git("push", cluster.url("app"), "main")
    assert (code, "it needs approval" in output) == (0, True), output


async def test_interrupted_or_nowait_push_is_still_deployed(
    cluster: PushCluster, app: UserClone
) -> None:
    await cluster.add_hosted_source("app")
    await app.commit(web="slow")
    push = await app.spawn("git", "push", cluster.url("app"), "main")
    await cluster.wait_until(lambda state: state.active_deploy)
    os.killpg(push.pid, signal.SIGINT)  # Ctrl-C
    await push.communicate()
    last = await app.commit(api="ok")
    code, output = await app.git("push", "-o", "nowait", cluster.url("app"), "main")
    assert code == 0, output
    assert cluster.state.active_deploy, "it has waited"
    cluster.executor.finish.set()
    await cluster.wait_until(lambda state: state.sources["app"].applied == last)
    assert live_service_images(cluster.state) == {"api": "ok", "web": "slow"}


async def test_only_one_of_ten_concurrent_pushes_succeeds(
    cluster: PushCluster, app: UserClone, tmp_path: Path
) -> None:
    await cluster.add_hosted_source("app")
    await app.commit(web="ok")
    await app.git("push", cluster.url("app"), "main")
    clones = []
    for number in range(10):
        clone_dir = tmp_path / f"clone-{number}"
        await app.git("clone", "-q", cluster.url("app", number % 3), str(clone_dir))
        clones.append(UserClone(clone_dir))
        await clones[-1].commit(**{f"service-{number}": "ok"})
    results = await asyncio.gather(*(clone.git("push") for clone in clones))
    assert sorted(code for code, _ in results) == [0] + [1] * 9, results
    assert all("fetch first" in output for code, output in results if code)
    assert len(live_service_images(cluster.state)) == 2


async def test_push_replicates_to_another_node_if_replica_node_died(
    cluster: PushCluster, app: UserClone
) -> None:
    await cluster.add_hosted_source("app")
    await app.commit(web="ok")
    await app.git("push", cluster.url("app"), "main")
    assert cluster.state.repositories["app"].nodes == ("node-1", "node-2")
    await cluster.hosts["node-2"].close()
    # The node has died but is not marked down yet, so another node receives the replica.
    await app.commit(web="ok\n")
    code, output = await app.git("push", cluster.url("app"), "main")
    assert code == 0, output
    assert cluster.state.repositories["app"].nodes == ("node-1", "node-3")


async def test_push_is_deployed_although_killed_git_left_locks_on_every_node(
    cluster: PushCluster, app: UserClone
) -> None:
    repository = await cluster.add_hosted_source("app")
    await app.commit(web="ok")
    await app.git("push", cluster.url("app"), "main")
    for host in cluster.hosts.values():
        await host.repositories.ensure_up_to_date("app")
        for name in ("HEAD.lock", "refs/heads/main.lock"):
            (host.repositories.store.git_dir(repository) / name).touch()
    commit = await app.commit(web="ok\n")
    code, output = await app.git("push", cluster.url("app", 2), "main")
    assert code == 0, output
    await cluster.wait_until(lambda state: state.sources["app"].applied == commit)
    for node in range(3):
        assert commit in (await app.git("ls-remote", cluster.url("app", node), "main"))[1]


async def test_image_update_is_committed_although_a_killed_writer_left_a_lock(
    cluster: PushCluster, app: UserClone
) -> None:
    repository = await cluster.add_hosted_source("app")
    head = await app.commit(web="ok", worker="ok")
    await app.git("push", cluster.url("app"), "main")
    leader = cluster.hosts["node-1"]
    git_dir = leader.repositories.store.git_dir(repository)
    blob = Blob.from_string(b"newer").id.decode()
    lock = git_dir / "objects" / blob[:2] / f"{blob[2:]}.lock"
    lock.parent.mkdir()
    lock.touch()
    edits = {"web.mill": b"newer", "worker.mill": b"newer"}
    await leader.poller.write_commit(parse_location("mill://app"), "main", head, edits, "web\n")
    await app.git("pull", cluster.url("app", 2), "main")
    assert {name: (app.directory / name).read_bytes() for name in edits} == edits
    for pack in git_dir.glob("objects/pack/*.pack"):
        code, output = await app.git("-C", str(git_dir), "verify-pack", str(pack))
        assert code == 0, output


async def test_replica_on_down_node_is_replaced(cluster: PushCluster, app: UserClone) -> None:
    await cluster.add_hosted_source("app")
    await app.commit(web="ok")
    await app.git("push", cluster.url("app"), "main")
    await cluster.nodes[0].ledger.propose_command(c.SetNodeStatus(name="node-2", status="down"))
    await cluster.wait_until(lambda state: state.repositories["app"].nodes == ("node-1", "node-3"))
    # With one node left, the push is rejected: it would be on a single disk.
    await cluster.hosts["node-3"].close()
    await app.commit(web="ok\n")
    code, output = await app.git("push", cluster.url("app"), "main")
    assert code
    assert "cannot replicate to another node: node-3" in output


async def test_force_push_is_deployed_unless_source_forbids_rewrites(
    cluster: PushCluster, app: UserClone
) -> None:
    await cluster.add_hosted_source("app")
    await cluster.add_hosted_source("strict", no_rewrites=True)
    first = await app.commit(web="ok")
    for name in ("app", "strict"):
        # The same services in two sources would conflict, so nothing of the second is deployed.
        await app.git("push", "-o", "nowait", cluster.url(name), "main")
        await cluster.wait_until(lambda state, name=name: state.sources[name].applied == first)
    await app.git("commit", "-q", "--amend", "-m", "another")
    code, output = await app.git("push", "-f", cluster.url("app"), "main")
    assert code == 0, output
    assert cluster.state.sources["app"].rewritten == first
    code, output = await app.git("push", "-f", cluster.url("strict"), "main")
    assert code == 1
    assert "the branch was rewritten, which this source does not allow" in output
    await cluster.add_hosted_source(
        "signed", require_signed=f"ada@example.com ssh-ed25519 {'A' * 68}"
    )
    code, output = await app.git("push", cluster.url("signed"), "main")
    assert code == 1
    assert " was rejected: " in output


async def test_limited_token_cannot_clone_the_repository_of_other_services(
    cluster: PushCluster, app: UserClone, tmp_path: Path
) -> None:
    await cluster.add_hosted_source("closed")
    body = {"role": "deploy", "services": ["unrelated"]}
    token = (await cluster.client().post("/v1/tokens", json=body)).json()["token"]
    code, output = await app.git("clone", cluster.url("closed", token=token), str(tmp_path / "c"))
    assert code
    assert "this token may not clone closed" in output


async def test_read_token_can_clone_but_not_push(cluster: PushCluster, app: UserClone) -> None:
    await cluster.add_hosted_source("app")
    cluster.add_token("read")
    await app.commit(web="ok")
    code, output = await app.git("ls-remote", cluster.url("app", token="read"))
    assert code == 0, output
    code, output = await app.git("push", cluster.url("app", token="read"), "main")
    assert code
    assert "a token of role read may not push" in output
    code, output = await app.git("push", cluster.url("app", token="nobody"), "main")
    assert code
    assert "the password is not a valid token for this cluster" in output
    code, output = await app.git("push", cluster.url("other"), "main")
    assert code
    assert "create it with: mill git add other" in output
    assert cluster.state.repositories["app"].refs == ()


async def test_repositories_are_restored_from_backup_into_new_cluster(
    cluster: PushCluster, app: UserClone, tmp_path: Path
) -> None:
    await cluster.add_hosted_source("app")
    commit = await app.commit(web="ok")
    await app.git("push", cluster.url("app"), "main")
    passphrase_header = {"mill-passphrase": "correct%20horse%20battery"}
    backup = await cluster.client().get("/v1/backup", headers=passphrase_header)
    async with PushCluster(tmp_path / "others", 2, cluster.fork_server).serving() as new:
        response = await new.client().post(
            "/v1/restore", headers=passphrase_header, content=backup.content
        )
        assert response.is_success, response.text
        record = new.state.repositories["app"]
        assert (record.resolve_ref("refs/heads/main"), record.nodes) == (
            commit,
            ("node-1", "node-2"),
        )
        code, output = await app.git("ls-remote", new.url("app", 1))
        assert f"{commit}\trefs/heads/main" in output, (code, output)
        await app.commit(api="ok")
        code, output = await app.git("push", new.url("app", 1), "main")
        assert code == 0, output
        assert "app is suspended: nothing is deployed until mill git resume app" in output


async def test_mill_git_remote_explains_different_hash_algorithms(
    cluster: PushCluster, app: UserClone, tmp_path: Path
) -> None:
    await cluster.add_hosted_source("app")
    cluster.log_in(tmp_path)
    clone = UserClone(GitWorkTree(tmp_path / "new", "sha256").directory)
    await clone.commit(web="ok")
    code, output = await clone.run(MILL, "git", "remote")
    assert code, output
    assert "uses the hash algorithm sha1, but this one uses sha256" in output
    await clone.follow_advice(output.rpartition("that it had: ")[2])
    code, output = await clone.git("push", "mill", "main")
    assert code == 0, output
    code, output = await app.run(MILL, "git", "remote")
    assert "mill git add OTHER --object-format sha1" in output


async def test_mill_git_remote_configures_git_for_pushing(
    app: UserClone, tmp_path: Path, fork_server: GitForkServer
) -> None:
    async with PushCluster(tmp_path / "nodes", 1, fork_server, use_tls=True).serving() as cluster:
        cluster.log_in(tmp_path)
        code, output = await app.run(MILL, "git", "remote")
        assert code, output
        assert "create one with: mill git add NAME" in output
        code, output = await app.run(MILL, "git", "add", "app")
        assert code == 0, output
        assert "git push mill main" in output
        code, output = await app.run(MILL, "git", "remote", "app")
        assert "nothing is committed yet" in output, (code, output)
        await app.commit(web="ok")
        await app.git("branch", "-m", "master")
        code, output = await app.run(MILL, "git", "remote")
        assert "push with: git push mill master:main" in output, (code, output)
        code, output = await app.git("push", "mill", "master:main")
        assert code == 0, output
        assert "remote:   deployed (" in output
        assert TOKENS["admin"] not in (app.directory / ".git" / "config").read_text()


async def test_oversized_push_is_rejected_with_message(
    cluster: PushCluster, app: UserClone, monkeypatch: pytest.MonkeyPatch
) -> None:
    await cluster.add_hosted_source("app")
    monkeypatch.setattr(
        hook,
        "RECEIVE_PACK_CONFIG",
        tuple(
            "receive.maxInputSize=100000" if "maxInputSize" in option else option
            for option in hook.RECEIVE_PACK_CONFIG
        ),
    )
    (app.directory / "film").write_bytes(random.Random(7).randbytes(8_000_000))
    await app.commit(web="ok")
    code, output = await app.git("push", cluster.url("app"), "main")
    assert code
    assert "remote: fatal: pack exceeds maximum allowed size" in output
    assert "damaged" not in output
    assert cluster.state.repositories["app"].refs == ()


async def test_branches_and_tags_can_be_pushed_and_other_refs_are_rejected(
    cluster: PushCluster, app: UserClone
) -> None:
    await cluster.add_hosted_source("app")
    await app.commit(web="ok")
    await app.git("tag", "-a", "v1", "-m", "the first")
    url = cluster.url("app")
    code, output = await app.git("push", url, "main", "v1", "main:login")
    assert code == 0, output
    assert "nothing is deployed: the cluster deploys only from main" in output
    code, output = await app.git("push", url, "main:login/form")
    assert "login/... cannot both exist" in output
    code, output = await app.git("push", url, ":login", "main:login/form")
    assert code == 0, output
    code, output = await app.git("push", url, "main:new", "main:refs/notes/all")
    assert (
        "main -> new (cannot push refs/notes/all: only branches and tags are supported; push "
    ) in output
    code, output = await app.git("push", url, ":main")
    assert "cannot delete this branch: source app deploys from it" in output
    for node in range(3):
        _, output = await app.git("ls-remote", cluster.url("app", node))
        assert [line.split()[1] for line in output.splitlines()] == [
            "HEAD",
            "refs/heads/login/form",
            "refs/heads/main",
            "refs/tags/v1",
            "refs/tags/v1^{}",
        ]


@pytest.mark.parametrize(
    ("refspec", "reason"),
    [
        ("v1:refs/heads/main", "must point to a commit"),
        ("v1:refs/heads/other", "must point to a commit"),
        ("main^{tree}:refs/heads/other", "must point to a commit"),
        ("main:" + "x" * 251, "250 bytes"),
        ("v1:refs/tags/" + "é" * 126, "250 bytes"),
    ],
    ids=["tag-as-deployed-branch", "tag-as-branch", "tree-as-branch", "long-branch", "long-tag"],
)
async def test_ref_that_git_cannot_store_is_rejected_and_blocks_no_later_push(
    cluster: PushCluster, app: UserClone, refspec: str, reason: str
) -> None:
    await cluster.add_hosted_source("app")
    await app.commit(web="ok")
    url = cluster.url("app")
    await app.git("push", url, "main")
    await app.commit(web="ok\n")
    await app.git("tag", "-a", "v1", "-m", "the first")
    rejected_code, rejection = await app.git("push", url, refspec)
    longest = "x" * 250
    code, output = await app.git(
        "push", url, "v1^{}:main", f"main:{longest}", "main^{tree}:refs/tags/tree"
    )
    assert code == 0, output
    assert longest in (await app.git("ls-remote", url))[1]
    assert rejected_code
    assert reason in rejection


@pytest.mark.parametrize("branch", ["staging", "ada's"])
async def test_advice_for_a_tag_pushes_its_commit_to_the_same_branch_only(
    cluster: PushCluster, app: UserClone, branch: str
) -> None:
    await cluster.add_hosted_source("app")
    live = await app.commit(web="ok")
    await app.git("push", cluster.url("app"), "main")
    tagged = await app.commit(web="ok\n")
    await app.git("tag", "-a", "v1", "-m", "the first")
    _, rejection = await app.git("push", cluster.url("app"), f"v1:refs/heads/{branch}")
    refspec = rejection.partition("push this instead: ")[2].partition(")\n")[0]
    code, output = await app.run("sh", "-c", f"git push {cluster.url('app')} {refspec}")
    assert code == 0, output
    refs = {ref.name: ref.at for ref in cluster.state.repositories["app"].refs}
    assert refs == {"refs/heads/main": live, f"refs/heads/{branch}": tagged}


@pytest.mark.stored_data
async def test_push_repairs_a_repository_with_recorded_refs_that_git_cannot_store(
    cluster: PushCluster, app: UserClone
) -> None:
    repository = await cluster.add_hosted_source("app")
    oldest = await app.commit(web="ok")
    first = await app.commit(web="ok\n\n")
    await app.git("tag", "-a", "v1", "-m", "the first")
    await app.git("push", cluster.url("app"), "main", "v1")
    tag = (await app.git("rev-parse", "v1"))[1].strip()
    await cluster.nodes[0].ledger.propose_command(  # as 0.18.0 records such pushes
        c.RecordGitRefUpdates(
            repository="app",
            made=repository.created_index,
            moves=(
                RefUpdate("refs/heads/main", first, tag),
                RefUpdate("refs/tags/v1", tag, ""),
                RefUpdate("refs/heads/" + "x" * 251, "", oldest),
            ),
            nodes=cluster.state.repositories["app"].nodes,
        )
    )
    listing = (await app.git("ls-remote", cluster.url("app")))[1]
    assert f"{first}\trefs/heads/main" in listing
    assert {tag, oldest} <= set(listing.split())  # so git prunes neither
    _, output = await app.git("push", cluster.url("app"), f"{oldest}:refs/heads/main")
    assert "non-fast-forward" in output
    assert live_service_images(cluster.state).keys() == {"web"}
    commit = await app.commit(web="ok\n")
    code, output = await app.git("push", cluster.url("app", 2), "main")
    assert code == 0, output
    assert cluster.state.sources["app"].applied == commit
    for node in range(3):
        assert commit in (await app.git("ls-remote", cluster.url("app", node), "main"))[1]


async def test_push_stops_following_its_deploy_when_its_token_is_revoked(
    cluster: PushCluster, app: UserClone
) -> None:
    await cluster.add_hosted_source("app")
    await app.commit(web="slow")
    token = (await cluster.client().post("/v1/tokens", json={"role": "admin"})).json()
    push = asyncio.create_task(app.git("push", cluster.url("app", 1, token["token"]), "main"))
    await cluster.wait_until(lambda state: state.active_deploy)
    assert (await cluster.client().delete(f"/v1/tokens/{token['id']}")).is_success
    code, output = await push
    assert code == 1
    assert "the push was accepted, and its deploy continues" in output
    cluster.executor.finish.set()
    await cluster.wait_until(lambda state: live_service_images(state) == {"web": "slow"})


async def test_node_stopping_during_push_reports_that_deploy_continues(
    cluster: PushCluster, app: UserClone
) -> None:
    await cluster.add_hosted_source("app")
    await app.commit(web="slow")
    push = asyncio.create_task(app.git("push", cluster.url("app", 1), "main"))
    await cluster.wait_until(lambda state: state.active_deploy)
    await cluster.nodes[1].server.stop()
    code, output = await push
    assert code == 1
    assert (
        "this node is shutting down, but the deploy continues; check it with: mill git show app"
    ) in output
    cluster.executor.finish.set()
    await cluster.wait_until(lambda state: live_service_images(state) == {"web": "slow"})


async def test_invalid_git_http_request_gets_readable_error(cluster: PushCluster) -> None:
    await cluster.add_hosted_source("app")
    client = cluster.client()
    for path, status in (
        ("/git/app.git/HEAD", 404),
        ("/git/", 404),
        ("/git/app.git/info/refs", 422),
        ("/git/app.git/git-upload-pack", 422),
    ):
        response = await client.get(path)
        assert (response.status_code, response.headers["content-type"]) == (
            status,
            "text/plain; charset=utf-8",
        ), path
    lfs_response = await client.post("/git/app.git/info/lfs/objects/batch", json={})
    assert (lfs_response.status_code, lfs_response.headers["content-type"]) == (
        501,
        "application/vnd.git-lfs+json",
    ), "so git-lfs shows the sentence"
    assert "do not support Git LFS" in lfs_response.json()["message"]
    for service in ("upload", "receive"):
        gzip_response = await client.post(
            f"/git/app.git/git-{service}-pack",
            content=b"\x00nonsense",
            headers={"content-encoding": "gzip"},
        )
        assert gzip_response.status_code == 400, gzip_response.text
        plain = await client.post(f"/git/app.git/git-{service}-pack", content=b"\x00nonsense")
        assert plain.status_code == 200, plain.text
    oversized = await client.post(
        "/git/app.git/git-upload-pack",
        content=gzip.compress(bytes(MAX_FETCH_REQUEST_BYTES + 1), 1),
        headers={"content-encoding": "gzip"},
    )
    assert "the git request exceeds the limit of 32 MiB" in oversized.text
    assert cluster.state.repositories["app"].refs == ()


async def test_push_mentions_preview_only_for_matching_branch(
    cluster: PushCluster, app: UserClone
) -> None:
    await cluster.add_hosted_source("app")
    ledger = cluster.nodes[0].ledger
    await ledger.propose_command(
        c.SetPreviews("app", PreviewSettings(host="p.example.com", branches=("fix/*",)))
    )
    await ledger.propose_command(
        make_commit_preview_command(cluster.state.sources["app"], await app.commit(web="ok"))
    )
    code, output = await app.git("push", cluster.url("app"), "main", "main:other")
    assert code == 0, output
    assert "nothing is deployed: the cluster deploys only from main" in output
    assert "suspended" not in output
    assert "preview" not in output
    assert (
        "a preview will be deployed" in (await app.git("push", cluster.url("app"), "main:fix/a"))[1]
    )
    await ledger.propose_command(
        c.SetPreviews("app", PreviewSettings(host="p.test", max_previews=0))
    )
    _, output = await app.git("push", cluster.url("app"), "main:fix/b")
    assert "no preview starts: the limit of 0 is reached" in output
    date = f"GIT_COMMITTER_DATE={ledger.clock.wall_ms() // 1000 - 8 * 86_400} +0000"
    await app.run("env", date, "git", "commit", "--allow-empty", "-m", "old")
    _, output = await app.git("push", cluster.url("app"), "main:fix/c")
    assert "no preview starts: the last commit is older than 7d" in output


async def test_sha256_clone_deploys_through_a_repository_of_its_format(
    cluster: PushCluster, tmp_path: Path
) -> None:
    ledger = cluster.nodes[0].ledger
    await ledger.propose_command(c.CreateHostedRepository("app", "main", "sha256"))
    await ledger.propose_command(c.PutSource(Source(name="app", url="mill://app")))
    clone = UserClone(GitWorkTree(tmp_path / "app", "sha256").directory)
    commit = await clone.commit(web="ok")
    code, output = await clone.git("push", cluster.url("app", node=1), "main")
    assert code == 0, output
    assert (len(commit), live_service_images(cluster.state)) == (64, {"web": "ok"})


@pytest.mark.parametrize("cause", ["slow", "busy"])
async def test_waiting_push_names_the_deploy_ahead_or_the_missing_capacity(
    cluster: PushCluster, app: UserClone, cause: str
) -> None:
    await cluster.add_hosted_source("app")
    await app.commit(web=cause)
    expected = "node-1 has no memory left"
    if cause == "slow":
        await app.git("push", "-o", "nowait", cluster.url("app"), "main")
        ahead = (await cluster.wait_until(lambda state: state.active_deploy)).active_deploy
        expected = (
            f"deploy {ahead} is ahead of this push; {ahead} is pulling images; "
            f"to stop it, run: mill cancel {ahead}"
        )
        await app.commit(web="ok")
    push = await app.spawn("git", "push", cluster.url("app", node=1), "main")
    try:
        await asyncio.wait_for(push.stdout.readuntil(f"app is waiting: {expected}".encode()), 60)
    finally:
        cluster.executor.finish.set()
        await cluster.nodes[0].ledger.propose_command(c.SetSecret("wakes-sources", b"n", b"s"))
        output, _ = await push.communicate()
    assert push.returncode == 0, output
    assert expected.encode() not in output

"""A newer image tag becomes a commit that changes nothing else."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager
from pathlib import Path

import pytest

from reconciler.fsm import commands as c
from reconciler.fsm.state_records import DeployTrigger, ServiceChange
from reconciler.git.reader.reader_messages import BranchHead, CommitRejected, RepositoryUnreachable
from reconciler.git.reader.repository_poller import RepositoryPoller
from reconciler.git.repository_url import GitCredentials, parse_location
from reconciler.git.sources.image_tag_updates import (
    ImageTagUpdate,
    ImageUpdateController,
    apply_tag_updates,
)
from reconciler.language.read import ManifestReadResult, read_manifest
from reconciler.language.spec import HealthCheckSpec, ServiceSpec, encode_canonical_spec, spec_hash
from tests.git.git_fixtures import GitServer, GitWorkTree, git
from tests.git.leader_harness import SECRETS, WAIT_TIMEOUT_S, LeaderHarness

FOLLOW_MANIFEST = 'service "web" {\n  image = "registry.test/web:1.0.0"\n  follow = "1.*.*"\n}\n'
FOLLOW_SPEC = ServiceSpec(
    name="web",
    image="registry.test/web:1.0.0",
    follow="1.*.*",
    replicas=0,
    health=HealthCheckSpec(kind="running"),
)
EDITS = {"deploy/web.mill": b"new", "top.mill": b"\xef\xbb\xbfalso new\r\n"}


@pytest.mark.parametrize(
    "text",
    [
        'image = "a/web:v1"',
        '\timage="a/web:v1" # was web:v0',
        'image = "${var.from}/web:v1"',
        'image = "a/web:v1"; env { WITH = "web:v1" }',
    ],
)
@pytest.mark.parametrize("line_ending", ["\n", "\r\n"])
def test_tag_update_changes_only_image_tag(text: str, line_ending: str) -> None:
    file = f"service {{{line_ending}{text}{line_ending}}}{line_ending}"
    updates = [ImageTagUpdate("web", "a.mill", 2, "v1", "v2")]
    changed, _, skipped = apply_tag_updates({"a.mill": file.encode()}, updates)
    assert changed == {"a.mill": file.replace("web:v1", "web:v2", 1).encode()}
    assert not skipped


def test_tag_from_variable_is_not_updated() -> None:
    update = ImageTagUpdate("web", "a.mill", 1, "v1", "v2")
    assert apply_tag_updates({"a.mill": b'image = "web:${var.tag}"'}, [update]) == (
        {},
        [],
        [update],
    )


@pytest.fixture
def bare_repo(tmp_path: Path) -> Path:
    """Create a bare repository that accepts pushes, as on a forge."""
    work_tree = GitWorkTree(tmp_path / "made")
    work_tree.commit({"deploy/web.mill": "old", "top.mill": "old", "deploy/other": "stays"})
    git(tmp_path, "clone", "-q", "--bare", "made", "app.git")
    git(tmp_path / "app.git", "config", "http.receivepack", "true")
    return tmp_path / "app.git"


@pytest.mark.parametrize("transport", ["file", "http"])
async def test_written_commit_changes_only_edited_files(
    transport: str, bare_repo: Path, server: GitServer, poller: RepositoryPoller
) -> None:
    url = f"file://{bare_repo}" if transport == "file" else f"{server.url_for_directory('app.git')}"
    old = git(bare_repo, "rev-parse", "main")
    result = await poller.write_commit(parse_location(url), "main", old, EDITS, "web v1 → v2\n")
    assert isinstance(result, BranchHead), result
    git(bare_repo, "fsck", "--strict")
    assert git(bare_repo, "rev-list", "main").split() == [result.sha, old]
    assert git(bare_repo, "diff", "--name-only", old, "main").split() == sorted(EDITS)
    assert git(bare_repo, "show", "main:deploy/web.mill") == "new"
    assert git(bare_repo, "log", "-1", "--format=%an %s", "main") == "mill web v1 → v2"


@pytest.mark.parametrize("transport", ["file", "http"])
async def test_concurrent_push_is_not_overwritten(
    transport: str, bare_repo: Path, server: GitServer, poller: RepositoryPoller
) -> None:
    url = f"file://{bare_repo}" if transport == "file" else f"{server.url_for_directory('app.git')}"
    old = git(bare_repo, "rev-parse", "main")
    new = git(bare_repo, "commit-tree", "-p", old, "-m", "somebody's", "main^{tree}")
    git(bare_repo, "update-ref", "refs/heads/main", new)
    result = await poller.write_commit(parse_location(url), "main", old, EDITS, "web\n")
    assert result == CommitRejected("the branch was updated by another push")
    assert git(bare_repo, "rev-parse", "main") == new


async def test_protected_branch_rejection_includes_forge_message(
    bare_repo: Path, server: GitServer, poller: RepositoryPoller
) -> None:
    hook = bare_repo / "hooks" / "update"
    # This is Gitea's error format.
    message = r"\nerror:\nerror: Not allowed to push to protected branch main\nerror:\n"
    hook.write_text(f"#!/bin/sh\nprintf '{message}' >&2\nexit 1\n")
    hook.chmod(0o755)
    old = git(bare_repo, "rev-parse", "main")
    result = await poller.write_commit(
        parse_location(server.url_for_directory("app.git")), "main", old, EDITS, "web\n"
    )
    assert isinstance(result, CommitRejected)
    assert result.reason.endswith("hook declined (Not allowed to push to protected branch main)")


async def test_read_only_token_is_reported_on_push(
    bare_repo: Path, server: GitServer, poller: RepositoryPoller
) -> None:
    git(bare_repo, "config", "http.receivepack", "false")
    old = git(bare_repo, "rev-parse", "main")
    result = await poller.write_commit(
        parse_location(server.url_for_directory("app.git")),
        "main",
        old,
        EDITS,
        "web\n",
        credentials=GitCredentials("x-access-token", "may-read"),
    )
    assert isinstance(result, RepositoryUnreachable)
    assert result.reason.endswith(
        "does not allow the source's credentials to push; give them write access"
    )


async def test_commit_to_non_bare_repository_is_rejected(
    poller: RepositoryPoller, repository: GitWorkTree
) -> None:
    old = repository.commit({"deploy/web.mill": "old", "top.mill": "old"})
    result = await poller.write_commit(parse_location(repository.url), "main", old, EDITS, "web\n")
    assert isinstance(result, CommitRejected)
    assert "bare" in result.reason


@pytest.mark.parametrize(
    ("strict", "message"),
    [(False, "web 1.0.0 → 1.1.0, committed as"), (True, "which this source does not allow")],
)
async def test_no_update_is_committed_on_rejected_rewritten_head(
    strict: bool, message: str, tmp_path: Path, poller: RepositoryPoller, idle_leader: LeaderHarness
) -> None:
    work_tree = GitWorkTree(tmp_path / "made")
    first = work_tree.commit({"web.mill": "# begun"})
    applied = work_tree.commit({"web.mill": FOLLOW_MANIFEST})
    git(work_tree.directory, "reset", "-q", "--hard", first)
    head = work_tree.commit({"web.mill": f"{FOLLOW_MANIFEST}# rewritten"})
    git(tmp_path, "clone", "-q", "--bare", "made", "app.git")
    await _deploy_spec(idle_leader, FOLLOW_SPEC)
    await idle_leader.add_source(f"file://{tmp_path}/app.git", no_rewrites=strict)
    await idle_leader.ledger.propose_command(
        c.RecordSourcePoll(name="app", status="failing", head=head, applied=applied)
    )

    async with _running_update_controller(idle_leader, poller):
        await _wait_for_update_status(idle_leader, message)
    assert (git(tmp_path / "app.git", "rev-parse", "main") == head) is strict


async def test_reverted_image_update_is_not_committed_again(
    tmp_path: Path, poller: RepositoryPoller, idle_leader: LeaderHarness
) -> None:
    work_tree = GitWorkTree(tmp_path / "made")
    old = work_tree.commit({"web.mill": FOLLOW_MANIFEST})
    git(tmp_path, "clone", "-q", "--bare", "made", "app.git")
    bare = tmp_path / "app.git"
    await _deploy_spec(idle_leader, FOLLOW_SPEC)
    await idle_leader.add_source(f"file://{bare}")
    await idle_leader.ledger.propose_command(
        c.RecordSourcePoll(name="app", status="synced", head=old, applied=old)
    )
    async with _running_update_controller(idle_leader, poller):
        await _wait_for_update_status(idle_leader, "web 1.0.0 → 1.1.0, committed as")
        newer = git(bare, "rev-parse", "main")
        assert git(bare, "log", "-1", "--format=%b", newer).strip() == "[skip ci]"
        await idle_leader.wait_until(lambda state: state.sources["app"].followed)
        revert = git(bare, "commit-tree", "-p", newer, "-m", "Revert", f"{old}^{{tree}}")
        git(bare, "update-ref", "refs/heads/main", revert)
        await idle_leader.ledger.propose_command(
            c.RecordSourcePoll(name="app", status="synced", head=revert, applied=revert)
        )
        await _wait_for_update_status(idle_leader, "web: 1.1.0 is newer, but was reverted")
    assert git(bare, "rev-parse", "main") == revert


@asynccontextmanager
async def _running_update_controller(
    harness: LeaderHarness, poller: RepositoryPoller
) -> AsyncIterator[None]:
    """Run the image update controller against a registry with the tags 1.0.0 and 1.1.0."""

    async def tags(image: str, auth: str | None) -> list[str]:
        return ["1.0.0", "1.1.0"]

    async def read(files: Mapping[str, bytes], variables: Mapping[str, str]) -> ManifestReadResult:
        return read_manifest(files, variables)

    task = asyncio.create_task(
        ImageUpdateController(
            harness.ledger,
            harness.sources,
            poller.read_commit,
            poller.write_commit,
            read,
            SECRETS.get,
            tags,
            lambda state, source: (),
        ).run()
    )
    try:
        yield
    finally:
        task.cancel()
        await asyncio.gather(task, return_exceptions=True)


async def _wait_for_update_status(harness: LeaderHarness, text: str) -> None:
    async with asyncio.timeout(WAIT_TIMEOUT_S):
        while text not in harness.sources.image_update_status.get("app", ""):
            await asyncio.sleep(0.01)


async def _deploy_spec(harness: LeaderHarness, spec: ServiceSpec) -> None:
    """Record a finished deploy of `spec`, owned by the source `app`."""
    key, propose = spec_hash(spec), harness.ledger.propose_command
    await propose(c.StoreSpec(key, 0, 1, encode_canonical_spec(spec)))
    deploy = await propose(
        c.StartDeploy(
            changes=(
                ServiceChange(
                    service=spec.name,
                    action="create",
                    spec_hash=key,
                    from_revision=0,
                    to_revision=1,
                    owner="app",
                ),
            ),
            origin=DeployTrigger(kind="git", source="app"),
            budget_ms=1000,
        )
    )
    for step in (c.CommitDeploy, c.ConfirmDeployRoutes, c.FinishDeploy):
        await propose(step(f"d-{deploy}"))

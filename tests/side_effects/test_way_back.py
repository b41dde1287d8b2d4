"""Ordinary work writes nothing that keeps a cluster from going back to an earlier release."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import msgspec
import pytest

from reconciler.executor.agent.container_runtime_interface import ContainerExit, ContainerStartError
from reconciler.executor.builds.builder import BuildProgress
from reconciler.executor.rpc.messages import StartRequest
from reconciler.fsm.codec import decode_log_entry, encode_state_snapshot
from reconciler.fsm.commands import ResumeDeployWatch
from reconciler.fsm.images import BuildInputs, BuildReads
from reconciler.fsm.state import State
from tests.releases.incident_site import BUSY, HEALTH_PATH_FAILS, running_site
from tests.releases.ordinary_stack import running_stack
from tests.releases.plain_site import Page, running_plain_site
from tests.side_effects.monorepo import Monorepo
from tests.side_effects.outside import make_digest
from tests.side_effects.world import REPOSITORY, World
from tests.upgrade.versions import (
    LAST_RELEASE_COMMIT,
    ROOT,
    WAY_BACK_FORMAT,
    env_for_version,
    extract_release,
)

pytestmark = pytest.mark.slow

IGNORED_FACTS = (
    "awaited",
    "build_records",
    "rebuilds",
    "carried_watch",
    "watched_workers",
    "failures",
    "rejected_secrets",
    "watch_passed_ms",
    "vacated_ms",
    "stop_verdict",
    "kept_specs",
    "kept_tasks",
    "task_specs",
    "unhealthy_routing",
    "linger_phase",
    "unhealthy_at_start",
    "skips_bake",
    "replaced_versions",
    "upgrades",
    "tolerated_image_volumes",
    "unexplained_stop",
    "is_unexplained",
    "ended_sessions",
    "silence_notes",
    "redirects_to_https",
    "stage",
)
"""The parts of the state that follow from fields which an older release ignores."""


def do_ordinary_work(world: World) -> State:
    """Release, hotfix, roll back and discard, with builds, migrations and notifications."""
    reads = BuildReads(
        settings_hash="1",
        definition=("Dockerfile",),
        definition_hash="2",
        ignore_rules="",
        sources=(".",),
        sources_hash="3",
        is_whole_context=True,
    )
    world.registry.build = lambda request: BuildProgress(
        digest=make_digest(request.build), inputs=BuildInputs(), reads=reads
    )
    world.edit("shop/app.mill", 'WEB = "1" }', 'WEB = "2" }\n  watch = "2s"')
    world.write({"shop/site/index.html": "second page"})
    world.release()
    world.cluster.wait(3.0)
    for old, new in (("2", "3"), ("3", "4")):
        world.edit("shop/app.mill", f'WEB = "{old}"', f'WEB = "{new}"')
        world.edit("shop/app.mill", f'SCHEMA = "{int(old) - 1}"', f'SCHEMA = "{old}"')
        world.deploy("hotfix")
        world.cluster.wait(3.0)
    world.run("mill git rollback prod", "mill git resume prod")
    world.deploy("hotfix")
    world.run("mill hotfix discard web")
    for reason in ("", " --why freeze"):
        stops = ("scale worker=0", "tasks report --pause", "git suspend prod")
        world.run(*(f"mill {stop}{reason}" for stop in stops))
    world.run("mill volume backup data")
    world.cluster.wait(60.0)
    return world.cluster.processes[world.cluster.log.leader].node.ledger.state


def work_beside_a_suspect(world: World) -> State:
    """Release and heal while a node can pull and start nothing, which one notification reports."""
    cluster = world.cluster
    node, wiki = next(
        (node, container)
        for node, runtime in cluster.runtimes.items()
        for container in runtime.by_alloc.values()
        if container.request.service.startswith("wiki")
    )

    async def fail(operation: str, *_: object) -> None:
        if operation in ("pull", "start"):
            raise ContainerStartError("input/output error", node_fault=True)

    cluster.runtimes[node].simulate_operation = fail
    world.edit("shop/app.mill", "replicas = var.replicas", "replicas = 3")
    world.edit("shop/app.mill", 'WEB = "1"', 'WEB = "2"')
    world.release()
    wiki.mark_exited(ContainerExit(1, oom=False))
    cluster.wait(90.0)
    assert len(cluster.list_versions("web")) == 3
    assert cluster.list_versions(wiki.request.service)
    (row,) = (
        line for line in world.run("mill nodes").splitlines() if line.strip().startswith(node)
    )
    assert "it could not pull registry.test/app:1: input/output error" in row
    (message,) = (text for text in cluster.forge.notifications if node in text)
    assert f"{node} is suspect" in message
    return cluster.processes[cluster.log.leader].node.ledger.state


def merge_quickly(world: World) -> State:
    """Interrupt a watch with a second commit, and let its remaining services pass."""
    manifest = (
        'service "front" { image = "registry.test/front:%d"; watch = "30s"; QUICK }\n'
        'service "back" { image = "registry.test/back:%d"; watch = "30s"; QUICK }\n'
        'service "jobs" { image = "registry.test/jobs:%d"; QUICK }\n'
    )
    for tags in ((1, 1, 1), (2, 2, 2), (3, 2, 2)):
        world.write({"quick/app.mill": manifest % tags})
        commit = world.push("Change the services")
        if tags[0] == 1:
            world.run(f"mill git add quick {REPOSITORY} --path quick")
        world.run("mill git sync quick", f"mill git wait quick --commit {commit}")
    for runtime in world.cluster.runtimes.values():
        for container in runtime.by_alloc.values():
            if container.request.service == "jobs":
                container.mark_exited(ContainerExit(1, oom=False))
    world.run("mill git wait quick --watch")
    state = world.cluster.processes[world.cluster.log.leader].node.ledger.state
    (handover,) = (deploy.handover for deploy in state.deploys.values() if deploy.handover)
    assert handover.passed == ("back", "jobs")
    return state


def cancel_a_commit(world: World) -> State:
    """Cancel a commit while its containers are starting."""
    cluster = world.cluster
    ledger = cluster.processes[cluster.log.leader].node.ledger

    async def start_slowly(operation: str, *_: object) -> None:
        await asyncio.sleep(10 if operation == "start" else 0)

    for runtime in cluster.runtimes.values():
        runtime.simulate_operation = start_slowly
    world.write({"slow/app.mill": 'service "slow" { image = "registry.test/slow:1"; QUICK }\n'})
    world.push("Add a service")
    world.admin.read(f"mill git add slow {REPOSITORY} --path slow")
    cluster.wait(5.0)
    (deploy,) = ledger.state.running_deploys()
    world.run(f"mill cancel {deploy.id}")
    assert ledger.state.deploys[deploy.id].failure.awaited == ("slow",)
    return ledger.state


def return_a_service(world: World) -> State:
    """Fail a commit beside a database whose old image then does not start."""
    cluster = world.cluster
    manifest = (
        'service "store" { image = "registry.test/store:TAG"; QUICK\n'
        '  volume "rows" { path = "/data"; size = "1Gi" } }\n'
        'service "front" { image = "registry.test/front:TAG"; depends_on = ["store"]; QUICK }\n'
    )
    world.write({"pair/app.mill": manifest.replace("TAG", "1")})
    world.push("Add two services")
    world.run(f"mill git add pair {REPOSITORY} --path pair", "mill git wait pair")

    async def fail(operation: str, request: StartRequest | None, *_: object) -> None:
        if operation == "start" and request and request.image.endswith(("store:1", "front:2")):
            raise ContainerStartError("it cannot start", node_fault=False)

    for runtime in cluster.runtimes.values():
        runtime.simulate_operation = fail
    world.write({"pair/app.mill": manifest.replace("TAG", "2")})
    world.push("Bump both")
    world.admin.run("mill git sync pair")
    cluster.wait(30.0)
    assert [version.tag for version in cluster.list_versions("store")] == ["2"]
    state = cluster.processes[cluster.log.leader].node.ledger.state
    assert state.format <= WAY_BACK_FORMAT
    return state


def upgrade_an_app(world: World) -> State:
    """Upgrade two apps of someone else, whose volume or database is backed up first."""
    manifest = (
        'service "notes" { image = "registry.test/notes:%d"; QUICK\n'
        '  volume "notes" { path = "/data"; size = "1Gi" } }\n'
        'service "feeds" { image = "registry.test/feeds:%d"; depends_on = ["rows"]; QUICK }\n'
        'service "rows" { image = "registry.test/postgres:17"; QUICK\n'
        '  volume "rows" { path = "/data"; size = "1Gi" } }\n'
    )
    for tag in (1, 2):
        world.write({"notes/app.mill": manifest % (tag, tag)})
        commit = world.push("Change the app")
        if tag == 1:
            world.run(f"mill git add notes {REPOSITORY} --path notes")
        world.run("mill git sync notes", f"mill git wait notes --commit {commit}")
    state = world.cluster.processes[world.cluster.log.leader].node.ledger.state
    for name in ("notes", "feeds"):
        assert [record.is_implied for record in state.services[name].upgrades] == [True]
    assert state.format <= WAY_BACK_FORMAT
    return state


def list_differences(first: object, second: object, path: str = "") -> Iterator[str]:
    if isinstance(first, dict) and isinstance(second, dict):
        for key in sorted((first | second).keys() - set(IGNORED_FACTS)):
            yield from list_differences(first.get(key), second.get(key), f"{path}.{key}")
    elif first != second:
        yield f"{path}: {first!s:.200} != {second!s:.200}"


def replay_in_release(directory: Path, commit: str, cluster, state: State) -> list[str]:
    """Return how the state that a release computes from the cluster's log differs from `state`."""
    output = subprocess.check_output(
        [sys.executable, ROOT / "tests/upgrade/go_back.py"],
        input=msgspec.msgpack.encode((cluster.log.entries, encode_state_snapshot(state))),
        env=env_for_version(extract_release(directory, commit)),
    )
    return list(list_differences(*json.loads(output)))


def test_ordinary_work_needs_no_new_format(world: World) -> None:
    state = do_ordinary_work(world)
    commands = [decode_log_entry(entry).command for entry in world.cluster.log.entries]
    # A watch reopens only once all nodes can follow that, as those of the last release can.
    assert {type(command) for command in commands if command.needs > WAY_BACK_FORMAT} <= {
        ResumeDeployWatch
    }
    assert state.sent_notifications
    assert any(deploy.watch_passed_ms for deploy in state.deploys.values())


def test_suspect_node_is_reported_and_needs_no_new_format(world: World) -> None:
    work_beside_a_suspect(world)
    commands = [decode_log_entry(entry).command for entry in world.cluster.log.entries]
    assert [command for command in commands if command.needs > WAY_BACK_FORMAT] == []


def test_quick_merges_need_no_new_format(world: World) -> None:
    assert merge_quickly(world).format <= WAY_BACK_FORMAT


@pytest.mark.parametrize(
    "work",
    [
        do_ordinary_work,
        merge_quickly,
        work_beside_a_suspect,
        cancel_a_commit,
        return_a_service,
        upgrade_an_app,
    ],
)
def test_previous_release_computes_the_same_state(
    world: World, tmp_path: Path, work: Callable[[World], State]
) -> None:
    state = work(world)
    assert replay_in_release(tmp_path, LAST_RELEASE_COMMIT, world.cluster, state) == []


def test_release_of_an_earlier_commit_keeps_the_way_back(tmp_path: Path) -> None:
    with running_stack(tmp_path, "--after staging --approval") as stack:
        stack.user.read("mill token create --name ada")
        commits = []
        for change in "abcdefg":
            commits.append(stack.push(change, "app"))
            stack.settle()
        stack.user.read(f"mill git release prod --commit {commits[0]}")
        stack.settle()
        state = stack.cluster.processes[stack.cluster.log.leader].node.ledger.state
    assert replay_in_release(tmp_path, LAST_RELEASE_COMMIT, stack.cluster, state) == []


def test_logout_and_silences_keep_the_way_back(tmp_path: Path) -> None:
    with running_stack(tmp_path) as stack:
        for arguments in ("web --reason known", "backup", "backup --off"):
            stack.user.read(f"mill alarms silence {arguments}")
        stack.user.log_out()
        state = stack.cluster.processes[stack.cluster.log.leader].node.ledger.state
    assert state.ended_sessions
    assert state.silence_notes["web"].reason == "known"
    assert state.format <= WAY_BACK_FORMAT
    assert replay_in_release(tmp_path, LAST_RELEASE_COMMIT, stack.cluster, state) == []


def test_default_watches_keep_the_way_back(tmp_path: Path) -> None:
    with running_plain_site(tmp_path, gates="--after staging") as site:
        stack = site.stack
        for change in ("v2", "v3", "v4"):
            stack.push(change, "app")
            stack.wait_until(lambda c=change: stack.is_serving("web-staging", c), "staging serves")
        site.visitors = 20
        site.pages["v4", "/pay"] = Page(500)
        stack.settle()
        state = site.state
    assert any(deploy.reverts for deploy in state.deploys.values())
    assert replay_in_release(tmp_path, LAST_RELEASE_COMMIT, stack.cluster, state) == []


def test_rebuild_keeps_the_way_back(repo: Monorepo, tmp_path: Path) -> None:
    repo.run("mill scale web=2")
    repo.rebuild()
    repo.commit(api="v2")
    assert replay_in_release(tmp_path, LAST_RELEASE_COMMIT, repo.cluster, repo.state) == []


def test_last_resort_keeps_the_way_back(tmp_path: Path) -> None:
    with running_site(tmp_path) as site:
        (old,) = site.list_routed()
        site.stack.cluster.power_off(site.state.allocations[old].node)
        site.wait(40)
        state = site.state
    assert state.allocations[old].linger_phase == "drained"
    assert replay_in_release(tmp_path, LAST_RELEASE_COMMIT, site.stack.cluster, state) == []


def test_incidents_keep_the_way_back(tmp_path: Path) -> None:
    with running_site(tmp_path) as site:
        site.behaviours["v1"] = BUSY
        site.wait(40)
        site.release("v2")
        site.behaviours["v2"] = HEALTH_PATH_FAILS
        site.wait(360)
        state = site.state
    assert any(deploy.unhealthy_at_start for deploy in state.deploys.values())
    assert any(alloc.unhealthy_routing == "last_resort" for alloc in state.allocations.values())
    assert replay_in_release(tmp_path, LAST_RELEASE_COMMIT, site.stack.cluster, state) == []

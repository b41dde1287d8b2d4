"""The result of a watch as users see it, across restarts and for services without a route."""

from __future__ import annotations

from pathlib import Path

import pytest

from reconciler.executor.agent.container_runtime_interface import ContainerExit
from reconciler.executor.agent.request_outcomes import AccessLogEntry
from tests.releases import forge
from tests.releases.watched_world import WATCH_S, interrupt_watch, list_containers, stage, world
from tests.releases.world import StoryWorld

pytestmark = pytest.mark.slow

__all__ = ["world"]

MANIFEST = """
service "api" {
  image = "registry.test/api:%s"
  bake  = "100ms"
  watch = "20s"
  env { API_KEY = "${secret(smtp)}" }
  health { command = ["check"]; interval = "1m"; deadline = "2s" }
  %s
}
"""
ROUTE = 'port = 80; watch_errors = 5; route "api.example.com" { }'


def deploy_api(world: StoryWorld, tag: str, settings: str = "") -> str:
    Path("api.mill").write_text(MANIFEST % (tag, settings))
    return world.admin.run("mill deploy api.mill").text


def test_restart_continues_the_watch_for_a_whole_period(world: StoryWorld) -> None:
    commit = stage(world, "v2")
    world.cluster.wait(WATCH_S - 5)
    assert "ends the watch" not in world.ada.run("mill restart web-staging").text
    world.cluster.wait(10)
    assert world.reader.get_json("/v1/sources/staging")["watch"]["result"] == "running"
    world.ada.read(f"mill git wait staging --commit {commit} --watch")
    assert world.reader.get_json("/v1/sources/staging")["watch"]["result"] == "passed"


@pytest.mark.parametrize("standby", ["true", "false"])
def test_failure_after_a_restart_restores_the_old_code_with_the_new_secret(
    world: StoryWorld, standby: str
) -> None:
    deploy_api(world, "v1", ROUTE)
    deploy_api(world, "v2-500", f"standby = {standby}; {ROUTE}")
    world.admin.read("mill secret set smtp new")
    world.admin.read("mill restart api")
    world.cluster.has_traffic = True
    world.cluster.wait(WATCH_S)
    version = world.running_version("api")
    assert (version.tag, version.key) == ("v1", "new")


def test_failure_after_a_restart_does_not_undo_a_later_change_that_kept_the_containers(
    world: StoryWorld,
) -> None:
    deploy_api(world, "v1")
    world.admin.read("mill restart api")
    assert "ends the watch" not in world.admin.run("mill scale api=3").text
    output = deploy_api(world, "v1", "replicas = 2")
    for node, alloc in list_containers(world, "api"):
        world.cluster.runtimes[node].by_alloc[alloc].mark_exited(ContainerExit(1, oom=False))
    world.cluster.wait(WATCH_S)
    assert world.reader.get_json("/v1/services/api")["replicas"]["desired"] == 2
    assert "ends the watch" in output


def test_interrupted_watch_is_announced_and_passes_nothing_until_it_is_repeated(
    world: StoryWorld,
) -> None:
    commit = stage(world, "v2")
    interrupt_watch(world.cluster)
    world.cluster.wait(2 * WATCH_S)
    waited = world.ada.run("mill git wait staging --watch")
    assert waited.code
    assert "it was interrupted: a node with old containers is draining" in waited.stderr
    deploy = world.reader.get_json("/v1/sources/staging")["watch"]["deploy"]
    assert "watch     interrupted: a node" in world.ada.read(f"mill deploy-show {deploy}")
    status = world.forge.statuses[commit, "mill/staging"]
    assert (status["state"], "interrupted" in status["description"]) == ("error", True)
    (message,) = (text for text in world.forge.notifications if "interrupted" in text)
    assert commit[:7] in message
    assert "prod cannot deploy it" in message
    assert "was interrupted" in world.ada.read("mill git show prod")

    world.ada.read("mill restart web-staging")
    world.ada.read("mill git wait staging --watch")
    world.settle()
    assert world.forge.statuses[commit, "mill/staging"]["state"] == "success"
    assert "interrupted" not in world.ada.read("mill alarms") + world.ada.read("mill git show prod")


def test_commit_that_is_replaced_during_its_watch_shares_the_later_success(
    world: StoryWorld,
) -> None:
    first, second = stage(world, "v2"), stage(world, "v3")
    assert "interrupted" not in world.ada.read("mill alarms")
    world.settle()
    states = [world.forge.statuses[commit, "mill/staging"]["state"] for commit in (first, second)]
    assert states == ["success", "success"]
    assert second[:7] in world.forge.statuses[first, "mill/staging"]["description"]


def test_worker_is_watched_without_a_standby_and_rolled_back_after_a_crash(
    world: StoryWorld,
) -> None:
    deploy_api(world, "v1")
    assert "warning" not in deploy_api(world, "v2")
    ((node, alloc),) = list_containers(world, "api")
    world.cluster.runtimes[node].by_alloc[alloc].mark_exited(ContainerExit(1, oom=False))
    world.cluster.wait(5)
    assert world.running_version("api").tag == "v1"
    assert "warning" not in deploy_api(world, "v3", "singleton = true")
    volume = 'volume "data" { path = "/data"; size = "1Gi"; backup = false }'
    assert "`watch` has no effect for api" in deploy_api(world, "v4", volume)


def test_rollback_that_is_undone_at_once_gets_one_message(world: StoryWorld) -> None:
    stage(world, "v2-500")
    world.settle()
    stage(world, "v3")
    world.settle()
    world.ada.read("mill git rollback staging")
    world.cluster.has_traffic = True
    world.cluster.wait(3 * WATCH_S)
    (message,) = (text for text in world.forge.notifications if "staging" in text)
    assert "was undone" in message
    assert "that ada rolled back" in message


def test_slowly_failing_commit_leaves_one_alarm_that_names_it(
    world: StoryWorld, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(forge, "WATCH_S", 300)
    commit = stage(world, "v2-500")
    edge = world.cluster.processes[min(world.cluster.processes)]
    (alloc,) = (
        alloc
        for node, alloc in list_containers(world, "web-staging")
        if world.cluster.runtimes[node].versions[alloc].fails_requests
    )

    def list_alarms() -> list[dict[str, str]]:
        return world.reader.get_json("/v1/alarms")["alarms"]

    # The errors of a single client raise an alarm, but only a second one causes a rollback.
    for visitor, kinds in (*[("a", None)] * 4, ("a", ["errors"]), ("b", ["source"])):
        for _ in range(5):
            edge.record_request(AccessLogEntry(status=500, alloc=alloc, visitor=visitor))
        world.cluster.wait(10)
        assert kinds in (None, [alarm["kind"] for alarm in list_alarms()])
    assert commit[:7] in list_alarms()[0]["what"]


@pytest.mark.parametrize("changes_leader", [False, True])
def test_version_that_fails_like_the_one_before_stays_but_opens_no_gate(
    world: StoryWorld, monkeypatch: pytest.MonkeyPatch, changes_leader: bool
) -> None:
    stage(world, "v2-500")
    world.settle()
    world.cluster.has_traffic = True
    world.cluster.wait(5)
    monkeypatch.setattr(forge, "WATCH_S", 90 if changes_leader else WATCH_S)
    commit = stage(world, "v3-500")
    if changes_leader:  # once the errors have left the last minute
        world.cluster.wait(5)
        world.cluster.has_traffic = False
        world.cluster.wait(70)
        world.cluster.loop.run(world.cluster.kill_leader(0))
        world.cluster.wait(2)
    waited = world.ada.run("mill git wait staging --watch")
    assert waited.code
    assert "above watch_errors = 5" in waited.stderr
    world.ada.run(f"mill git approve prod --commit {commit}")
    world.cluster.wait(10)
    assert world.running_version("web-staging").tag == "v3-500"
    assert world.running_version("web").tag == "v1"
    assert world.forge.statuses[commit, "mill/staging"]["state"] == "error"
    if not changes_leader:
        stage(world, "v4")
        world.ada.read("mill git wait staging --watch")

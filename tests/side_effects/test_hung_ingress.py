"""A release waits for a slow ingress, but not at the expense of a rollback or a hotfix."""

from __future__ import annotations

import pytest

from tests.side_effects.monorepo import Monorepo

pytestmark = pytest.mark.slow

STOP_TIMEOUT_S = 10.0


def release_with_hung_ingress(repo: Monorepo) -> None:
    """Release a bad version of `web`, and let the old container's `stop_timeout` pass."""
    repo.cluster.processes["node-3"].hung_edge_index = repo.state.index
    repo.change(web="bad")
    repo.push("Break web")
    repo.admin.read("mill git sync prod")
    repo.cluster.wait(STOP_TIMEOUT_S + 5)
    assert is_release_running(repo)


def is_release_running(repo: Monorepo) -> bool:
    return any(deploy.origin.subject == "Break web" for deploy in repo.state.running_deploys())


@pytest.mark.parametrize(
    "command", ["rollback web --yes", "git rollback prod --yes", "deploy web.mill", "scale web=2"]
)
@pytest.mark.parametrize("changes_leader", [False, True])
def test_command_does_not_wait_for_a_hung_ingress(
    repo: Monorepo, command: str, changes_leader: bool
) -> None:
    release_with_hung_ingress(repo)
    if changes_leader:  # the new leader starts the wait again
        repo.cluster.loop.run(repo.cluster.kill_leader(0))
        repo.cluster.wait(STOP_TIMEOUT_S + 2)
        assert is_release_running(repo)
    repo.change(web="fixed")
    requested_ms = repo.cluster.processes["node-1"].node.clock.wall_ms()  # virtual time
    repo.run(f"mill {command}")
    started_ms = max(deploy.started_ms for deploy in repo.state.deploys.values())
    assert 0 <= (started_ms - requested_ms) / 1000 < STOP_TIMEOUT_S / 2


def test_command_for_another_service_does_not_end_the_wait(repo: Monorepo) -> None:
    repo.write({"blog.mill": 'service "blog" { image = "registry.test/app:1" }\n'})
    release_with_hung_ingress(repo)
    repo.admin.read(f"mill deploy {repo.checkout}/blog.mill --detach")
    repo.cluster.wait(STOP_TIMEOUT_S / 2)
    assert is_release_running(repo)

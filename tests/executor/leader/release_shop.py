from __future__ import annotations

import pytest
from msgspec.structs import replace

from reconciler.executor.leader.control_loops import trim_history_command
from reconciler.executor.requests import DeployRequest
from reconciler.fsm import commands as c
from reconciler.fsm.state import State
from reconciler.fsm.state_records import DeployFailure, DeployTrigger
from reconciler.plan.releases.running import find_commit_of_revision, list_differences_from_git
from reconciler.plan.watch.revert_commands import make_revert_commands
from reconciler.plan.watch.revert_plan import plan_deploy_revert
from tests.executor.admission_harness import PINNED, AdmissionHarness, service_manifest
from tests.executor.leader.source_with_secrets import (
    FILES,
    FIRST,
    FROM_FILE,
    USES_KEY,
    SourceUnderTest,
)

ADA = DeployTrigger(kind="rollback", author="ada")
YEAR_MS = 365 * 86_400_000
WATCHED = '\n watch = "1m"\n standby = true\n route "shop.example.com" { }'


def app(user: int | str, *, worker: int = 1) -> str:
    """Return a manifest in which `web` is watched and reads the secret."""
    web = service_manifest("web", extra=f'user = "{user}"\n {USES_KEY}{WATCHED}')
    return FROM_FILE + web + service_manifest("worker", extra=f'user = "{worker}"')


class Shop(SourceUnderTest):
    @property
    def state(self) -> State:
        return self.harness.cluster.state

    async def release(self, user: int, value: str = FIRST, *, worker: int = 1, **fields) -> str:
        """Deploy a commit, and return it."""
        return (
            await self.push(app(user, worker=worker), FILES[value], **fields)
        ).start.origin.commit

    def revert(self) -> None:
        """Revert the watched deploy, as the leader does."""
        state = self.state
        [deploy] = state.deploys_in_post_deploy_watch()
        failure = DeployFailure(reason="500s", service="web")
        changes = plan_deploy_revert(state, deploy, state.allocations.keys(), "web")
        for command in make_revert_commands(state, deploy, changes, failure):
            revert = self.harness.cluster.submit(command).active_deploy
        self.harness.cluster.submit(c.ConfirmDeployRoutes(revert))
        self.harness.cluster.submit(c.FinishDeploy(revert))

    def label(self, name: str = "web") -> str:
        service, live = self.state.services[name], self.state.live_revision(name)
        origin = find_commit_of_revision(self.state, service, live)
        return origin.commit if origin else ""

    def differences(self) -> dict[str, str]:
        source = self.state.sources["shop"]
        return {d.name: d.description for d in list_differences_from_git(self.state, source)}

    def same_commit(self, commit: str, text: str, value: str, **fields) -> DeployRequest:
        request = self.request(text, FILES[value], **fields)
        return replace(request, origin=replace(request.origin, commit=commit))

    async def forget_old_history(self) -> None:
        """Push the source's deploys out of the newest 20, and let a year pass."""
        for user in range(21):
            await self.harness.deploy(service_manifest("other", extra=f'user = "{user}"'))
        self.harness.cluster.submit(trim_history_command(self.state, self.state.time_ms + YEAR_MS))


@pytest.fixture
def shop(harness: AdmissionHarness) -> Shop:
    return Shop(harness, forge_kind="gitea")


def report(user: int) -> str:
    return f'task "report" {{\n image = "{PINNED}"\n cpu = 0.1\n user = "{user}"\n}}\n'

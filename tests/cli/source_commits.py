from __future__ import annotations

from reconciler.fsm import commands as c
from reconciler.fsm.state_records import DeployTrigger, ServiceChange, Source, SourceDeployHold
from tests.api.cluster import ApiTestCluster, complete_deploy

GOOD_COMMIT, BAD_COMMIT = "a" * 40, "b" * 40


async def deploy_new_digest(
    cluster: ApiTestCluster, digit: str, origin: DeployTrigger, hold: SourceDeployHold | None = None
) -> None:
    """Deploy `web` with another digest."""
    ledger = cluster.nodes[0].ledger
    live = ledger.state.live_revision("web")
    assert live is not None
    change = ServiceChange(
        service="web",
        action="update",
        spec_hash=live.spec_hash,
        digest="sha256:" + digit * 64,
        from_revision=live.number,
        to_revision=live.number + 1,
        owner="shop",
        diverged=origin.kind != "git",
    )
    index = await ledger.propose_command(
        c.StartDeploy(changes=(change,), origin=origin, budget_ms=1000, hold=hold)
    )
    for command in (c.CommitDeploy, c.ConfirmDeployRoutes, c.FinishDeploy):
        await ledger.propose_command(command(f"d-{index}"))


async def deploy_two_commits(cluster: ApiTestCluster) -> None:
    await complete_deploy(cluster)
    ledger = cluster.nodes[0].ledger
    await ledger.propose_command(c.PutSource(Source(name="shop", url="file:///shop")))
    for sha, subject in ((GOOD_COMMIT, "Add prices"), (BAD_COMMIT, "Break prices")):
        origin = DeployTrigger(kind="git", source="shop", commit=sha, subject=subject)
        await deploy_new_digest(cluster, sha[0], origin)
    await ledger.propose_command(
        c.RecordSourcePoll(name="shop", status="synced", head=BAD_COMMIT, applied=BAD_COMMIT)
    )

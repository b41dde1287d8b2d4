"""The web UI names what made a deploy fail."""

from __future__ import annotations

import pytest

from reconciler.fsm import commands as c
from reconciler.fsm.state_records import DeployFailure, DeployTrigger, TaskChange
from reconciler.language.spec import TaskSpec, encode_canonical_spec, spec_hash
from tests.api.cluster import ApiTestCluster
from tests.ui.conftest import sign_in


@pytest.mark.parametrize(
    ("failure", "heading"),
    [
        (
            DeployFailure(reason="migrate-abc123 on node-1 exited with code 1", service="migrate"),
            "migrate failed.",
        ),
        (DeployFailure(reason="it took longer than a deploy may"), "The deploy was rolled back."),
    ],
)
async def test_failed_deploy_of_task_is_not_called_unhealthy(
    cluster: ApiTestCluster, failure: DeployFailure, heading: str
) -> None:
    ledger = cluster.nodes[0].ledger
    task = TaskSpec(name="migrate", image="registry.example.com/shop:1", run="before")
    await ledger.propose_command(
        c.StoreSpec(spec_hash(task), 0, 1, encode_canonical_spec(task), kind="task")
    )
    index = await ledger.propose_command(
        c.StartDeploy(
            changes=(),
            origin=DeployTrigger(),
            budget_ms=60_000,
            tasks=(
                TaskChange(
                    task="migrate",
                    action="create",
                    spec_hash=spec_hash(task),
                    to_revision=1,
                    digest="sha256:" + "b" * 64,
                    run="before",
                    node="node-1",
                ),
            ),
        )
    )
    await ledger.propose_command(c.RollBackDeploy(f"d-{index}", failure))
    await ledger.propose_command(c.EndRollback(f"d-{index}", "rolled_back"))
    browser = await sign_in(cluster)
    assert f"{heading}</h1>" in (await browser.get(f"/deploys/d-{index}")).text
    assert ", for " not in (await browser.get("/deploys")).text

"""Explain why a deploy has failed, and what to do about it."""

from __future__ import annotations

from reconciler.executor.leader.deploy.memory_failures import add_advice_on_full_node
from reconciler.executor.leader.deploy.stage_context import DeployContext
from reconciler.executor.leader.nodes.cluster_faults import attribute_failure
from reconciler.fsm.state_records import DeployFailure
from reconciler.plan.data.upgraded_data_advice import add_advice_on_downgrade
from reconciler.plan.failing_worker_advice import add_advice_on_failing_worker
from reconciler.plan.releases.delayed_retry import decide_delayed_retry


def explain_failure(ctx: DeployContext, failure: DeployFailure) -> DeployFailure:
    """Return a failure with its likely cause, any retry that will follow, and advice."""
    state = ctx.ledger.state
    deploy = ctx.current_deploy_record
    failure = attribute_failure(ctx.ledger, ctx.agents, deploy, failure)
    failure = decide_delayed_retry(state, deploy, failure)
    failure = add_advice_on_failing_worker(state, deploy, failure, ctx.ledger.clock.wall_ms())
    failure = add_advice_on_downgrade(state, deploy, failure)
    return add_advice_on_full_node(state, ctx.agents, deploy, failure)


def describe_timeout(ctx: DeployContext) -> DeployFailure:
    """Return the failure for a timed-out deploy. Slow pulls are not blamed on the version."""
    deploy = ctx.current_deploy_record
    for service, awaited in ctx.awaited_replicas.items():
        reason = f"the deploy timed out while it was waiting for {awaited}"
        return DeployFailure(reason=reason, service=service)
    hint = "allow more time with `mill deploy --timeout 15m`"
    unpulled = [
        alloc
        for alloc in ctx.ledger.state.allocs_of_deploy(deploy.id)
        if (alloc.image, alloc.node) not in deploy.pulled and alloc.status != "failed"
    ]
    if deploy.pulls_done or not unpulled:
        return DeployFailure(
            reason=f"the deploy timed out: {hint}", has_external_cause=not deploy.pulls_done
        )
    first = min(unpulled, key=lambda alloc: alloc.id)
    return DeployFailure(
        reason=f"{first.node} timed out pulling {first.image}: {hint}",
        service=first.service,
        alloc=first.id,
        node=first.node,
        has_external_cause=True,
    )

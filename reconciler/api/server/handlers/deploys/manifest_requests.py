"""Convert the calls that carry a manifest to deploy requests."""

from __future__ import annotations

import msgspec
from msgspec.structs import replace

from reconciler.api.calls.deploys import StartDeploy
from reconciler.api.calls.plans import PlanDeploy
from reconciler.api.calls.rehearsals import RehearseDeploy
from reconciler.api.server.endpoint_definitions import (
    InvalidQueryError,
    RequestContext,
    deploy_idempotency_key,
    parse_allow_unsafe,
    parse_bounded_duration_ms,
)
from reconciler.errors import Malformed, Unprocessable
from reconciler.executor.leader.admission.environments import find_environment_source
from reconciler.executor.requests import DEFAULT_PULL_BUDGET_MS, CheckoutComparison, DeployRequest
from reconciler.fsm.state_records import Source
from reconciler.fsm.token_scopes import list_scopes
from reconciler.language.spec import Strategy

ManifestCall = StartDeploy | PlanDeploy | RehearseDeploy

MAX_VARIABLES = 1_000
MAX_DIRECTORY_CHARS = 255

STRATEGIES: dict[str, Strategy] = {
    "auto": "auto",
    "surge": "surge",
    "rolling": "rolling",
    "recreate": "recreate",
}


def parse_deploy_request(ctx: RequestContext, call: ManifestCall) -> DeployRequest:
    """Return the deploy that a manifest and its options describe."""
    files = call.body.binary
    source = _requested_environment_source(ctx, call)
    return DeployRequest(
        files=files,
        variables=_parse_variables(call.var),
        environment_source=source.name if source else "",
        prune=call.prune,
        strategy=STRATEGIES.get(call.strategy),
        pull_budget_ms=parse_bounded_duration_ms(call.timeout) or DEFAULT_PULL_BUDGET_MS,
        origin=replace(ctx.build_deploy_trigger("manual"), no_cache=call.no_cache),
        key=deploy_idempotency_key(ctx, files),
        privileged=ctx.token is not None and ctx.token.role == "admin",
        scopes=list_scopes(ctx.token),
        directory=call.directory[:MAX_DIRECTORY_CHARS],
        checkouts=_parse_checkouts(call.checkout),
        listings=call.body.listings,
        hold=isinstance(call, StartDeploy) and call.hold,
        allow_unsafe=parse_allow_unsafe(call.allow_unsafe) if isinstance(call, StartDeploy) else (),
        refuse=call.refuse if isinstance(call, StartDeploy) else (),
    )


def _parse_checkouts(header: str) -> tuple[CheckoutComparison, ...]:
    try:
        return msgspec.json.decode(header or "[]", type=tuple[CheckoutComparison, ...])
    except (msgspec.MsgspecError, RecursionError) as error:
        raise Malformed(f"invalid header mill-checkout: {error}", hint="omit it") from error


def _requested_environment_source(ctx: RequestContext, call: ManifestCall) -> Source | None:
    """Return the source of the environment that a manual deploy targets, or None for production."""
    if call.environment is None:
        return None
    if call.prune:  # it would remove the manually deployed services of production
        raise Unprocessable(
            "cannot prune in a manual deploy to an environment",
            hint="omit --prune, and remove the service from the environment's repository",
        )
    return find_environment_source(ctx.local_cluster_state, call.environment)


def _parse_variables(pairs: tuple[str, ...]) -> dict[str, str]:
    if len(pairs) > MAX_VARIABLES:
        raise InvalidQueryError(
            f"the request has {len(pairs)} variables, which exceeds the limit of {MAX_VARIABLES}",
            hint="pass fewer --var options, or set defaults in the manifests",
        )
    variables: dict[str, str] = {}
    for pair in pairs:
        name, equals, value = pair.partition("=")
        if not name or not equals:
            raise InvalidQueryError(
                f"invalid value for query parameter var: {pair[:40]!r}", hint="write var=NAME=VALUE"
            )
        if name in variables:
            raise InvalidQueryError(
                f"variable {name[:40]} is given twice", hint="pass it only once"
            )
        variables[name] = value
    return variables

"""Find the object that a request names, or raise the error that the client should see."""

from __future__ import annotations

from reconciler.api.server.endpoint_definitions import RequestContext
from reconciler.errors import NotFound, Unavailable
from reconciler.executor.leader.nodes.join import NodeJoinOperations
from reconciler.fsm.secret_encryption import is_age_key_secret_name
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Secret, Source


def require_source(state: State, name: str) -> Source:
    """Return the source with this name. Raises NotFound if there is none."""
    source = state.sources.get(name)
    if source is None:
        raise NotFound(f"source {name} not found", hint="list them with: mill git list")
    return source


def require_secret(state: State, name: str) -> Secret:
    """Return a secret, or raise NotFound. A source's private age key is never returned."""
    secret = state.secrets.get(name)
    if secret is None or is_age_key_secret_name(name):
        raise NotFound(f"secret {name[:128]} not found", hint="list them with: mill secret list")
    return secret


def require_node_join_support(ctx: RequestContext) -> NodeJoinOperations:
    """Return the component that admits new nodes. Raises Unavailable if this node has none."""
    operations = ctx.server_dependencies.joining
    if operations is None:
        raise Unavailable(
            "machines cannot join through this node",
            hint="join a cluster that was created with mill init",
        )
    return operations

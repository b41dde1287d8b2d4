"""`GET /v1/changes`: the changes to the cluster, and who made them."""

from __future__ import annotations

from starlette.responses import Response

from reconciler.api.server import responses
from reconciler.api.server.endpoint_definitions import Endpoint, QueryParam, RequestContext
from reconciler.api.server.views.changes import build_change_row
from reconciler.api.types.changes import ChangeList
from reconciler.fsm.change_history import list_cluster_changes

DEFAULT_CHANGES, MAX_CHANGES = 50, 1_000


async def show_changes(ctx: RequestContext) -> Response:
    """List the changes to the cluster, such as deploys and drains, and who made them,
    newest first.
    """
    state, name = await ctx.read_cluster_state(), ctx.get_str_query_param("name")
    changes = list_cluster_changes(
        state,
        previews=ctx.get_bool_query_param("previews"),
        builds=ctx.server_dependencies.deploys.builds.list_as_deploy_records(),
    )
    if name:
        changes = [change for change in changes if name in (change.subject, *change.services)]
    return responses.json_response(
        ChangeList(
            index=state.index,
            stale=responses.stale_read_response_field(ctx),
            changes=tuple(
                map(build_change_row, changes[: ctx.get_int_query_param("limit", DEFAULT_CHANGES)])
            ),
        )
    )


CALLS = (
    Endpoint(
        "GET",
        "/v1/changes",
        show_changes,
        "List changes to the cluster, and who made them",
        role="read",
        served_by="read",
        response_type=ChangeList,
        query=(
            QueryParam("name", "Only changes to this service, task, volume, secret or node"),
            QueryParam("previews", "Include changes to previews", "flag"),
            QueryParam(
                "limit", "Maximum number of changes", "integer", minimum=1, maximum=MAX_CHANGES
            ),
        ),
    ),
)

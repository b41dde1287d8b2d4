"""Handlers for receipts: what ran when, who deployed it and who changed it manually."""

from __future__ import annotations

import asyncio

from msgspec.structs import replace
from starlette.responses import Response

from reconciler.api.calls import receipts as calls
from reconciler.api.server import responses
from reconciler.api.server.bind import bind
from reconciler.api.server.endpoint_definitions import RequestContext
from reconciler.api.server.error_responses import build_reading_refusal
from reconciler.api.server.hidden_values import hide_values
from reconciler.api.server.views.changes import build_change_row
from reconciler.api.types.receipts import DeployReceiptsResponse
from reconciler.fsm.deploy_receipts import decode_receipts, export_signed_receipts, query_receipts
from reconciler.fsm.display_messages import format_stored_reason_for_display
from reconciler.plan.access.log_access import LogAccess
from reconciler.plan.releases.change_history import list_cluster_changes


async def show_deploy_receipt(
    ctx: RequestContext, call: calls.ShowDeployReceipt
) -> DeployReceiptsResponse:
    """Return the receipts (lasting deploy records) for a deploy ID or a time, with the related
    manual changes.
    """
    state = await ctx.read_cluster_state()
    receipts, by_hand = await asyncio.to_thread(query_receipts, state, call.id)
    by_hand = tuple(
        replace(act, what=format_stored_reason_for_display(act.what)) for act in by_hand
    )
    response = DeployReceiptsResponse(
        index=state.index,
        receipts=receipts,
        by_hand=by_hand,
        stale=responses.stale_read_response_field(ctx),
    )
    if call.id == "now":
        restores = {
            change.subject: build_change_row(change)
            for change in reversed(list_cluster_changes(state, previews=True))
            if (change.kind, change.status) == ("restore", "done") and change.services
        }
        response = replace(
            response,
            restores=tuple(restores.values()),
            running={
                part.name: receipt.deploy
                for receipt in receipts
                for part in receipt.changed
                if part.name in state.services or part.name in state.tasks
            },
        )
    return response


async def download_deploy_receipts(
    ctx: RequestContext, call: calls.DownloadDeployReceipts
) -> Response:
    """Return the receipts (lasting records) of all deploys as a signed JSON Lines file."""
    state = await ctx.read_cluster_state()
    access = LogAccess(state, ctx.token)
    if not access.reads_everything:  # a receipt without its reason would break the chain of hashes
        receipts = await asyncio.to_thread(decode_receipts, state.receipts)
        if any(hide_values(access, item).reason != item.reason for item in receipts):
            raise build_reading_refusal(access, "save the receipts: they quote other workloads")
    return Response(
        export_signed_receipts(state.receipts, ctx.server_dependencies.cluster_key),
        media_type=call.route.download_media_type,
    )


CALLS = bind(
    calls.ShowDeployReceipt.handled_by(show_deploy_receipt),
    calls.DownloadDeployReceipts.handled_by(download_deploy_receipts),
)

"""Record who departs from the applied cluster file with a command, and warn that user."""

from __future__ import annotations

import contextlib
from urllib.parse import quote

from starlette.responses import Response

from reconciler.alarms.alarm import format_name_list
from reconciler.api.address import WARNING_HEADER
from reconciler.api.server.endpoint_definitions import Endpoint, RequestContext
from reconciler.errors import MillError
from reconciler.executor.leader.cluster_settings import find_drift
from reconciler.fsm.commands import RecordManualSettings


async def handle_and_record_drift(ctx: RequestContext, endpoint: Endpoint) -> Response:
    """Run an endpoint's handler. Only an admin's write can change a setting."""
    before = ctx.local_cluster_state
    if before.cluster_file is None or endpoint.role != "admin" or endpoint.served_by != "lead":
        return await endpoint.handler(ctx)
    response = await endpoint.handler(ctx)
    after = ctx.local_cluster_state
    # A concurrent request may have changed a setting, and recorded its own user.
    recorded = after.cluster_file.changed_by if after.cluster_file else {}
    earlier = set(find_drift(before))
    settings = [
        change.setting
        for change in find_drift(after)
        if change not in earlier
        and recorded.get(change.setting) == before.cluster_file.changed_by.get(change.setting)
    ]
    if settings:
        # The change itself has succeeded, and the alarm does not depend on this record.
        with contextlib.suppress(MillError):
            await ctx.server_dependencies.ledger.propose_command(
                RecordManualSettings(tuple(settings), ctx.caller_name)
            )
        warning = (
            f"this departs from the applied cluster file in {format_name_list(settings)}; make the "
            "same change there, and run: mill cluster apply"
        )
        response.headers[WARNING_HEADER] = quote(warning, safe=" ")
    return response

"""The API calls for the audit log."""

from __future__ import annotations

from typing import Annotated

from reconciler.api.calls import Call, Query, Route
from reconciler.api.types.tokens import AuditList

MAX_ROWS = 10_000


class ListAuditRecords(Call[AuditList], frozen=True):
    """List audit records of changes, secret reads and exec sessions."""

    route = Route("GET", "/v1/audit", role="admin", served_by="here", audit_exempt=True)
    since: Annotated[
        str, Query("Only records newer than a duration such as `10m`, or an RFC 3339 time")
    ] = ""
    by: Annotated[str, Query("Only calls made with the token that has this name or ID")] = ""
    name: Annotated[
        str, Query("Only calls about the service, secret, node or other object with this name")
    ] = ""
    limit: Annotated[
        int | None,
        Query("Maximum number of records; the newest are returned", minimum=1, maximum=MAX_ROWS),
    ] = None

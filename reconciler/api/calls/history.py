"""The API calls for the history of changes and settings."""

from __future__ import annotations

from typing import Annotated

from reconciler.api.calls import Call, Query, Route
from reconciler.api.types.changes import ChangeList
from reconciler.api.types.rows import SettingHistoryResponse

MAX_CHANGES = 1_000


class ShowSettingHistory(Call[SettingHistoryResponse], frozen=True):
    """Show when each setting last changed, who changed it, and its previous value."""

    route = Route("GET", "/v1/why/{name}", role="read")
    name: str
    field: Annotated[str, Query("Only this setting, such as image, env.PORT or route")] = ""


class ListChanges(Call[ChangeList], frozen=True):
    """List changes to the cluster, and who made them."""

    route = Route("GET", "/v1/changes", role="read")
    name: Annotated[str, Query("Only changes to this service, task, volume, secret or node")] = ""
    previews: Annotated[bool, Query("Include changes to previews")] = False
    limit: Annotated[
        int | None, Query("Maximum number of changes", minimum=1, maximum=MAX_CHANGES)
    ] = None

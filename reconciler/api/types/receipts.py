"""The response type of receipts, the lasting records of deploys."""

from __future__ import annotations

from reconciler.api.types.answers import ApiResponse
from reconciler.api.types.changes import ChangeRow
from reconciler.fsm.deploy_receipts import DeployReceipt
from reconciler.fsm.state_records import ManualAction


class DeployReceiptsResponse(ApiResponse, frozen=True, kw_only=True):
    """The API response with the receipts (lasting deploy records) for a deploy ID or a time, oldest
    first.

    Returned by `GET /v1/receipts/{id}`. `by_hand` lists the manual changes other than deploys.
    """

    receipts: tuple[DeployReceipt, ...]
    by_hand: tuple[ManualAction, ...]
    running: dict[str, str] | None = None
    """For `now` only: the deploy that made the running revision of each service and task."""
    restores: tuple[ChangeRow, ...] = ()
    """For `now` only: the last restore of each volume in use."""

"""The API calls for receipts, the lasting records of deploys."""

from __future__ import annotations

from reconciler.api.calls import Call, RawCall, Route
from reconciler.api.types.receipts import DeployReceiptsResponse


class ShowDeployReceipt(Call[DeployReceiptsResponse], frozen=True):
    """Get the receipt of a deploy, or the receipts of a day such as 2026-01-31, with manual
    changes.
    """

    route = Route("GET", "/v1/receipts/{id}", role="read")
    id: str


class DownloadDeployReceipts(RawCall, frozen=True):
    """Download all receipts as a signed hash chain in JSON Lines."""

    route = Route("GET", "/v1/receipts", role="read", download_media_type="application/jsonl")

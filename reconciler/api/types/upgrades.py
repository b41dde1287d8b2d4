"""The request and the plan of a rollback with data."""

from __future__ import annotations

import msgspec

from reconciler.api.types.plans import DeployPlanResponse


class RollbackWithDataRequest(
    msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True
):
    """The request body that undoes a service's last upgrade, or the one from revision `to`.

    `volumes` must name each restored volume that belongs to another service. `reason` is recorded
    with the source's hold. The request is rejected if it would not restore the backups of the
    deploy `expected_upgrade`.
    """

    to: int | None = None
    volumes: tuple[str, ...] = ()
    reason: str = ""
    expected_upgrade: str = ""


class RestoredVolumeRow(msgspec.Struct, frozen=True, kw_only=True):
    """A volume that returns to its `backup`, which was made `at` that time.

    `services` mount it, and `clients` depend on those or use their address. With `must_be_named`,
    the request's `volumes` must have it.
    """

    name: str
    backup: str
    at: str
    services: tuple[str, ...]
    clients: tuple[str, ...]
    must_be_named: bool


class RollbackWithDataPlanResponse(DeployPlanResponse, frozen=True, kw_only=True):
    """The response of `GET /v1/services/{name}/rollback-with-data`.

    To do exactly that, send `upgrade` as `expected_upgrade`. There are no `volumes` if the backups
    have already been restored. `running` is the deploy that is restoring them now, or "".
    """

    summary: str
    upgrade: str
    volumes: tuple[RestoredVolumeRow, ...]
    running: str = ""

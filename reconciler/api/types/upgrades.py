"""The request for a rollback with data, and the volumes in its plan."""

from __future__ import annotations

import msgspec


class RollbackWithDataRequest(
    msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True
):
    """The request body that undoes a service's last upgrade, or the one from revision `to`.

    `upgrade` chooses the backups of that deploy instead of `to`.
    `volumes` must name each restored volume that belongs to another service. `reason` is recorded
    with the source's hold. The request is rejected if it would not restore the backups of the
    deploy `expected_upgrade`.
    """

    to: int | None = None
    volumes: tuple[str, ...] = ()
    reason: str = ""
    expected_upgrade: str = ""
    upgrade: str | msgspec.UnsetType = msgspec.UNSET


class UpgradeChoiceRow(msgspec.Struct, frozen=True, kw_only=True):
    """An upgrade whose backups can be restored.

    `upgrade` is the ID of its deploy, `at` is the time when the backups started, and `image` is the
    image that was running then. `may_be_migrated` is true if an earlier attempt at the upgrade may
    already have migrated the data in these backups.
    """

    upgrade: str
    at: str
    image: str
    may_be_migrated: bool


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

"""Order deploys by their ids.

A deploy's id is `d-` and the log index at which it started. A restored cluster has a new log, so a
restore adds a zero to the ids of the deploys that it carries over: `d-12` becomes `d-012`.
"""

from __future__ import annotations

from functools import lru_cache
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from reconciler.fsm.state_records import Deploy

_LOG_SPAN = 10**12
"""More entries than any log has."""
BEFORE_ALL_DEPLOYS = -(2**63)
MAX_CACHED_NUMBERS = 4096
"""Every sort of the deploys needs the number of each."""


@lru_cache(MAX_CACHED_NUMBERS)
def deploy_number(deploy_id: str) -> int:
    """Return a number that is greater for a later deploy. The id "" precedes all others.

    It is the log index at which the deploy started, or negative for a deploy from before a restore.
    """
    digits = deploy_id[2:]
    if not digits.startswith("0"):
        return int(digits) if digits else BEFORE_ALL_DEPLOYS
    return int(digits) - (len(digits) - len(str(int(digits)))) * _LOG_SPAN


def deploy_order(deploy: Deploy) -> int:
    """Return the key that sorts deploys from the oldest to the newest."""
    return deploy_number(deploy.id)


def make_restored_id(deploy_id: str) -> str:
    """Return the id that a deploy has after a restore, or "" for ""."""
    return deploy_id and f"d-0{deploy_id[2:]}"


def make_restored_index(index: int) -> int:
    """Return a log index as it compares with deploy numbers after a restore, or 0 for 0."""
    return index and index - _LOG_SPAN


def is_from_before_restore(deploy: Deploy) -> bool:
    """Return True if a deploy ran in the cluster that this one was restored from."""
    return deploy_number(deploy.id) < 0

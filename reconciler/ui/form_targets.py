"""Refuse a stale form whose API call cannot name its target.

Most calls carry the target that their form showed, such as a commit or a backup, and the API acts
on exactly that or refuses. The others are checked here, against the cluster's present state.
"""

from __future__ import annotations

from reconciler.api.calls.hotfixes import DiscardHotfix
from reconciler.api.calls.sources import ResumeSource
from reconciler.api.calls.volumes import DeleteVolume
from reconciler.api.types.hotfixes import HotfixRow
from reconciler.api.types.sources import SourceRow
from reconciler.api.types.volumes import VolumeRow
from reconciler.ui.api_client import ApiResponseError
from reconciler.ui.cluster_snapshot import ClusterSnapshot
from reconciler.ui.form_actions import FormCall


def describe_resume_target(source: SourceRow) -> str:
    """Identify the suspension or the hold that a resume ends, or return "" if there is none."""
    if source.status == "suspended":
        return f"suspension {source.since}"
    return f"hold {source.hold.since}" if source.hold else ""


def describe_lost_volume_target(volume: VolumeRow) -> str:
    return f"{volume.status} {volume.node}"


def describe_discard_target(row: HotfixRow) -> str:
    """Identify a manual change. A scaling or a rollback has no hotfix ID that a call could name."""
    return f"change {row.deploy}"


def needs_target_check(call: FormCall) -> bool:
    """Return whether `check_form_target` must pass before the call is made."""
    return isinstance(call, ResumeSource | DeleteVolume | DiscardHotfix)


def check_form_target(state: ClusterSnapshot, call: FormCall, expected: str) -> None:
    """Raise ApiResponseError unless the call would act on `expected`, which the form showed."""
    if state.stale:
        raise ApiResponseError(
            503, f"{state.node} cannot reach a quorum", "try again once the cluster has a leader"
        )
    target, situation = _find_present_target(state, call)
    if not target or target != expected:
        raise ApiResponseError(
            409,
            f"the page was out of date, so nothing was changed: {situation}",
            "review the page, and try again",
        )


def _find_present_target(state: ClusterSnapshot, call: FormCall) -> tuple[str, str]:
    """Return what the call would act on now, and a phrase that describes it."""
    if isinstance(call, ResumeSource) and (source := state.find_source(call.name)):
        return describe_resume_target(source), f"source {source.name} is now {source.status}"
    for row in state.hotfixes:
        if isinstance(call, DiscardHotfix) and row.service == call.service:
            return describe_discard_target(row), f"{row.service} was changed again"
    for volume in state.volumes:
        if isinstance(call, DeleteVolume) and volume.name == call.name:
            place = volume.node or "no node"
            situation = f"volume {volume.name} is now {volume.status}, on {place}"
            return describe_lost_volume_target(volume), situation
    return "", "the form's target no longer exists"

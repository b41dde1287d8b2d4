"""Refuse a stale form whose API call cannot name its target.

Most calls carry the target that their form showed, such as a commit or a backup, and the API acts
on exactly that or refuses. The others are checked here, against the cluster's present state.
"""

from __future__ import annotations

from reconciler.api.calls.plans import PlanSourceResume
from reconciler.api.calls.sources import ResumeSource, SyncSource
from reconciler.api.calls.volumes import DeleteVolume
from reconciler.api.types.sources import SourceRow
from reconciler.api.types.volumes import VolumeRow
from reconciler.ui.api_client import ApiResponseError, InProcessApiClient
from reconciler.ui.cluster_snapshot import ClusterSnapshot
from reconciler.ui.form_actions import FormCall
from reconciler.ui.pipelines import fetch_pipelines


def describe_resume_target(source: SourceRow, head: str) -> str:
    """Identify the suspension or the hold that a resume ends, and the commit that it releases."""
    if source.status == "suspended":
        return f"suspension {source.since}"
    return f"hold {source.hold.since} {head}" if source.hold else "nothing"


def describe_retry_target(source: SourceRow) -> str:
    return f"{source.status} {source.head}"


def describe_lost_volume_target(volume: VolumeRow) -> str:
    return f"{volume.status} {volume.node}"


def needs_target_check(call: FormCall) -> bool:
    """Return whether `check_form_target` must pass before the call is made."""
    return isinstance(call, ResumeSource | DeleteVolume) or (
        isinstance(call, SyncSource) and call.retry
    )


async def check_form_target(
    api: InProcessApiClient, state: ClusterSnapshot, call: FormCall, expected: str
) -> None:
    """Raise ApiResponseError unless the call would act on `expected`, which the form showed."""
    if state.stale:
        raise ApiResponseError(
            503, f"{state.node} cannot reach a quorum", "try again once the cluster has a leader"
        )
    target, situation = await _find_present_target(api, state, call)
    if not target or target != expected:
        raise ApiResponseError(
            409,
            f"the page was out of date, so nothing was changed: {situation}",
            "review the page, and try again",
        )


async def _find_present_target(
    api: InProcessApiClient, state: ClusterSnapshot, call: FormCall
) -> tuple[str, str]:
    """Return what the call would act on now, and a phrase that describes it."""
    if isinstance(call, ResumeSource | SyncSource) and (source := state.find_source(call.name)):
        head, target = source.head, describe_retry_target(source)
        if isinstance(call, ResumeSource):
            head = await _fetch_head_to_release(api, state, source)
            target = describe_resume_target(source, head)
        latest = f", and its latest commit is {head[:7]}" if head else ""
        return target, f"source {source.name} is now {source.status}{latest}"
    for volume in state.volumes:
        if isinstance(call, DeleteVolume) and volume.name == call.name:
            place = volume.node or "no node"
            situation = f"volume {volume.name} is now {volume.status}, on {place}"
            return describe_lost_volume_target(volume), situation
    return "", "the form's target no longer exists"


async def _fetch_head_to_release(
    api: InProcessApiClient, state: ClusterSnapshot, source: SourceRow
) -> str:
    """Return the head of the branch, which may have been pushed since the last poll."""
    if source.hold and (commit := (await api.call(PlanSourceResume(source.name))).commit):
        return commit
    stages = (s for row in await fetch_pipelines(api, state) for s in (*row.stages, *row.previews))
    return next((stage.head for stage in stages if stage.source == source.name), source.head)

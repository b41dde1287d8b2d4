"""Build the API rows of releases."""

from __future__ import annotations

from msgspec import UNSET

from reconciler.api.server import responses
from reconciler.api.types.releases import ReleaseRow
from reconciler.plan.releases.history import Release


def build_release_row(release: Release) -> ReleaseRow:
    origin = release.deploy.origin
    variables = release.variables
    hotfix = tuple(
        name for name in release.hotfixed if release.workloads[name].release == release.id
    )
    subject = f"with a hotfix of {', '.join(hotfix)}" if hotfix else origin.subject
    if kept := [name for name in release.hotfixed if name not in hotfix]:
        subject += f" (keeps the hotfix of {', '.join(kept)})"
    return ReleaseRow(
        id=release.id,
        commit=release.commit,
        subject=subject,
        hotfix=hotfix or UNSET,
        kept_hotfixes=tuple(release.kept_hotfixes) or UNSET,
        author=origin.author or origin.token,
        at=responses.format_rfc3339(release.deploy.started_ms),
        state=release.state,
        secrets={pin.name: pin.version for pin in release.secrets},
        variables=UNSET if variables is None else variables,
        approved_by=origin.approved_by or UNSET,
        rolled_back_by=release.rolled_back_by or UNSET,
        reason=release.reason or UNSET,
    )

"""The API calls for git sources, with their gates, previews and webhooks."""

from __future__ import annotations

from typing import Annotated

from reconciler.api.calls import Call, ProjectParam, Query, Route
from reconciler.api.calls.deploys import AllowUnsafeParam
from reconciler.api.types.answers import DeletedResourceResponse
from reconciler.api.types.declared_secrets import SourceAgeKey
from reconciler.api.types.edit_source_settings import UpdateSourceRequest
from reconciler.api.types.release_gates import ReportedChecksResponse, SetReleaseGatesRequest
from reconciler.api.types.sources import (
    AddSourceRequest,
    ConfigurePreviewsRequest,
    GitSourceResponse,
    PreviewCandidateResponse,
    SourceList,
    WebhookAcceptedResponse,
    WebhookSecretResponse,
)

MAX_WEBHOOK_BODY_BYTES = 4 * 1024 * 1024
"""Large enough for a push of 2,000 commits, the most that a forge lists."""

_ExpectedConsequences = Annotated[
    str, Query("Reject the request unless the commit's plan still has these consequences")
]


class ShowSourceAgeKey(Call[SourceAgeKey], frozen=True):
    """Read the public age key of a source."""

    route = Route("GET", "/v1/sources/{name}/key", role="read", served_by="lead")
    name: str


class ReceiveWebhook(Call[WebhookAcceptedResponse], frozen=True):
    """Receive a push webhook from a forge (signed; needs no token)."""

    route = Route(
        "POST",
        "/v1/hooks/{name}",
        role="read",
        status=202,
        error_statuses=(401,),
        public=True,
        upload_media_type="application/json",
        max_body_bytes=MAX_WEBHOOK_BODY_BYTES,
    )
    name: str
    body: bytes


class RotateWebhookSecret(Call[WebhookSecretResponse], frozen=True):
    """Create a new webhook secret for a source."""

    route = Route("POST", "/v1/sources/{name}/webhook", role="admin", status=201)
    name: str


class ListSources(Call[SourceList], frozen=True):
    """List sources."""

    route = Route("GET", "/v1/sources", role="read")
    project: ProjectParam = ""


class AddSource(Call[GitSourceResponse], frozen=True):
    """Add a source."""

    route = Route("POST", "/v1/sources", role="admin", status=201)
    body: AddSourceRequest


class ShowSource(Call[GitSourceResponse], frozen=True):
    """Get a source."""

    route = Route("GET", "/v1/sources/{name}", role="read")
    name: str


class RemoveSource(Call[DeletedResourceResponse], frozen=True):
    """Remove a source."""

    route = Route("DELETE", "/v1/sources/{name}", role="admin")
    name: str
    prune: Annotated[bool, Query("Also remove its services")] = False


class DeleteRepository(Call[DeletedResourceResponse], frozen=True):
    """Delete a hosted repository that no source follows."""

    route = Route("DELETE", "/v1/repositories/{name}", role="admin")
    name: str


class SyncSource(Call[GitSourceResponse], frozen=True):
    """Sync a source now."""

    route = Route("POST", "/v1/sources/{name}/sync", role="deploy", status=202)
    name: str
    allow_empty: Annotated[
        bool, Query("Deploy even if that removes all of the source's services")
    ] = False
    retry: Annotated[bool, Query("Deploy even a version that was rolled back")] = False
    discard_hotfix: Annotated[bool, Query("Discard manual changes (hotfixes)")] = False
    no_cache: Annotated[
        bool, Query("Rebuild the images without the build cache, except for rollbacks and hotfixes")
    ] = False
    now: Annotated[bool, Query("Bypass the release gates once (role admin)", is_audited=True)] = (
        False
    )
    commit: Annotated[str, Query("Refuse unless this is the next commit")] = ""
    allow_unsafe: AllowUnsafeParam = ()


class SuspendSource(Call[GitSourceResponse], frozen=True):
    """Suspend a source; its services keep running."""

    route = Route("POST", "/v1/sources/{name}/suspend", role="admin")
    name: str
    reason: Annotated[str, Query("Reason, shown while the source is suspended")] = ""


class ResumeSource(Call[GitSourceResponse], frozen=True):
    """Resume a source."""

    route = Route("POST", "/v1/sources/{name}/resume", role="deploy", checks_service_scope=True)
    name: str
    commit: Annotated[str, Query("Reject the request unless this commit is the head")] = ""


class ReleaseCommit(Call[GitSourceResponse], frozen=True):
    """Release the next commit of a source."""

    route = Route("POST", "/v1/sources/{name}/release", role="deploy", checks_service_scope=True)
    name: str
    commit: Annotated[str, Query("Full id of the commit in the plan", is_audited=True)] = ""
    release: Annotated[str, Query("Reject the request unless this release is still live")] = ""
    approve: Annotated[bool, Query("Approve the commit", is_audited=True)] = False
    hold: Annotated[str, Query("Hold to end, from the plan's next_release", is_audited=True)] = ""
    retry: Annotated[str, Query("Attempt to repeat, from next_release", is_audited=True)] = ""
    consequences: _ExpectedConsequences = ""


class ChangeSource(Call[GitSourceResponse], frozen=True):
    """Change a source."""

    route = Route("PUT", "/v1/sources/{name}", role="admin")
    name: str
    body: UpdateSourceRequest


class SetGates(Call[GitSourceResponse], frozen=True):
    """Set release gates of a source."""

    route = Route("PUT", "/v1/sources/{name}/gates", role="admin")
    name: str
    body: SetReleaseGatesRequest


class RemoveGates(Call[GitSourceResponse], frozen=True):
    """Turn off all release gates of a source."""

    route = Route("DELETE", "/v1/sources/{name}/gates", role="admin")
    name: str


class ListReportedChecks(Call[ReportedChecksResponse], frozen=True):
    """List the checks that a source's forge reports."""

    route = Route("GET", "/v1/sources/{name}/checks", role="read", served_by="lead")
    name: str


class ApproveCommit(Call[GitSourceResponse], frozen=True):
    """Approve a commit for deployment."""

    route = Route("POST", "/v1/sources/{name}/approve", role="deploy")
    name: str
    commit: Annotated[
        str, Query("Commit to approve; by default, the one that is waiting", is_audited=True)
    ] = ""
    release: Annotated[
        str, Query("Reject the request unless this release, which the plan named, is still live")
    ] = ""
    consequences: _ExpectedConsequences = ""


class WithdrawApproval(Call[GitSourceResponse], frozen=True):
    """Withdraw the approval of a commit that is not deployed yet."""

    route = Route("DELETE", "/v1/sources/{name}/approve", role="deploy")
    name: str
    commit: Annotated[
        str, Query("Commit whose approval to withdraw; by default, all of them", is_audited=True)
    ] = ""


class SetPreviews(Call[GitSourceResponse], frozen=True):
    """Enable or configure branch previews."""

    route = Route("PUT", "/v1/sources/{name}/previews", role="admin")
    name: str
    body: ConfigurePreviewsRequest


class DisablePreviews(Call[GitSourceResponse], frozen=True):
    """Turn off previews and delete them with their data."""

    route = Route("DELETE", "/v1/sources/{name}/previews", role="admin")
    name: str


class ShowPreviewCandidate(Call[PreviewCandidateResponse], frozen=True):
    """Get the current commit of a pull request, to review it."""

    route = Route("GET", "/v1/sources/{name}/allow", role="deploy", served_by="lead")
    name: str
    ref: Annotated[str, Query("Pull request number or branch name")] = ""


class AllowPreview(Call[GitSourceResponse], frozen=True):
    """Allow a preview of the current commit of a pull request."""

    route = Route("POST", "/v1/sources/{name}/allow", role="deploy")
    name: str
    ref: Annotated[str, Query("Pull request number or branch name")] = ""
    commit: Annotated[
        str,
        Query("Reject the request unless the ref is still at this commit; a pull request needs it"),
    ] = ""

"""The facts about a source's commit that an approver needs in addition to its plan."""

from __future__ import annotations

import msgspec
from msgspec import UNSET, UnsetType

from reconciler.api.types.release_gates import StageTrafficRow


class CommitRow(msgspec.Struct, frozen=True, kw_only=True):
    """A commit of a release. `url` is its page at the forge, or "" if that is unknown."""

    commit: str
    subject: str
    author: str
    url: str


class ReleaseReview(msgspec.Struct, frozen=True, kw_only=True):
    """What would be released with `commit`, compared with the running commit `since`.

    `commits` are newest first; `commits_problem` says why that list may be incomplete, or is "".
    `migrations` are the tasks that the deploy runs. `stops` are the services that it removes, or
    that are down until their new containers are healthy. `notices` describes those, the changed
    secrets and the requests of the earlier stage, one sentence each.
    """

    commit: str
    since: str
    commits: tuple[CommitRow, ...]
    commits_problem: str
    compare_url: str
    migrations: tuple[str, ...]
    stops: tuple[str, ...]
    notices: tuple[str, ...]
    traffic: StageTrafficRow | UnsetType = UNSET

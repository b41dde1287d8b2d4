"""Record which revisions redirect to HTTPS by default: see `plan/access/plain_http.py`. Pure."""

from __future__ import annotations

from msgspec.structs import replace

from reconciler.fsm.state import State
from reconciler.fsm.state_records import ServiceChange


def will_redirect_to_https(state: State, change: ServiceChange) -> bool:
    """Return `redirects_to_https` for the revision of a change.

    A scaling, a restart and a rollback read no manifest, so they do as the revision that they
    repeat. A rollback that keeps the live routes repeats none, and does as the live one.
    """
    if change.redirects_to_https:
        return True
    removed = (service for deploy in state.deploys.values() for service in deploy.removed)
    records = [service for service in removed if service.name == change.service]
    records += filter(None, [state.services.get(change.service)])
    revisions = [revision for service in records for revision in service.revisions]
    spec = state.specs.get(change.restored_spec_hash) or state.specs.get(change.spec_hash)
    if spec is None or not any(revision.redirects_to_https for revision in revisions):
        return False
    for revision in reversed(revisions):
        earlier = state.specs.get(revision.spec_hash) if revision.digest == change.digest else None
        if earlier and replace(earlier, replicas=spec.replicas) == spec:
            return revision.redirects_to_https
    last = state.specs.get(revisions[-1].spec_hash)
    return revisions[-1].redirects_to_https and last is not None and last.routes == spec.routes

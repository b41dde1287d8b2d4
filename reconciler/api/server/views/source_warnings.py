"""Collect the warnings of a source's deploys, for users who have not seen their output."""

from __future__ import annotations

from reconciler.api.server.server_dependencies import ApiServerDependencies
from reconciler.executor.leader.deploy.forward_auth_probe import list_guarded_routes
from reconciler.executor.leader.volumes.rescue_advice import list_status_warnings
from reconciler.fsm.state import State
from reconciler.plan.releases.commit_progress import list_deploys_with_current_warnings
from reconciler.plan.releases.history import find_release_history
from reconciler.plan.releases.status import without_refused_advice
from reconciler.plan.warning_labels import list_warning_labels
from reconciler.util.containment import list_contained


def list_deploy_warnings(
    state: State, backend: ApiServerDependencies, source: str, commit: str = ""
) -> list[str]:
    """Return the warnings of a source's current deploys, or of the last deploy of `commit`.

    Rescues, `forward_auth` and production's hosts can change without a deploy of the source, so the
    recorded warnings about them are replaced by current warnings. Routine warnings are omitted.
    """
    warnings: list[str] = []
    replaced = {("forward_auth", route) for route in ("", *list_guarded_routes(state))}
    if volumes := backend.volumes():
        owned = (name for name, service in state.services.items() if service.owner == source)
        replaced |= {("rescue", name) for name in owned if state.live_spec(name)}
        agents = volumes.loop.agents
        warnings += list_contained(
            "section", "rescues", lambda: list_status_warnings(state, agents, source)
        )
    live = find_release_history(state, source).live_commit_release
    seen: set[str] = set()
    for deploy in list_deploys_with_current_warnings(state, source, commit):
        prefix = "" if live and live.id == deploy.id else f"deploy {deploy.id}: "
        hidden = {
            label.text
            for label in list_warning_labels(deploy)
            if label.kind in ("routine", "production_host")
            or (label.kind, label.subject) in replaced
        }
        for text in deploy.warnings:
            if text not in hidden and text not in seen:
                warnings.append(prefix + without_refused_advice(state.sources[source], text))
                seen.add(text)
    return warnings

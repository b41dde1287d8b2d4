"""Collect the warnings of a source's deploys, for users who have not seen their output."""

from __future__ import annotations

from reconciler.api.plan_display import ROUTINE_WARNING_RE
from reconciler.api.server.server_dependencies import ApiServerDependencies
from reconciler.executor.leader.deploy.forward_auth_probe import omit_forward_auth_warnings
from reconciler.executor.leader.volumes.rescue_advice import (
    format_warning_prefix,
    list_status_warnings,
)
from reconciler.fsm.state import State
from reconciler.language.production_hosts import HOST_WARNING_MARKER
from reconciler.plan.releases.commit_progress import list_deploys_with_current_warnings
from reconciler.plan.releases.history import find_release_history
from reconciler.util.containment import list_contained


def list_deploy_warnings(
    state: State, backend: ApiServerDependencies, source: str, commit: str = ""
) -> list[str]:
    """Return the warnings of a source's current deploys, or of the last deploy of `commit`.

    Rescues, `forward_auth` and production's hosts can change without a deploy of the source, so the
    recorded warnings about them are replaced by current warnings.
    """
    warnings: list[str] = []
    prefixes: tuple[str, ...] = ()
    if volumes := backend.volumes():
        owned = (name for name, service in state.services.items() if service.owner == source)
        prefixes = tuple(format_warning_prefix(name) for name in owned if state.live_spec(name))
        agents = volumes.loop.agents
        warnings += list_contained(
            "section", "rescues", lambda: list_status_warnings(state, agents, source)
        )
    live = find_release_history(state, source).live_commit_release
    seen: set[str] = set()
    for deploy in list_deploys_with_current_warnings(state, source, commit):
        label = "" if live and live.id == deploy.id else f"deploy {deploy.id}: "
        for text in omit_forward_auth_warnings(state, deploy.warnings):
            is_replaced = text.startswith(prefixes) or HOST_WARNING_MARKER in text
            if not (is_replaced or text in seen or ROUTINE_WARNING_RE.match(text)):
                warnings.append(label + text)
                seen.add(text)
    return warnings

"""Advise `--keep-routes` if a plain rollback changes no container, removes a host, or closes or
limits a raw port. Pure.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from reconciler.fsm.state import State
from reconciler.fsm.state_records import Revision
from reconciler.language.spec import ServiceSpec
from reconciler.plan.access.kept_routes import MAX_LISTED_ROUTES
from reconciler.plan.access.port_allow_lists import map_allow_lists
from reconciler.plan.releases.container_versions import has_same_containers
from reconciler.plan.releases.hotfixes import join_with_limit
from reconciler.plan.releases.rollback_targets import find_previous_revision


def advise_on_kept_routes(
    state: State, targets: Mapping[str, Revision], kept: Mapping[str, ServiceSpec], *, hold: bool
) -> Iterator[str]:
    """Yield a warning for each service for which `--keep-routes` may be what the user wants.

    `kept` has the specs of the targets that keep live access rules.
    """
    specs = {name: kept.get(name) or state.spec_of_revision(r) for name, r in targets.items()}
    remaining_hosts = {route.host for spec in specs.values() for route in spec.routes}
    for name, target in targets.items():
        live = state.live_revision(name)
        assert live is not None, "only a live service has a target"
        keeps_containers = has_same_containers(state, live, target)
        effects = ["changes no container"] if keeps_containers else []
        running = state.spec_of_revision(live)
        hosts = {route.host for route in running.routes}
        if removed := sorted(hosts - remaining_hosts):
            effects.append(f"removes its routes for {join_with_limit(removed, MAX_LISTED_ROUTES)}")
        earlier = specs[name]
        limited = _list_newly_limited_ports(running, earlier)
        ports = join_with_limit([f"tcp port {port}" for port in limited], MAX_LISTED_ROUTES)
        if limited:
            effects.append(f"limits who can connect to {ports}")
        lists = map_allow_lists([earlier])
        closed = [p for p, allow in map_allow_lists([running]).items() if allow and p not in lists]
        effects += [f"closes tcp port {port}" for port in closed[:MAX_LISTED_ROUTES]]
        if not effects:
            continue
        default = find_previous_revision(state, state.services[name], keeps_routes=True)
        command = f"mill rollback {name} --keep-routes"
        later_command = command
        if not keeps_containers:
            # The target may be pruned, so name this rollback's revision, which has its containers.
            later_command += f" --to {state.services[name].last_revision + 1}"
            if target != default:
                command += f" --to {target.number}"
        option = " --hold" if hold else ""
        goal = "to roll back only its containers"
        if limited:
            goal += f" and leave {ports} open to everyone"
        advice = (
            f"{goal}, run instead: {command}{option}; if the plain "
            "rollback has already run, undo it first with: "
            f"mill rollback {name} --to {live.number}, and then run: {later_command}{option}"
        )
        if keeps_containers and default is None:
            advice = "no good revision has other containers, which --keep-routes would need"
        yield f"this rollback of {name} {' and '.join(effects)}; {advice}"


def _list_newly_limited_ports(running: ServiceSpec, earlier: ServiceSpec) -> list[int]:
    """Return the TCP ports that are open to everyone, and that get a list from the rollback."""
    lists = map_allow_lists([earlier])
    live_lists = map_allow_lists([running])
    return [port for port, allow in live_lists.items() if not allow and lists.get(port)]

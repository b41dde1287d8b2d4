"""Keep the allow lists of raw ports in a rollback with `--keep-routes`. Pure."""

from __future__ import annotations

from collections.abc import Iterable

from msgspec.structs import replace

from reconciler.language.spec import ListenPortSpec, ServiceSpec
from reconciler.language.value_formatting import format_nonempty_list

MAX_LISTED_NETWORKS = 10
"""This limit keeps the warnings for hundreds of ports within a log entry."""


def keep_allow_lists(target: ServiceSpec, live: ServiceSpec) -> tuple[ListenPortSpec, ...]:
    """Return the raw ports of `target` with the live allow lists.

    A live port with a list stays even if `target` lacks it. It then replaces the closed ports that
    lead to the same container port, which would reopen a way around the list.
    """
    live_lists = map_allow_lists([live])
    target_lists = map_allow_lists([target])
    limited = [listen for listen in live.listens if listen.allow]
    limited_targets = {listen.to or target.port for listen in limited}
    listens = [listen for listen in limited if listen.port not in target_lists]
    for listen in target.listens:
        if listen.protocol != "tcp":
            listens.append(listen)
        elif listen.port in live_lists:
            listens.append(replace(listen, allow=live_lists[listen.port]))
        elif (listen.to or target.port) not in limited_targets:
            listens.append(listen)
    return tuple(sorted(listens))


def has_same_routes(spec: ServiceSpec, other: ServiceSpec) -> bool:
    """Return True if two specs agree in all that `--keep-routes` keeps."""
    return spec.routes == other.routes and not _list_differing_ports([spec], [other])


def _list_differing_ports(specs: Iterable[ServiceSpec], others: Iterable[ServiceSpec]) -> list[int]:
    """Return the TCP ports whose allow lists differ between two groups of services."""
    first = map_allow_lists(specs)
    second = map_allow_lists(others)
    return [port for port in sorted(first | second) if first.get(port, ()) != second.get(port, ())]


def map_allow_lists(specs: Iterable[ServiceSpec]) -> dict[int, tuple[str, ...]]:
    """Return the allow list of each TCP port that the services open."""
    listens = (listen for spec in specs for listen in spec.listens)
    return {listen.port: listen.allow for listen in listens if listen.protocol == "tcp"}


def format_allow_list(allow: tuple[str, ...]) -> str:
    text = format_nonempty_list(allow[:MAX_LISTED_NETWORKS]) or "(none)"
    omitted = allow[MAX_LISTED_NETWORKS:]
    return f"{text} and {len(omitted)} more" if omitted else text

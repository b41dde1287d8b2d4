"""Choose the Host header of a service's HTTP probes, and warn if a new route changes it. Pure."""

from __future__ import annotations

from msgspec.structs import replace

from reconciler.language.spec import ServiceSpec


def select_probe_host(spec: ServiceSpec) -> str:
    """Return the Host header of a service's probes, or "" for the container's address."""
    if spec.restored_probe_host is not None:
        return spec.restored_probe_host
    return spec.health.host or next(iter(_list_served_hosts(spec)), "")


def keep_restored_probe_host(spec: ServiceSpec, live: ServiceSpec | None) -> ServiceSpec:
    """Return `live` if it differs only by the host from a rollback, which no manifest can state."""
    return live if live and spec == replace(live, restored_probe_host=None) else spec


def warn_about_probe_host(old: ServiceSpec | None, new: ServiceSpec | None) -> list[str]:
    """Return a warning if a new route supplies the host of a `path` check."""
    if old is None or new is None or new.health.kind != "http" or new.health.host:
        return []
    host = select_probe_host(new)
    previous = select_probe_host(old)
    if host in ("", previous, *_list_served_hosts(old)):
        return []
    previous = previous or "their own address"
    return [
        f"the health check of {new.name} will probe new containers with the host {host} instead of "
        f"{previous}, because that route is alphabetically first; to choose the host, set `host` "
        "in its `health` block"
    ]


def _list_served_hosts(spec: ServiceSpec) -> list[str]:
    return [route.host for route in spec.routes if "*" not in route.host and not route.redirect]

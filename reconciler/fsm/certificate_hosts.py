"""Determine which hosts need a certificate."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

from reconciler.fsm.state import State
from reconciler.language.spec import ServiceSpec


def certificate_secret_names(secrets: Mapping[str, object], name: str) -> tuple[str, ...]:
    """Return the names of the secrets that hold the certificate and key `name`, or () if none
    exists.

    These are `NAME.crt` and `NAME.key`, or a single secret that holds both and has either of those
    names or is called `NAME`.
    """
    pair_names = tuple(
        candidate for candidate in (f"{name}.crt", f"{name}.key") if candidate in secrets
    )
    return pair_names or ((name,) if name in secrets else ())


def tls_secret_names(spec: ServiceSpec | None) -> set[str]:
    """Return the `tls_secret` names of a service's routes."""
    return {route.tls_secret for route in spec.routes if route.tls_secret} if spec else set()


def hosts_by_tls_secret(specs: Iterable[ServiceSpec]) -> dict[str, tuple[str, ...]]:
    """Map each `tls_secret` to its sorted hosts.

    A host has only one certificate: if two routes name different ones, the first service by name
    wins.
    """
    secret_by_host: dict[str, str] = {}
    for spec in sorted(specs, key=lambda service_spec: service_spec.name):
        for route in spec.routes:
            if route.tls_secret:
                secret_by_host.setdefault(route.host.lower(), route.tls_secret)
    hosts_by_secret: dict[str, list[str]] = {}
    for host in sorted(secret_by_host):
        hosts_by_secret.setdefault(secret_by_host[host], []).append(host)
    return {name: tuple(hosts_by_secret[name]) for name in sorted(hosts_by_secret)}


def live_service_specs(state: State) -> list[ServiceSpec]:
    """Return the specs of all live services."""
    return [spec for name in state.services if (spec := state.live_spec(name)) is not None]


def hosts_needing_acme_certificate(state: State) -> Iterator[str]:
    """Yield, sorted, the hosts of live routes and of the web UI that need an ACME certificate and
    can get one. A host that a `tls_secret` covers, directly or by a wildcard, needs none.
    """
    routes = [route for spec in live_service_specs(state) for route in spec.routes]
    covered = {route.host.lower() for route in routes if route.tls_secret}
    for host in sorted({route.host.lower() for route in routes} | {state.ui_settings.host} - {""}):
        if can_acme_validate_host(host, state) and not (
            covered and covered & {host, wildcard_name_covering_host(host)}
        ):
            yield host


def wildcard_name_covering_host(host: str) -> str:
    """Return the wildcard name whose certificate also covers `host` (RFC 9525, 6.3)."""
    return "*." + host.partition(".")[2]


def can_acme_validate_host(host: str, state: State) -> bool:
    """Return True if an ACME server can validate `host`: by HTTP, or by DNS for a wildcard if a DNS
    task is configured. Local names and IP addresses cannot be validated.
    """
    by_dns = state.acme is not None and state.acme.dns_task != ""
    name = host.removeprefix("*.") if by_dns else host
    return (
        "*" not in name
        and "." in name
        and not name.endswith(".localhost")
        and not name.rpartition(".")[2].isdecimal()
    )

"""Build the API rows for routes and published ports."""

from __future__ import annotations

from collections.abc import Iterable

from msgspec import UNSET
from msgspec.structs import replace

from reconciler.api.server import responses
from reconciler.api.server.server_dependencies import ApiServerDependencies
from reconciler.api.types.rows import PublishedPortRow, RouteRow
from reconciler.edge.envoy.path_matching import normalize_route_path
from reconciler.executor.leader.certificates.acme_configuration import ca_display_name
from reconciler.executor.leader.certificates.renewal_loop import (
    format_last_order_error,
    list_certificate_problems,
)
from reconciler.fsm.source_passwords import (
    NO_PASSWORD,
    RoutePassword,
    find_service_password,
    is_path_at_or_below,
)
from reconciler.fsm.state import State
from reconciler.fsm.state_records import CertificateRecord
from reconciler.language.spec import Route, ServiceSpec
from reconciler.ledger.basic_auth_cache import BasicAuthCredentialsCache
from reconciler.ledger.certificate_cache import CertificateWithHosts, host_certificate_warnings
from reconciler.util.containment import contain

HTTP_PORT = 80
HTTPS_PORT = 443


def live_route_rows(
    state: State, backend: ApiServerDependencies, service: str = ""
) -> tuple[RouteRow, ...]:
    """Return the routes of all live services, or of one, with this node's ingress address."""
    sites = backend.certificates.list_certificates_with_hosts(state) if backend.certificates else ()
    rows = build_route_rows(
        state,
        backend.ingress,
        service,
        sites,
        backend.https_port,
        backend.clock.wall_ms(),
        backend.logins,
    )
    closed = {
        (route.host, route.path): route.reason
        for node in state.nodes
        for route in backend.health.agent_reported_health(node).closed_routes
    }
    if not closed:
        return rows
    return tuple(
        replace(row, closed=closed.get((row.host, normalize_route_path(row.path)), UNSET))
        for row in rows
    )


def build_route_rows(
    state: State,
    ingress: str,
    service: str = "",
    sites: Iterable[CertificateWithHosts] = (),
    https_port: int = HTTPS_PORT,
    now_ms: int = 0,
    logins: BasicAuthCredentialsCache | None = None,
) -> tuple[RouteRow, ...]:
    """Build the rows for the routes of all live services, or of one.

    `ingress` is the host:port of a node that serves them, and `sites` are the hosts with their own
    certificate.
    """
    port = ingress.rpartition(":")[2]
    http = "" if port == str(HTTP_PORT) else f":{port}"
    https = "" if https_port == HTTPS_PORT else f":{https_port}"
    site_by_host = {host: site for site in sites for host in site.hosts}

    acme_problems = list_certificate_problems(state, now_ms)

    def row(name: str, route: Route, password: RoutePassword) -> RouteRow:
        site = site_by_host.get(route.host)
        certificate = site.certificate if site else None
        acme_record = state.certificates.get(route.host.lower(), CertificateRecord())
        if any(is_path_at_or_below(route.path, path) for path in password.open_paths):
            password = NO_PASSWORD
        rules = {
            "auth": password.secret or route.auth,
            "forward_auth": route.forward_auth,
            "allow": route.allow,
        }
        open_paths = [path for path in password.open_paths if is_path_at_or_below(path, route.path)]
        warnings = [*host_certificate_warnings(site, now_ms)] if site and not site.is_acme else []
        if route.host in acme_problems and not acme_record.error:
            warnings.append(acme_problems[route.host])
        if logins and (secret := password.secret or route.auth):
            warnings += (f"secret {secret}: {text}" for text in logins.get(state, secret).problems)
        return RouteRow(
            host=route.host,
            path=route.path,
            service=name,
            url=f"https://{route.host}{https}{route.path}"
            if certificate
            else f"http://{route.host}{http}{route.path}",
            address=f"http://{ingress.removesuffix(f':{HTTP_PORT}')}{route.path}",
            certificate=site.name if site and not site.is_acme else UNSET,
            certificate_ends=responses.format_rfc3339(certificate.not_after_ms)
            if certificate
            else UNSET,
            certificate_expired=bool(certificate and certificate.not_after_ms <= now_ms) or UNSET,
            certificate_by=ca_display_name(acme_record.directory)
            if site and site.is_acme
            else UNSET,
            certificate_error=format_last_order_error(route.host.lower(), acme_record) or UNSET,
            redirect=route.redirect or UNSET,
            maintenance=bool(route.maintenance or state.services[name].maintenance) or UNSET,
            split={share.service: share.percent for share in route.split} or UNSET,
            protection=tuple(rule for rule, value in rules.items() if value) or UNSET,
            open_paths=UNSET if route.auth else tuple(open_paths) or UNSET,
            warnings=tuple(warnings) or UNSET,
        )

    rows = []
    for name, spec in _live_specs(state, service):
        password = find_service_password(state, spec, state.services[name].owner) or NO_PASSWORD
        for route in spec.routes:
            with contain("route", route.host + route.path):
                rows.append(row(name, route, password))
    return tuple(sorted(rows, key=lambda row: (row.host, row.path)))


def build_listen_port_rows(
    state: State, host: str, service: str = ""
) -> tuple[PublishedPortRow, ...]:
    """Build the rows for the TCP and UDP ports of all live services, or of one. `host` is a node's
    address.
    """
    return tuple(
        sorted(
            (
                PublishedPortRow(
                    protocol=listen.protocol,
                    port=listen.port,
                    service=name,
                    to=listen.to or spec.port or 0,
                    address=f"{host}:{listen.port}",
                    protection=("allow",) if listen.allow else UNSET,
                )
                for name, spec in _live_specs(state, service)
                for listen in spec.listens
            ),
            key=lambda row: (row.port, row.protocol),
        )
    )


def _live_specs(state: State, service: str) -> list[tuple[str, ServiceSpec]]:
    names = [service] if service else sorted(state.services)
    return [(name, spec) for name in names if (spec := state.live_spec(name)) is not None]

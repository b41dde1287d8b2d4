"""Handlers for routes, which map a host and path to a service, and for the hosts' certificates."""

from __future__ import annotations

from msgspec import UNSET
from starlette.responses import Response

from reconciler.api.server import responses
from reconciler.api.server.endpoint_definitions import Endpoint, RequestContext
from reconciler.api.server.views.routes import build_listen_port_rows, live_route_rows
from reconciler.api.types.answers import DeletedResourceResponse
from reconciler.api.types.rows import CertificatesResponse, HostCertificateRow, RouteList
from reconciler.executor.leader.certificates.acme_configuration import (
    CertificateOperations,
    ca_display_name,
)
from reconciler.executor.leader.certificates.renewal_loop import format_last_order_error
from reconciler.executor.requests import ConfigureAcmeRequest
from reconciler.fsm import commands as c
from reconciler.fsm.certificate_hosts import hosts_needing_acme_certificate
from reconciler.fsm.state import State
from reconciler.fsm.state_records import ACME_SERVER_ENTRY, CertificateRecord


async def list_routes(ctx: RequestContext) -> Response:
    """List all routes, sorted by host and path."""
    state = await ctx.read_cluster_state()
    return responses.json_response(
        RouteList(
            index=state.index,
            routes=live_route_rows(state, ctx.server_dependencies),
            ports=build_listen_port_rows(state, ctx.server_dependencies.ports) or UNSET,
            stale=responses.stale_read_response_field(ctx),
        )
    )


# -- automatic certificates (ACME) -----------------------------------------------------------------


async def show_certificates(ctx: RequestContext) -> Response:
    """Return the ACME settings and the certificate status of each host."""
    return responses.json_response(
        _build_certificates_response(ctx, await ctx.read_cluster_state())
    )


async def configure_acme(ctx: RequestContext) -> Response:
    """Configure the ACME server that issues certificates. Omitted settings stay unchanged."""
    backend = ctx.server_dependencies
    operations = CertificateOperations(backend.ledger, backend.cluster_key, backend.random_bytes)
    await operations.configure(ctx.decode_body(ConfigureAcmeRequest))
    return responses.json_response(_build_certificates_response(ctx, ctx.local_cluster_state))


async def disable_acme(ctx: RequestContext) -> Response:
    """Stop ordering certificates. Existing ones are served until they expire."""
    index = await ctx.server_dependencies.ledger.propose_command(c.SetAcmeAccount(None))
    return responses.json_response(DeletedResourceResponse(index=index, name="authority"))


async def renew_certificate(ctx: RequestContext) -> Response:
    """Order a new certificate for a host now."""
    host = ctx.path_param("host").lower()
    await ctx.server_dependencies.ledger.propose_command(c.RenewCertificate(host))
    return responses.json_response(_build_certificates_response(ctx, ctx.local_cluster_state))


def _build_certificate_row(host: str, record: CertificateRecord) -> HostCertificateRow:
    return HostCertificateRow(
        host=host,
        ordering=record.order is not None,
        authority=ca_display_name(record.directory) if record.pair else UNSET,
        since=responses.format_rfc3339(record.begins_ms) if record.pair else UNSET,
        ends=responses.format_rfc3339(record.ends_ms) if record.pair else UNSET,
        error=format_last_order_error(host, record) or UNSET,
        next_try=responses.format_rfc3339(record.retry_ms)
        if record.error and record.retry_ms > record.failed_ms
        else UNSET,
    )


def _build_certificates_response(ctx: RequestContext, state: State) -> CertificatesResponse:
    account, ca_record = state.acme, state.certificates.get(ACME_SERVER_ENTRY)
    return CertificatesResponse(
        index=state.index,
        stale=responses.stale_read_response_field(ctx),
        authority=ca_display_name(account.directory) if account else "",
        directory=account.directory if account else "",
        account=account.url if account else "",
        contact=account.contact if account else (),
        profile=account.profile if account else "",
        addresses=account.addresses if account else (),
        dns_task=account.dns_task if account else "",
        error=ca_record.error if ca_record else "",
        hosts=tuple(
            _build_certificate_row(host, state.certificates.get(host, CertificateRecord()))
            for host in hosts_needing_acme_certificate(state)
        ),
    )


CALLS = (
    Endpoint(
        "GET",
        "/v1/routes",
        list_routes,
        "List routes and TCP/UDP ports with their addresses",
        role="read",
        served_by="read",
        response_type=RouteList,
    ),
    Endpoint(
        "GET",
        "/v1/certificates",
        show_certificates,
        "Get the ACME settings and the certificate status of each host",
        role="read",
        served_by="read",
        response_type=CertificatesResponse,
    ),
    Endpoint(
        "PUT",
        "/v1/certificates",
        configure_acme,
        "Configure automatic certificates for all hosts",
        role="admin",
        served_by="lead",
        body_type=ConfigureAcmeRequest,
        response_type=CertificatesResponse,
    ),
    Endpoint(
        "DELETE",
        "/v1/certificates",
        disable_acme,
        "Turn off automatic certificates",
        role="admin",
        served_by="lead",
        response_type=DeletedResourceResponse,
    ),
    Endpoint(
        "POST",
        "/v1/certificates/{host}/renew",
        renew_certificate,
        "Renew the certificate of a host now",
        role="admin",
        served_by="lead",
        response_type=CertificatesResponse,
    ),
)

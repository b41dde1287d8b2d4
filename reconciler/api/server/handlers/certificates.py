"""Handlers for automatic certificates (ACME)."""

from __future__ import annotations

from msgspec import UNSET

from reconciler.api.calls import certificates as calls
from reconciler.api.server import responses
from reconciler.api.server.bind import bind
from reconciler.api.server.endpoint_definitions import RequestContext
from reconciler.api.types.answers import DeletedResourceResponse
from reconciler.api.types.rows import CertificatesResponse, HostCertificateRow
from reconciler.executor.leader.certificates.acme_configuration import (
    CertificateOperations,
    ca_display_name,
)
from reconciler.executor.leader.certificates.renewal_loop import format_last_order_error
from reconciler.fsm import commands as c
from reconciler.fsm.certificate_hosts import hosts_needing_acme_certificate
from reconciler.fsm.state import State
from reconciler.fsm.state_records import ACME_SERVER_ENTRY, CertificateRecord


async def show_certificates(
    ctx: RequestContext, _call: calls.ShowCertificates
) -> CertificatesResponse:
    """Return the ACME settings and the certificate status of each host."""
    return _build_certificates_response(ctx, await ctx.read_cluster_state())


async def configure_acme(ctx: RequestContext, call: calls.ConfigureAcme) -> CertificatesResponse:
    """Configure the ACME server that issues certificates. Omitted settings stay unchanged."""
    backend = ctx.server_dependencies
    operations = CertificateOperations(backend.ledger, backend.cluster_key, backend.random_bytes)
    await operations.configure(call.body, is_dry_run=ctx.is_dry_run)
    return _build_certificates_response(ctx, ctx.local_cluster_state)


async def disable_acme(ctx: RequestContext, _call: calls.DisableAcme) -> DeletedResourceResponse:
    """Stop ordering certificates. Existing ones are served until they expire."""
    index = await ctx.server_dependencies.ledger.propose_command(c.SetAcmeAccount(None))
    return DeletedResourceResponse(index=index, name="authority")


async def renew_certificate(
    ctx: RequestContext, call: calls.RenewCertificate
) -> CertificatesResponse:
    """Order a new certificate for a host now."""
    host = call.host.lower()
    await ctx.server_dependencies.ledger.propose_command(c.RenewCertificate(host))
    return _build_certificates_response(ctx, ctx.local_cluster_state)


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
    account = state.acme
    ca_record = state.certificates.get(ACME_SERVER_ENTRY)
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


CALLS = bind(
    calls.ShowCertificates.handled_by(show_certificates),
    calls.ConfigureAcme.handled_by(configure_acme),
    calls.DisableAcme.handled_by(disable_acme),
    calls.RenewCertificate.handled_by(renew_certificate),
)

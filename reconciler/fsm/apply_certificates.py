"""Apply the commands for ACME accounts, orders and certificates."""

from __future__ import annotations

from msgspec.structs import replace

from reconciler.fsm import commands as c
from reconciler.fsm.apply_helpers import (
    CommandRejectedError,
    copy_mapping_with_key,
    copy_mapping_without_keys,
    emit_event,
)
from reconciler.fsm.certificate_hosts import hosts_needing_acme_certificate
from reconciler.fsm.events import ClusterEventData
from reconciler.fsm.state import State
from reconciler.fsm.state_records import ACME_SERVER_ENTRY, CertificateRecord


def set_acme_account(state: State, command: c.SetAcmeAccount) -> State:
    """Set the ACME account and abandon pending orders. Existing certificates are served until they
    are replaced.
    """
    account = command.account
    if account is None and state.acme is None:
        raise CommandRejectedError("cannot save the ACME account: no ACME server is configured")
    if account is not None:
        account = replace(account, at_ms=state.time_ms)
    issued = {
        host: replace(record, order=None, failures=0, error="", failed_ms=0, retry_ms=0)
        for host, record in state.certificates.items()
        if record.pair is not None
    }
    return emit_event(
        replace(state, acme=account, certificates=issued),
        "",
        ClusterEventData(kind="authority_set", subject=account.directory if account else "none"),
    )


def begin_certificate_order(state: State, command: c.BeginCertificateOrder) -> State:
    """Record a host's only pending ACME order, so that every edge proxy responds to
    its challenges.
    """
    record = state.certificates.get(command.host, CertificateRecord())
    if state.acme is None or command.order.account != state.acme.url:
        raise CommandRejectedError(
            "cannot order a TLS certificate: the ACME account has changed since the order was "
            "created"
        )
    if record.order is not None:
        raise CommandRejectedError(
            f"cannot order a TLS certificate: a certificate order for {command.host} is already in "
            "progress"
        )
    return _put_certificate(
        _clear_acme_server_error(state), command.host, replace(record, order=command.order)
    )


def store_certificate(state: State, command: c.StoreCertificate) -> State:
    """Store an issued TLS certificate, which every edge proxy serves from then on."""
    record = state.certificates.get(command.host, CertificateRecord())
    account = state.acme
    if account is None or record.order is None or record.order.url != command.order:
        raise CommandRejectedError(
            f"cannot store the issued TLS certificate: this certificate order for {command.host} "
            "is no longer in progress"
        )
    return emit_event(
        _put_certificate(
            _clear_acme_server_error(state),
            command.host,
            CertificateRecord(
                pair=command.pair,
                directory=account.directory,
                begins_ms=command.begins_ms,
                ends_ms=command.ends_ms,
            ),
        ),
        "",
        ClusterEventData(kind="certificate_issued", subject=command.host),
    )


def fail_certificate_order(state: State, command: c.FailCertificateOrder) -> State:
    """Record why an ACME certificate order failed and when to retry, and discard the
    pending order.
    """
    record = state.certificates.get(command.host, CertificateRecord())
    if state.acme is None or command.order != (record.order.url if record.order else ""):
        raise CommandRejectedError(
            "ignoring the failure of an outdated TLS certificate order: the certificate order for "
            f"{command.host or 'the ACME server'} has changed"
        )
    failed = replace(
        record,
        order=None,
        error=command.error,
        failed_ms=command.at_ms,
        retry_ms=command.retry_ms,
        failures=record.failures + 1 if command.counts else record.failures,
    )
    state = _put_certificate(
        _clear_acme_server_error(state) if command.counts and command.host else state,
        command.host,
        failed,
    )
    if command.error == record.error:
        return state
    return emit_event(
        state,
        "",
        ClusterEventData(
            kind="certificate_failed", subject=command.host or "authority", message=command.error
        ),
    )


def renew_certificate(state: State, command: c.RenewCertificate) -> State:
    """Request the immediate renewal of a host's TLS certificate, clearing the retry backoff of the
    host and of the ACME server.
    """
    if state.acme is None:
        raise CommandRejectedError(
            "cannot renew the certificate: no ACME server is configured",
            "configure one with: mill certificates set",
        )
    if command.host not in hosts_needing_acme_certificate(state):
        raise CommandRejectedError(
            f"no route needs an ACME certificate for {command.host}",
            "list hosts with: mill routes; to renew the certificate of a route with a "
            "tls_secret, set that secret again",
        )
    record = state.certificates.get(command.host, CertificateRecord())
    return _put_certificate(
        _clear_acme_server_error(state),
        command.host,
        replace(record, is_renewal_requested=True, failures=0, error="", failed_ms=0, retry_ms=0),
    )


def obsolete_certificate_hosts(state: State, before_ms: int) -> list[str]:
    """Return the hosts that are no longer routed and whose certificate expired before `before_ms`.

    Keeping a certificate until then lets a returning service reuse it, and respects the ACME
    server's rate limits.
    """
    if not state.certificates:
        return []
    needed = set(hosts_needing_acme_certificate(state))
    return [
        host
        for host, record in state.certificates.items()
        if host not in needed and max(record.ends_ms, record.failed_ms) < before_ms
    ]


def _clear_acme_server_error(state: State) -> State:
    """Clear the recorded failure of the ACME server."""
    return replace(
        state, certificates=copy_mapping_without_keys(state.certificates, ACME_SERVER_ENTRY)
    )


def _put_certificate(state: State, host: str, record: CertificateRecord) -> State:
    return replace(state, certificates=copy_mapping_with_key(state.certificates, host, record))

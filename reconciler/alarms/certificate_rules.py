"""Alarms about the certificates and logins of routes. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from reconciler.alarms.alarm import Alarm, format_name_list, make_alarm
from reconciler.alarms.inputs import AlarmEvaluationInputs
from reconciler.executor.leader.certificates.renewal_loop import (
    list_certificate_problems,
    renewal_time_ms,
)
from reconciler.fsm.certificate_hosts import hosts_needing_acme_certificate, live_service_specs
from reconciler.fsm.state import State
from reconciler.fsm.state_records import ACME_SERVER_ENTRY
from reconciler.language.alarm_kinds import AlarmKind
from reconciler.ledger.certificate_cache import host_certificate_warnings
from reconciler.util.containment import contain

MAX_LISTED_HOSTS = 5
"""Hosts whose certificates `mill status` names one by one."""


def evaluate_certificate_alarms(
    state: State, observed: AlarmEvaluationInputs, now_ms: int
) -> Iterator[Alarm]:
    preview_hosts = _list_preview_hosts(state)
    for site in observed.sites:
        with contain("certificate", site.name):
            is_renewed = site.is_acme and site.certificate is not None
            if is_renewed or preview_hosts.issuperset(site.hosts):
                continue
            lines = tuple(host_certificate_warnings(site, now_ms))
            if lines:
                is_expired = site.certificate is None or site.certificate.not_after_ms <= now_ms
                yield Alarm(
                    kind=AlarmKind.CERTIFICATE,
                    subject=site.name,
                    severity="now" if is_expired else "soon",
                    summary=lines[0],
                    status_lines=lines,
                    impact=f"clients of {format_name_list(list(site.hosts))}",
                    command=f"mill certificates renew {site.hosts[0]}"
                    if site.is_acme
                    else "mill routes",
                    headline=_describe_certificate_problem(site.hosts, is_rejected=is_expired),
                )
    if observed.login_errors:
        yield Alarm(
            kind=AlarmKind.LOGIN,
            subject="routes",
            severity="failed",
            summary=observed.login_errors[0],
            status_lines=observed.login_errors,
            hint="set the secret again, with one USER:PASSWORD per line",
        )
    problems = list_certificate_problems(state, now_ms)
    errors_by_host = {host: text for host, text in problems.items() if host not in preview_hosts}
    acme_error = errors_by_host.pop(ACME_SERVER_ENTRY, "")
    if acme_error and _needs_acme(state, now_ms):
        yield make_alarm(
            AlarmKind.CERTIFICATE,
            "authority",
            "soon",
            acme_error,
            command="mill certificates",
            headline="certificates cannot be issued or renewed",
            since_ms=state.certificates[ACME_SERVER_ENTRY].failed_ms,
        )
    overflow_line = (
        f"{len(errors_by_host) - MAX_LISTED_HOSTS} more hosts have no certificate: "
        "see mill certificates"
    )
    for index, (host, text) in enumerate(errors_by_host.items()):
        record = state.certificates[host]
        is_expired = record.pair is not None and record.ends_ms <= now_ms
        yield Alarm(
            kind=AlarmKind.CERTIFICATE,
            subject=host,
            summary=f"{text}; {acme_error}" if acme_error and not record.error else text,
            since_ms=record.failed_ms,
            severity="now" if is_expired else "soon" if record.pair else "failed",
            status_lines=(text,)
            if index < MAX_LISTED_HOSTS
            else (overflow_line,)
            if index == MAX_LISTED_HOSTS
            else (),
            cause="certificate:authority" if acme_error else "",
            impact=f"clients of {host}",
            command=f"mill certificates renew {host}",
            headline=_describe_certificate_problem(
                (host,), is_rejected=is_expired or record.pair is None
            ),
        )


def _list_preview_hosts(state: State) -> set[str]:
    """Return the hosts that only previews serve, which raise no alarms."""
    hosts: dict[bool, set[str]] = {True: set(), False: {state.ui_settings.host}}
    for spec in live_service_specs(state) if state.preview_sources else ():
        is_preview = state.services[spec.name].owner in state.preview_sources
        hosts[is_preview].update(route.host.lower() for route in spec.routes)
    return hosts[True] - hosts[False]


def _describe_certificate_problem(hosts: Iterable[str], *, is_rejected: bool) -> str:
    names = format_name_list(list(hosts), max_names=1)
    if is_rejected:
        return f"visitors of {names} get a certificate error"
    return f"the certificate of {names} needs attention"


def _needs_acme(state: State, now_ms: int) -> bool:
    """Return whether any host needs a new certificate from the ACME server.

    Only a certificate order clears the ACME server's error, so the error is irrelevant otherwise.
    """
    records = (state.certificates.get(host) for host in hosts_needing_acme_certificate(state))
    return state.acme is not None and any(
        record is None
        or record.pair is None
        or record.is_renewal_requested
        or record.order
        or record.error
        or record.directory != state.acme.directory
        or now_ms >= renewal_time_ms(record, None)
        for record in records
    )

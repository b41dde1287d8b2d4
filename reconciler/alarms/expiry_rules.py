"""Alarms about credentials that expire on a known date, and about a wrong clock. Pure.

The certificates of routes have their own rules.
"""

from __future__ import annotations

from collections.abc import Iterator

from msgspec.structs import replace

from reconciler.alarms.alarm import Alarm, make_alarm
from reconciler.alarms.inputs import AlarmEvaluationInputs
from reconciler.fsm.apply_clock import CLOCK_TOLERANCE_MS
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Token
from reconciler.fsm.token_replacement import format_replacement_command
from reconciler.git.sources.signing_key_expiry import list_signing_key_expiries
from reconciler.language.alarm_kinds import AlarmKind
from reconciler.pki.certificates import certificate_expiry_time
from reconciler.util.clock import format_rfc3339
from reconciler.util.containment import contain
from reconciler.util.durations import format_human_duration

DAY_MS = 86_400_000
WARNING_MS, TOKEN_LIFETIME_DIVISOR = 14 * DAY_MS, 4
"""The warning comes two weeks ahead, or in the last quarter of a token's shorter lifetime."""
SHORT_LIVED_TOKEN_MS = DAY_MS
"""A token that lasts no longer than this was created for one job, and is meant to expire."""
TOKEN_IN_USE_MS = 35 * DAY_MS
"""Long enough for a monthly job."""
NODE_CERTIFICATE_WARNING_MS = 90 * DAY_MS
"""Renewal starts four months ahead, so by now it has been failing for a month."""
AUTHORITY_WARNING_MS = 180 * DAY_MS


def evaluate_expiry_alarms(
    state: State, observed: AlarmEvaluationInputs, now_ms: int
) -> Iterator[Alarm]:
    """Yield alarms for tokens, signing keys and the cluster's certificates that expire soon."""
    for token_id, token in sorted(state.tokens.items()):
        if is_token_expiring(token, now_ms) and token.used_ms > max(0, now_ms - TOKEN_IN_USE_MS):
            with contain("token", token_id):
                yield _token_alarm(token, now_ms)
    for name, source in sorted(state.sources.items()):
        if source.require_signed and name not in state.preview_sources:
            with contain("source", name):
                yield from _signing_key_alarms(name, source.require_signed, now_ms)
    for node, health in sorted(observed.nodes.items()):
        yield from _node_certificate_alarms(state, node, health.certificate_expires_ms, now_ms)
    if (expires_ms := _authority_expiry_ms(state)) and expires_ms - now_ms < AUTHORITY_WARNING_MS:
        yield make_alarm(
            AlarmKind.EXPIRY,
            "authority",
            "soon" if now_ms < expires_ms else "now",
            f"the cluster's certificate authority {_describe_expiry(expires_ms, now_ms)}",
            impact="nodes and clients can then no longer connect to the nodes",
            hint="it cannot be renewed: restore a backup into a new cluster before then",
        )


def _signing_key_alarms(source: str, signers: str, now_ms: int) -> Iterator[Alarm]:
    """Yield an alarm for each key that is about to expire. Afterwards, a commit that it signs makes
    the source fail, and otherwise the key is no longer needed.
    """
    for key, expires_ms in list_signing_key_expiries(signers):
        if 0 < expires_ms - now_ms < WARNING_MS:
            alarm = make_alarm(
                AlarmKind.EXPIRY,
                source,
                "soon",
                f"the signing key {key} of source {source} {_describe_expiry(expires_ms, now_ms)}",
                impact="commits that it signs are then refused",
                hint="extend or replace the key, and pass the keys again",
                command=f"mill git set {source} --require-signed KEYFILE",
            )
            yield replace(alarm, part=key)


def _node_certificate_alarms(
    state: State, node: str, expires_ms: int, now_ms: int
) -> Iterator[Alarm]:
    """Yield an alarm if a node has failed to renew its own certificate. 0 means unknown."""
    if expires_ms and expires_ms - now_ms < NODE_CERTIFICATE_WARNING_MS:
        yield make_alarm(
            AlarmKind.EXPIRY,
            node,
            "soon",
            f"{node}: its own certificate {_describe_expiry(expires_ms, now_ms)}, and has not been "
            "renewed",
            cause="expiry:authority" if expires_ms >= _authority_expiry_ms(state) - DAY_MS else "",
            impact="the other nodes then reject it",
            hint="read the reason on that node",
            command="journalctl --grep renewal_failed -u mill",
        )


def evaluate_clock_alarms(state: State, now_ms: int) -> Iterator[Alarm]:
    """Yield an alarm while the state's time is in the future, which suspends backup schedules."""
    if state.time_ms > now_ms + CLOCK_TOLERANCE_MS:
        alarm = make_alarm(
            AlarmKind.MACHINE,
            state.cluster,
            "failed",
            f"the clock is {format_human_duration((state.time_ms - now_ms) / 1000)} behind "
            f"the cluster's newest record, of {format_rfc3339(state.time_ms)[:19]}Z",
            impact="scheduled backups do not run",
            hint="if the clock is right, the records are corrected within an hour; if not, set it",
            command="timedatectl set-ntp true",
        )
        yield replace(alarm, part="clock")


def is_token_expiring(token: Token, now_ms: int) -> bool:
    """Return True if a lasting API token is near its end, or past it."""
    lifetime_ms = token.expires_ms - token.at_ms
    return (
        lifetime_ms > SHORT_LIVED_TOKEN_MS + CLOCK_TOLERANCE_MS
        and token.role != "join"
        and not token.issuer
        and token.expires_ms - now_ms < min(WARNING_MS, lifetime_ms // TOKEN_LIFETIME_DIVISOR)
    )


def _token_alarm(token: Token, now_ms: int) -> Alarm:
    """Create the alarm, which lasts until the token is revoked or its record is removed."""
    name = f"{token.name} ({token.id})" if token.name else token.id
    return make_alarm(
        AlarmKind.EXPIRY,
        token.id,
        "soon" if now_ms < token.expires_ms else "failed",
        f"token {name} is in use and {_describe_expiry(token.expires_ms, now_ms)}",
        impact="its requests are refused from then on",
        hint=f"give its user a new token, then run mill token revoke {token.id}",
        command=format_replacement_command(token),
    )


def _authority_expiry_ms(state: State) -> int:
    try:
        pem = state.authority.cert_pem if state.authority else b""
        return round(certificate_expiry_time(pem).timestamp() * 1000) if pem else 0
    except ValueError:
        return 0


def _describe_expiry(expires_ms: int, now_ms: int) -> str:
    at = f"{format_rfc3339(expires_ms)[:16].replace('T', ' ')} UTC"
    return f"expires on {at}" if now_ms < expires_ms else f"expired on {at}"

"""Read the top-level `alarm` block."""

from __future__ import annotations

import re

import msgspec

from reconciler.language import value_formatting
from reconciler.language.schema import AttributeSchema, BlockSchema, read_block
from reconciler.language.source_text_and_errors import DiagnosticError, quote_for_message
from reconciler.language.spec import AlarmSpec
from reconciler.language.symbol_table import ManifestReadCursor
from reconciler.language.syntax_tree import Block, SyntaxValue
from reconciler.language.value_parsers import (
    InvalidValueError,
    read_secret_name,
    read_string,
    read_string_list,
)

# The `alarm` block: where notifications are sent.
#
# Every URL is stored in a secret, because anyone who knows the URL can post to the channel.


ALARM_KINDS: dict[str, str] = {
    "node": "a node is down, or its drain does not finish",
    "runtime": "containerd is down on a node: running containers continue, but new ones cannot "
    "start",
    "log": "a node cannot write its Raft log, usually because of a disk problem",
    "machine": "a node's machine has another problem",
    "disk": "a node's disk is nearly full",
    "memory": "a node is nearly out of memory",
    "majority": "the cluster loses quorum if one more node fails",
    "edge": "a node's edge proxy cannot apply the routes",
    "service": "a service has too few healthy replicas, or none",
    "restarts": "a service keeps restarting",
    "oom": "a service, or one of its processes, was killed for exceeding its memory limit",
    "processes": "a service reached its limit of processes and threads",
    "room": "no node has enough capacity for a replica",
    "deploy": "a deploy was rolled back and no later one has fixed it, or a deploy is stuck",
    "source": "a source is failing, unreachable or held, or has been waiting for too long; "
    "or its checks have been unreadable for an hour",
    "task": "the last run of a task failed, or a run cannot start",
    "schedule": "a task missed its scheduled start",
    "backup": "a backup failed or is overdue, or no backup location is set",
    "volume": "a volume is nearly full, or could not be moved",
    "data": "an image stores data outside any volume, so a new container starts without that data",
    "certificate": "a certificate is about to expire, or cannot be obtained",
    "login": "the secret for a route's `auth` cannot be read",
    "message": "a notification of an `alarm` block cannot be delivered",
    "hotfix": "a service was changed manually and differs from its source",
    "secret": "a service is running with an outdated version of a secret",
    "versions": "the nodes run different versions of mill",
    "encryption": "container traffic between nodes is not encrypted",
}
"""All alarm kinds and their descriptions. This is a public contract, listed in docs/api.md."""
SEVERITIES = ("now", "failed", "soon")
NOTIFICATION_CHANNELS = ("slack", "discord", "ntfy", "webhook", "smtp")
MAX_RECIPIENTS = 20
_EMAIL_RE = re.compile(r"[A-Za-z0-9.!#$%&'*+/=?^_`{|}~-]{1,64}@[A-Za-z0-9.-]{1,253}")
_SENDER_RE = re.compile(rf"{_EMAIL_RE.pattern}|\w[\w .-]{{0,63}} <{_EMAIL_RE.pattern}>")


def _read_sender(cursor: ManifestReadCursor, value: SyntaxValue) -> str:
    sender = read_string(cursor, value)
    if not _SENDER_RE.fullmatch(sender):
        raise InvalidValueError(
            value.start,
            f"must be an email address, not {quote_for_message(sender)}",
            'for example: "alerts@example.com" or "Alerts <alerts@example.com>"',
        )
    return sender


def _read_recipients(cursor: ManifestReadCursor, value: SyntaxValue) -> tuple[str, ...]:
    addresses = read_string_list(cursor, value)
    for address, item in addresses:
        if not _EMAIL_RE.fullmatch(address):
            raise InvalidValueError(
                item.start, f"contains an invalid email address: {quote_for_message(address)}"
            )
    if len(addresses) > MAX_RECIPIENTS:
        raise InvalidValueError(
            value.start,
            f"exceeds the limit of {MAX_RECIPIENTS} addresses",
            "use a mailing list to reach more recipients",
        )
    return tuple(dict.fromkeys(address for address, _ in addresses))


def _read_alarm_filter(cursor: ManifestReadCursor, value: SyntaxValue) -> tuple[str, ...]:
    valid_filters = (*SEVERITIES, *ALARM_KINDS)
    for name, item in read_string_list(cursor, value):
        if name not in valid_filters:
            raise InvalidValueError(
                item.start,
                f"contains an unknown alarm kind: {quote_for_message(name)}",
                cursor.symbols.suggest_similar_name(name, valid_filters)
                or "see docs/api.md for the list of alarm kinds",
            )
    return tuple(sorted({name for name, _ in read_string_list(cursor, value)}))


ALARM_SCHEMA = BlockSchema(
    "an alarm",
    {
        "slack": AttributeSchema("slack", read_secret_name, '"team.slack"'),
        "discord": AttributeSchema("discord", read_secret_name, '"team.discord"'),
        "ntfy": AttributeSchema("ntfy", read_secret_name, '"team.ntfy"'),
        "webhook": AttributeSchema("webhook", read_secret_name, '"team.hook"'),
        "key": AttributeSchema("key", read_secret_name, '"team.hook-key"'),
        "smtp": AttributeSchema("smtp", read_secret_name, '"mail.server"'),
        "mail": AttributeSchema(
            "mail", _read_recipients, '["ops@example.com"]', value_formatting.format_nonempty_list
        ),
        "from": AttributeSchema("sender", _read_sender, '"alerts@example.com"'),
        "only": AttributeSchema(
            "only", _read_alarm_filter, '["now", "backup"]', value_formatting.format_nonempty_list
        ),
        "heartbeat": AttributeSchema("heartbeat", read_secret_name, '"team.heartbeat"'),
    },
)


def read_alarm_block(cursor: ManifestReadCursor, block: Block) -> AlarmSpec | None:
    """Read an `alarm` block, or return None if it has errors."""
    errors_before = len(cursor.symbols.diagnostics)
    contents = read_block(cursor, block, ALARM_SCHEMA)
    if len(cursor.symbols.diagnostics) == errors_before and not any(
        contents.has_attribute_or_block(name) for name in (*NOTIFICATION_CHANNELS, "heartbeat")
    ):
        cursor.report_error(
            DiagnosticError(
                block.start,
                "an alarm requires at least one notification channel",
                'for example: slack = "team.slack", the name of a secret that contains '
                "the webhook URL",
            )
        )
    for name, other in (
        ("smtp", "mail"),
        ("mail", "smtp"),
        ("from", "smtp"),
        ("webhook", "key"),
        ("key", "webhook"),
    ):
        if contents.has_attribute_or_block(name) and not contents.has_attribute_or_block(other):
            cursor.report_error(
                DiagnosticError(
                    contents.offsets[name],
                    f"`{name}` requires `{other}`",
                    f"for example: {other} = {ALARM_SCHEMA.attributes[other].example}",
                )
            )
    if len(cursor.symbols.diagnostics) > errors_before:
        return None
    return msgspec.convert({"name": cursor.owner, **contents.values}, AlarmSpec)

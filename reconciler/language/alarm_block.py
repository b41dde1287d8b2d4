"""Read the top-level `alarm` block."""

from __future__ import annotations

import re

import msgspec

from reconciler.language import value_formatting
from reconciler.language.alarm_kinds import RELEASE_KIND, AlarmKind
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
    valid_filters = (*SEVERITIES, RELEASE_KIND, *(kind.value for kind in AlarmKind))
    for name, item in read_string_list(cursor, value):
        if name not in valid_filters:
            raise InvalidValueError(
                item.start,
                f"contains an unknown alarm kind: {quote_for_message(name)}",
                cursor.symbols.suggest_similar_name(name, valid_filters)
                or "see docs/reference/api.md for the list of alarm kinds",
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

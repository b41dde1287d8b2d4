"""Tests for reading `alarm` blocks."""

from __future__ import annotations

import pytest

from reconciler.language.alarm_block import ALARM_SCHEMA
from reconciler.language.spec import AlarmSpec
from tests.language.manifests import read_single_problem, read_texts

ATTRIBUTE_EXAMPLES = {name: field.example for name, field in ALARM_SCHEMA.attributes.items()}


def test_alarm_accepts_example_value_of_every_attribute() -> None:
    body = "\n".join(f"{name} = {example}" for name, example in ATTRIBUTE_EXAMPLES.items())
    result = read_texts(f'alarm "team" {{\n{body}\n}}', 'service "web" { image = "a" }')
    assert result.problems == ()
    (alarm,) = result.manifest.alarms
    assert {name for name in AlarmSpec.__struct_fields__ if getattr(alarm, name)} == {
        "name",
        *(field.spec_field for field in ALARM_SCHEMA.attributes.values()),
    }
    assert [reference.name for reference in result.references if reference.owner == "team"] == list(
        alarm.secret_names_by_attribute.values()
    )


@pytest.mark.parametrize(
    ("body", "message", "hint"),
    [
        ("", "an alarm requires at least one notification channel", "slack"),
        ('webhook = "a"', "`webhook` requires `key`", "team.hook-key"),
        ('slack = "a"; only = ["bakcup"]', "unknown alarm kind: `bakcup`", "`backup`"),
        ('smtp = "a"; mail = ["a\\r\\nBcc: b@c"]', "invalid email address", ""),
        ('slack = "https://hooks.slack.com/x"', "must be the name of a secret", ""),
        ('slack = "a"; from = "a@b.c"', "`from` requires `smtp`", "mail.server"),
        (
            'smtp = "a"; mail = ["a@b.c"]; from = "a@b.c\\nBcc: d@e.f"',
            "must be an email address",
            "for example",
        ),
        ('slak = "a"', "unknown attribute", "`slack`"),
    ],
)
def test_invalid_alarm_reports_message_and_hint(body: str, message: str, hint: str) -> None:
    problem = read_single_problem(f'alarm "team" {{ {body} }}')
    assert message in problem.message
    assert hint in problem.hint


def test_alarm_cannot_be_dependency_or_share_name_with_service() -> None:
    alarm = 'alarm "team" { slack = "a" }'
    assert (
        "which is not a service in this manifest"
        in read_single_problem(
            alarm, 'service "web" { image = "a"; depends_on = ["team"] }'
        ).message
    )
    assert (
        "already used by the"
        in read_single_problem(alarm, 'service "team" { image = "a" }').message
    )

"""The table of alarm kinds, as the manifest reader and older clients use it."""

from __future__ import annotations

import msgspec

from reconciler.api.types.alarms import AlarmRow
from reconciler.language.alarm_kinds import AlarmKind, get_alarm_traits
from reconciler.language.read import read_manifest


def test_every_kind_is_a_valid_filter_of_a_receiver() -> None:
    only = msgspec.json.encode(list(AlarmKind)).decode()
    text = f'alarm "ops" {{ slack = "url"; only = {only} }}'
    (receiver,) = read_manifest({"a.mill": text.encode()}).require_valid().alarms
    assert receiver.only == tuple(sorted(AlarmKind))


def test_kind_of_a_newer_server_is_decoded_and_has_neutral_traits() -> None:
    fields = dict.fromkeys(("id", "subject", "since", "cause", "what", "who", "hint", "line"), "")
    row = msgspec.convert({**fields, "kind": "future", "severity": "now"}, AlarmRow)
    traits = get_alarm_traits(row.kind)
    assert (traits.is_intentional, traits.in_doctor) == (False, False)
    assert traits.page == "/alarms"

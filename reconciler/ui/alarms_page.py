"""Load the page that lists the alarms and their silences."""

from __future__ import annotations

import shlex

from msgspec.structs import replace

from reconciler.api.calls.alarms import ListAlarms
from reconciler.api.types.alarms import AlarmRow, SilenceRow
from reconciler.ui.action_buttons import ActionButton
from reconciler.ui.alarm_cards import AlarmCard, build_alarm_cards
from reconciler.ui.api_client import InProcessApiClient
from reconciler.ui.cluster_snapshot import ClusterSnapshot
from reconciler.ui.formatting import make_anchor
from reconciler.ui.page import Page

DEFAULT_SILENCE = "2h"


class AlarmsPage(Page, frozen=True, kw_only=True):
    """Each card with its alarms and their buttons, and the silences that cover no active alarm."""

    template = "alarms.html"
    cards: list[tuple[AlarmCard, list[tuple[AlarmRow, list[ActionButton]]]]]
    other_silences: list[tuple[SilenceRow, list[ActionButton]]]


async def load_alarms(api: InProcessApiClient, state: ClusterSnapshot) -> AlarmsPage:
    response = await api.call(ListAlarms())
    covering = {silence.name for alarm in response.alarms for silence in alarm.silences or ()}
    return AlarmsPage(
        cards=[
            (card, [(alarm, _build_buttons(alarm)) for alarm in card.rows])
            for card in build_alarm_cards(replace(state, alarms=response.alarms))
        ],
        other_silences=[
            (row, [_build_end_button(row)]) for row in response.silences if row.name not in covering
        ],
    )


def _build_buttons(alarm: AlarmRow) -> list[ActionButton]:
    silence = ActionButton(
        name="Silence",
        submit_label="Silence",
        path=f"/alarms/{make_anchor(alarm.id)}/silence",
        expected=alarm.id,
        command=f"mill alarms silence {shlex.quote(alarm.id)} --for ",
        duration=DEFAULT_SILENCE,
        asks_reason=True,
        steps=("No notifications are sent for this alarm. It stays on the pages.",),
    )
    return [*map(_build_end_button, alarm.silences or ()), silence]


def _build_end_button(silence: SilenceRow) -> ActionButton:
    return ActionButton(
        name="End silence",
        submit_label="End silence",
        path=f"/alarms/{make_anchor(silence.name)}/unsilence",
        expected=silence.name,
        command=f"mill alarms silence {shlex.quote(silence.name)} --off",
        steps=(f"Ends the silence of {silence.name}, for every alarm that it covers.",),
    )

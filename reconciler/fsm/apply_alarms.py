"""Apply the commands for alarm receivers, sent notifications, silences and HTTP errors."""

from __future__ import annotations

from msgspec.structs import replace

from reconciler.fsm import commands as c
from reconciler.fsm.apply_helpers import (
    CommandRejectedError,
    copy_mapping_with_key,
    copy_mapping_without_keys,
)
from reconciler.fsm.state import State
from reconciler.fsm.state_records import AlarmReceiver, Deploy

MAX_SENT_NOTIFICATIONS = 2_000
"""The maximum number of recorded notifications; the oldest resolved ones are dropped first."""
MAX_SILENCES = 500
MAX_ALARM_EPISODES = 200
"""The size of the alarm history; the oldest episodes that have ended are dropped first."""


def commit_alarm_receiver_changes(state: State, deploy: Deploy) -> State:
    """Apply a deploy's changes to alarm receivers, in the same entry that switches its services."""
    alarms = dict(state.alarms)
    for change in deploy.alarms:
        if change.spec is None:
            alarms.pop(change.alarm, None)
        else:
            alarms[change.alarm] = AlarmReceiver(change.spec, change.owner)
    return replace(state, alarms=alarms) if deploy.alarms else state


def record_sent_notifications(state: State, command: c.RecordSentNotifications) -> State:
    """Record sent alarm notifications, so that a new leader does not repeat them.

    The records of removed alarm receivers are dropped.
    """
    sent = state.sent_notifications | {
        notification.key: notification for notification in command.told
    }
    sent = {
        key: notification
        for key, notification in sent.items()
        if notification.to.partition(" ")[0] in state.alarms
    }
    if len(sent) > MAX_SENT_NOTIFICATIONS:
        oldest = sorted(sent, key=lambda key: (not sent[key].resolved_ms, sent[key].at_ms, key))
        sent = {
            key: notification
            for key, notification in sent.items()
            if key not in oldest[: len(sent) - MAX_SENT_NOTIFICATIONS]
        }
    return replace(state, sent_notifications=sent)


def silence_alarm(state: State, command: c.SilenceAlarm) -> State:
    """Silence an alarm's notifications for a duration, or end the silence if the duration is 0.

    Expired silences are dropped.
    """
    silences = {name: until for name, until in state.silences.items() if until > state.time_ms}
    notes = {
        name: note
        for name, note in state.silence_notes.items()
        if name in silences and name != command.name
    }
    if command.note and command.for_ms:
        notes[command.name] = command.note
    state = replace(state, silence_notes=notes)
    if not command.for_ms:
        if command.name not in silences:
            raise CommandRejectedError(
                f"cannot end the silence: alarm {command.name} is not silenced"
            )
        return replace(state, silences=copy_mapping_without_keys(silences, command.name))
    if len(silences) >= MAX_SILENCES and command.name not in silences:
        raise CommandRejectedError(
            f"cannot silence alarm {command.name}: the cluster has reached the limit of "
            f"{MAX_SILENCES} silenced alarms",
            "remove some silences first",
        )
    return replace(
        state,
        silences=copy_mapping_with_key(silences, command.name, state.time_ms + command.for_ms),
    )


def record_alarm_episodes(state: State, command: c.RecordAlarmEpisodes) -> State:
    """Start or end episodes in the alarm history."""
    changed = {(episode.alarm, episode.is_outage) for episode in command.episodes}
    kept = [
        episode
        for episode in state.alarm_history
        if episode not in command.episodes
        and (episode.ended_ms or (episode.alarm, episode.is_outage) not in changed)
    ]
    history = sorted((*kept, *command.episodes), key=lambda e: (not e.ended_ms, e.ended_ms))
    by_start = sorted(history[-MAX_ALARM_EPISODES:], key=lambda episode: episode.since_ms)
    return replace(state, alarm_history=tuple(by_start))


def record_http_errors(state: State, command: c.RecordHttpErrors) -> State:
    """Start, update or end a service's episode of HTTP errors."""
    episodes = copy_mapping_without_keys(state.http_errors, command.service)
    if command.episode is not None and command.service in state.services:
        episodes = copy_mapping_with_key(episodes, command.service, command.episode)
    return replace(state, http_errors=episodes)

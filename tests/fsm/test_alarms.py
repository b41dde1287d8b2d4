"""Deploys add and remove alarm receivers, and the record of sent notifications is limited."""

from __future__ import annotations

from reconciler.fsm import commands as c
from reconciler.fsm.alarm_episodes import SilenceNote
from reconciler.fsm.apply_alarms import MAX_SENT_NOTIFICATIONS
from reconciler.fsm.apply_secrets import map_non_container_secret_users
from reconciler.fsm.state_records import AlarmChange, DeployTrigger, SentNotification
from reconciler.language.spec import AlarmSpec
from tests.fsm.machine import FsmDriver, make_cluster

TEAM_RECEIVER = AlarmSpec(name="team", slack="url")


def deploy_alarm_changes(machine: FsmDriver, *changes: AlarmChange) -> None:
    assert not machine.submit(
        c.StartDeploy(changes=(), origin=DeployTrigger(), budget_ms=1, alarms=changes)
    )
    deploy = machine.state.active_deploy
    for command in (c.CommitDeploy, c.ConfirmDeployRoutes, c.FinishDeploy):
        assert not machine.submit(command(deploy))


def test_receiver_holds_its_secret_and_bounded_notifications_until_removed() -> None:
    machine = make_cluster()
    deploy_alarm_changes(
        machine, AlarmChange(alarm="team", action="create", spec=TEAM_RECEIVER, owner="shop")
    )
    assert machine.state.alarms["team"].owner == "shop"
    assert map_non_container_secret_users(machine.state)["url"] == {"alarm team"}
    notifications = [
        SentNotification(
            to="team slack", alarm=f"service:{number}", severity="now", what="", at_ms=number
        )
        for number in range(MAX_SENT_NOTIFICATIONS + 5)
    ]
    assert not machine.submit(
        c.RecordSentNotifications(
            (*notifications, SentNotification(to="gone slack", alarm="a", severity="now", what=""))
        )
    )
    assert len(machine.state.sent_notifications) == MAX_SENT_NOTIFICATIONS
    assert "team slack service:0" not in machine.state.sent_notifications
    deploy_alarm_changes(machine, AlarmChange(alarm="team", action="remove"))
    assert not machine.state.alarms
    assert not machine.submit(c.RecordSentNotifications(()))
    assert not machine.state.sent_notifications


def test_silence_expires_and_ending_a_missing_silence_is_rejected() -> None:
    machine = make_cluster()
    assert (
        machine.submit(c.SilenceAlarm("web", 0))
        == "cannot end the silence: alarm web is not silenced"
    )
    assert not machine.submit(c.SilenceAlarm("web", 60_000))
    assert machine.state.silences == {"web": machine.state.time_ms + 60_000}
    machine.now_ms += 60_000
    assert not machine.submit(c.SilenceAlarm("api", 1_000))
    assert set(machine.state.silences) == {"api"}


def test_silence_from_an_older_leader_does_not_inherit_the_previous_author() -> None:
    machine = make_cluster()
    note = SilenceNote("ada", "known")
    for name in ("web", "api"):
        assert not machine.submit(c.SilenceAlarm(name, 60_000, note))
    assert not machine.submit(c.SilenceAlarm("web", 60_000))
    assert machine.state.silence_notes == {"api": note}

"""Delivery through each channel: what the server gets, and that errors contain no secret."""

from __future__ import annotations

import asyncio
import base64
from collections.abc import AsyncIterator
from email import message_from_string, policy
from pathlib import Path

import msgspec
import pytest
from structlog.testing import capture_logs

from reconciler.alarms import notifier
from reconciler.alarms.alarm import Alarm
from reconciler.alarms.due_notifications import MAX_RESOLVED
from reconciler.alarms.notification_channels import NotificationDeliveryError, send_notification
from reconciler.alarms.notifications import (
    AlarmNotification,
    ReleaseAnnouncement,
    RootCauseAlarmGroup,
)
from reconciler.fsm import commands as c
from reconciler.fsm.state_records import SentNotification
from reconciler.language.spec import AlarmSpec
from tests.alarms.notifier_harness import NotifierHarness, alarm_ids, harness, sample_alarm, webhook
from tests.alarms.receivers import FakeSmtpServer, FakeWebhookServer, TrackedReceiver, smtp_server

__all__ = ["harness", "webhook"]

MAIL_SPEC = AlarmSpec(name="post", smtp="address", mail=("ops@example.com", "dev@example.com"))


def make_notification(*alarms: Alarm) -> AlarmNotification:
    return AlarmNotification(
        cluster="mill", began=tuple(map(RootCauseAlarmGroup, alarms or [sample_alarm("web")]))
    )


@pytest.fixture
async def relay(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[FakeSmtpServer]:
    async with smtp_server(tmp_path) as server:
        monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca.pem"))
        yield server


@pytest.mark.parametrize(
    ("login", "user", "password"),
    [
        ("key:ab/cd+e", "key", "ab/cd+e"),
        ("key:12/a#b?c", "key", "12/a#b?c"),
        ("key:a[b]:c", "key", "a[b]:c"),
        ("me@example.com:a/b", "me@example.com", "a/b"),
        ("me%40example.com:a%2Fb@c", "me@example.com", "a/b@c"),
    ],
)
async def test_smtp_password_with_special_characters_logs_in(
    relay: FakeSmtpServer, login: str, user: str, password: str
) -> None:
    address = f"smtp://{login}@localhost:{relay.port}/?from=a@127.0.0.2"
    await send_notification("smtp", MAIL_SPEC, make_notification(), lambda _: address)
    assert base64.b64decode(relay.logins[0].split()[2]).decode() == f"\0{user}\0{password}"


@pytest.mark.parametrize("sender", ["alerts@example.com", "Büro Alerts <alerts@example.com>"])
async def test_from_sets_envelope_and_header(relay: FakeSmtpServer, sender: str) -> None:
    spec = msgspec.structs.replace(MAIL_SPEC, sender=sender)
    await send_notification(
        "smtp", spec, make_notification(), lambda _: f"smtp://key:a@localhost:{relay.port}"
    )
    assert message_from_string(relay.messages.get_nowait(), policy=policy.default)["From"] == sender
    assert "mail from:<alerts@example.com>" in map(str.lower, relay.commands)


@pytest.mark.parametrize(
    ("command", "reply", "expected"),
    [
        ("auth", "535 5.7.8", "rejected the login (535 5.7.8)"),
        ("mail", "550", "rejected the sender (550); set `from`"),
        ("rcpt to:<dev", "550 5.1.1", "rejected mail to dev@example.com (550 5.1.1)"),
    ],
)
async def test_smtp_rejection_is_explained_without_the_servers_text(
    relay: FakeSmtpServer, command: str, reply: str, expected: str
) -> None:
    relay.rejects[command] = f"{reply} not for s3cret"
    with pytest.raises(NotificationDeliveryError) as raised:
        await send_notification(
            "smtp",
            MAIL_SPEC,
            make_notification(),
            lambda _: f"smtp://s3cret:s3cret@localhost:{relay.port}",
        )
    assert expected in raised.value.what
    assert "s3cret" not in raised.value.what
    assert raised.value.partial == (not relay.messages.empty())


@pytest.mark.parametrize("channel", ["smtp", "slack", "discord", "ntfy", "webhook", "heartbeat"])
@pytest.mark.parametrize(
    "address",
    [
        "s3cret",
        "{}://s3cret:s3cret/s3cret@127.0.0.1:{}/s3cret",
        "{}://u:[s3cret@127.0.0.1:{}/s3cret",
        "{}://u:s3cret\u00e4@127.0.0.1:{}/s3cret",
        "{}://127.0.0.1:s3cret/",
        "{}://s3cret\u2100/a",
    ],
)
async def test_bad_secret_is_never_quoted_and_stops_no_other_receiver(
    harness: NotifierHarness,
    webhook: FakeWebhookServer,
    unused_tcp_port: int,
    channel: str,
    address: str,
) -> None:
    harness.secrets["bad"] = address.format(
        "smtp" if channel == "smtp" else "http", unused_tcp_port
    )
    await harness.deploy(
        AlarmSpec(name="bad", mail=("a@example.com",), key="key", **{channel: "bad"})
    )
    harness.active_alarms = [sample_alarm("web")]
    with capture_logs() as logs:
        async with harness.run_notifier() as alarm_notifier:
            assert alarm_ids(await webhook.next_payload()) == ["service:web"]
            await harness.wait_until(lambda: bool(alarm_notifier.delivery_errors))
            assert "secret bad" in alarm_notifier.delivery_errors[f"bad {channel}"]
            output = repr(
                (
                    alarm_notifier.delivery_errors,
                    await alarm_notifier.send_test_notifications("bad"),
                    logs,
                )
            )
    assert "s3cret" not in output
    assert "127.0.0.1" not in output


async def test_unexpected_exception_affects_only_its_receiver(
    harness: NotifierHarness, webhook: FakeWebhookServer
) -> None:
    harness.secrets |= {"bad": webhook.url, "bad-key": "s3cret\ud800"}  # cannot be encoded
    await harness.deploy(AlarmSpec(name="bad", webhook="bad", key="bad-key"))
    harness.active_alarms = [sample_alarm("web")]
    with capture_logs() as logs:
        async with harness.run_notifier() as alarm_notifier:
            await harness.wait_until(lambda: bool(alarm_notifier.delivery_errors))
            assert alarm_ids(await webhook.next_payload()) == ["service:web"]
            assert "UnicodeEncodeError" in alarm_notifier.delivery_errors["bad webhook"]
    assert "s3cret" not in repr(logs)


async def test_slack_compatible_server_gets_the_whole_text_without_mentions(
    webhook: FakeWebhookServer,
) -> None:
    message = make_notification(
        sample_alarm("web", summary="@channel [a](b)", hint="pin web@sha256"), sample_alarm("db")
    )
    await send_notification(
        "slack", AlarmSpec(name="a", slack="url"), message, lambda _: webhook.url
    )
    text = (await webhook.next_payload())["text"]
    assert "pin web@sha256" in text
    assert "db is down" in text
    assert "@channel" not in text
    assert "[a](b)" not in text


async def test_ntfy_keeps_the_query_and_limits_bytes(webhook: FakeWebhookServer) -> None:
    message = make_notification(
        *(sample_alarm(f"web-{number}", summary="障" * 290) for number in range(10))
    )
    await send_notification(
        "ntfy", AlarmSpec(name="a", ntfy="url"), message, lambda _: f"{webhook.url}/topic?auth=abc"
    )
    head, _, body = webhook.requests.get_nowait()
    assert head == "POST /?auth=abc HTTP/1.1"
    text = msgspec.json.decode(body)["message"]
    assert 2_000 < len(text.encode()) < 4_096
    assert text.endswith("more: mill alarms")


async def test_webhook_has_status_and_level(
    harness: NotifierHarness, webhook: FakeWebhookServer
) -> None:
    harness.active_alarms = [sample_alarm("web", "now"), sample_alarm("db", "soon")]
    async with harness.run_notifier():
        firing = await webhook.next_payload()
        harness.active_alarms = []
        resolved = await harness.advance_until_notified(webhook)
    assert [
        (part["status"], part["level"])
        for part in (firing, *firing["began"], resolved, *resolved["over"])
    ] == [
        ("firing", "critical"),
        ("firing", "critical"),
        ("firing", "warning"),
        ("resolved", "critical"),
        ("resolved", "warning"),
        ("resolved", "critical"),
    ]


@pytest.mark.parametrize("keeps_records", [True, False])
def test_each_outage_has_new_ids_and_a_retry_keeps_them(keeps_records: bool) -> None:
    receiver, disk = TrackedReceiver(), msgspec.structs.replace(sample_alarm("n"), since_ms=0)
    message_ids = set()
    for start_s in (1, 864_000, 1_728_000):
        assert receiver.poll([], start_s * 1000) is None
        assert receiver.poll([disk], start_s * 1000) is None
        for at_s, active in ((start_s + 60, [disk]), (start_s + 7_200, [])):
            first = receiver.poll(active, at_s * 1000, is_delivered=False)
            assert first.id == receiver.poll(active, at_s * 1000 + 5_000).id
            message_ids.add(first.id)
        receiver = receiver if keeps_records else TrackedReceiver()
    assert len(message_ids) == 6


async def test_each_test_message_has_a_new_id(
    harness: NotifierHarness, webhook: FakeWebhookServer
) -> None:
    async with harness.run_notifier() as alarm_notifier:
        await asyncio.gather(
            alarm_notifier.send_test_notifications("team"),
            alarm_notifier.send_test_notifications("team"),
        )
    assert (await webhook.next_payload())["id"] != (await webhook.next_payload())["id"]


async def test_every_resolved_alarm_reaches_the_webhook(
    harness: NotifierHarness, webhook: FakeWebhookServer
) -> None:
    harness.active_alarms = [sample_alarm(f"web-{number}") for number in range(MAX_RESOLVED + 1)]
    async with harness.run_notifier():
        await webhook.next_payload()
        harness.active_alarms = []
        resolved = alarm_ids(await harness.advance_until_notified(webhook), "over") + alarm_ids(
            await webhook.next_payload(), "over"
        )
    assert len(set(resolved)) == MAX_RESOLVED + 1


@pytest.mark.parametrize("fix", ["server recovers", "secret is set", "test succeeds"])
async def test_delivery_alarm_ends_with_its_cause(
    harness: NotifierHarness, webhook: FakeWebhookServer, monkeypatch: pytest.MonkeyPatch, fix: str
) -> None:
    monkeypatch.setattr(notifier, "RETRY_DELAY_S", 0.05 if fix == "server recovers" else 900)
    webhook.response_status, harness.active_alarms = 500, [sample_alarm("web")]
    async with harness.run_notifier() as alarm_notifier:
        await harness.wait_until(lambda: bool(alarm_notifier.delivery_errors))
        webhook.response_status, harness.active_alarms = 200, []
        if fix == "secret is set":
            await harness.ledger.propose_command(c.SetSecret("url", b"n" * 12, b"new"))
        if fix == "test succeeds":
            await alarm_notifier.send_test_notifications("team")
        await harness.wait_until(lambda: not alarm_notifier.delivery_errors)
        harness.active_alarms = [sample_alarm("api")]
        while alarm_ids(await webhook.next_payload()) != ["service:api"]:
            pass


@pytest.mark.parametrize("channel", ["slack", "discord", "ntfy", "webhook"])
async def test_message_has_its_whole_headline_once(
    webhook: FakeWebhookServer, channel: str
) -> None:
    what = "a long text " * 15 + "with an end"
    record = SentNotification(to="team", alarm="service:web", severity="now", what=what)
    release = ReleaseAnnouncement(
        source="prod",
        deploy="d-1",
        commit="a" * 40,
        hotfix=False,
        subject=what,
        author="Ada",
        rolled_back=False,
    )
    spec = AlarmSpec(name="team", key="key", **{channel: "address"})
    for message in (
        make_notification(msgspec.structs.replace(sample_alarm("web"), summary=what)),
        AlarmNotification(cluster="mill", over=(record,)),
        AlarmNotification(cluster="mill", release=release),
    ):
        await send_notification(channel, spec, message, lambda _: f"{webhook.url}/topic")
        body = await webhook.next_payload()
        if channel != "webhook":
            text = str(body.get("blocks", body))
            assert (text.count("a long text"), text.count("with an end")) == (15, 1)
        elif message.release:
            assert (body["level"], body["release"]["author"]) == ("info", "Ada")


async def test_missing_secret_or_topic_is_explained(relay: FakeSmtpServer) -> None:
    spec = msgspec.structs.replace(MAIL_SPEC, ntfy="topic")
    for url, reason in (
        (None, "secret topic not found"),
        (f"http://127.0.0.1:{relay.port}", "secret topic names no topic"),
    ):
        with pytest.raises(NotificationDeliveryError, match=reason):
            await send_notification("ntfy", spec, make_notification(), {"topic": url}.get)

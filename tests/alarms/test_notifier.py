"""The notifier reports each alarm once, with its cause and fix, and once more when it
is resolved.
"""

from __future__ import annotations

import asyncio
import base64
import hashlib
import hmac
from email import message_from_string, policy
from pathlib import Path

import msgspec
import pytest

from reconciler.alarms import notifier
from reconciler.alarms.alarm import Alarm
from reconciler.errors import NotFound
from reconciler.fsm import commands as c
from reconciler.language.spec import AlarmSpec
from tests.alarms.notifier_harness import NotifierHarness, alarm_ids, harness, sample_alarm, webhook
from tests.alarms.receivers import FakeWebhookServer, TrackedReceiver, smtp_server, webhook_server

__all__ = ["harness", "webhook"]


async def test_root_cause_is_notified_once_with_symptoms_and_once_when_resolved(
    harness: NotifierHarness, webhook: FakeWebhookServer
) -> None:
    harness.active_alarms = [
        sample_alarm(
            "node-2", kind="node", impact="visitors", hint="start it", command="mill nodes"
        ),
        sample_alarm("db", "now", cause="node:node-2"),
        sample_alarm("web", "now", cause="service:db"),
    ]
    async with harness.run_notifier():
        first = await webhook.next_payload()
        assert alarm_ids(first) == ["node:node-2"]
        (firing,) = first["began"]
        assert [item["id"] for item in firing["so"]] == ["service:db", "service:web"]
        assert (firing["hint"], firing["line"]) == ("start it", "mill nodes")
        await harness.wait_until(lambda: bool(harness.ledger.state.sent_notifications))
    async with harness.run_notifier():  # A new leader neither repeats nor loses a notification.
        harness.active_alarms = []
        resolved = await harness.advance_until_notified(webhook)
        assert (alarm_ids(resolved), alarm_ids(resolved, "over")) == ([], ["node:node-2"])
        harness.active_alarms = [sample_alarm("api")]
        assert alarm_ids(await webhook.next_payload()) == ["service:api"], "nothing came in between"


@pytest.mark.parametrize("years", [1, -1])
async def test_wall_clock_jump_causes_no_extra_notification(
    harness: NotifierHarness, webhook: FakeWebhookServer, years: int
) -> None:
    harness.active_alarms = [sample_alarm("web")]
    async with harness.run_notifier():
        assert alarm_ids(await webhook.next_payload()) == ["service:web"]
        harness.jump_ms = years * 365 * 86_400_000
        harness.active_alarms.append(sample_alarm("api"))
        assert alarm_ids(await webhook.next_payload()) == ["service:api"], "nothing came in between"
        harness.jump_ms = 0
        harness.active_alarms = []
        resolved = await harness.advance_until_notified(webhook)
        assert (alarm_ids(resolved), sorted(alarm_ids(resolved, "over"))) == (
            [],
            ["service:api", "service:web"],
        )


def test_flapping_alarm_is_notified_once_and_resolved_after_a_stable_period() -> None:
    receiver = TrackedReceiver()

    def evaluate(at_s: int, *active: Alarm) -> str:
        message = receiver.poll(active, 1_800_000_000_000 + at_s * 1000)
        return "" if message is None else "began" if message.began else "over"

    web = sample_alarm("web")
    outcomes = {s: evaluate(s, *[web] * (s % 120 < 40)) for s in range(0, 3_600, 10)}
    assert {at_s: outcome for at_s, outcome in outcomes.items() if outcome} == {30: "began"}
    assert evaluate(4_000) == "over"
    assert [evaluate(4_070, web), evaluate(4_100, web)] == ["", "began"], "it came again"
    assert evaluate(4_100 + 300) == "", "and has to stay away for longer by now"
    assert evaluate(4_100 + 600) == "over"
    assert evaluate(4_705) == evaluate(4_770, web) == ""
    assert evaluate(4_800, web, sample_alarm("new")) == "began"
    assert "team slack service:new" not in receiver.records, "it may follow from what comes next"
    assert evaluate(4_830, web, sample_alarm("new")) == "began"


@pytest.mark.parametrize(
    ("kind", "severity", "outage_s", "recovery_s", "delays_s"),
    [
        ("errors", "now", 60, 10, [30] * 4),
        ("service", "now", 60, 90, [30] * 4),
        ("service", "now", 60, 10, [30] * 2),
        ("service", "now", 120, 10, [30, 30, 60, 60]),
        ("node", "failed", 60, 90, [30] * 4),
        ("task", "failed", 60, 90, [30]),
    ],
)
def test_outage_is_announced_again_before_the_last_one_is_resolved(
    kind: str, severity: str, outage_s: int, recovery_s: int, delays_s: list[int]
) -> None:
    alarm, receiver, sent = sample_alarm("web", severity, kind), TrackedReceiver(), {}
    period_s = outage_s + recovery_s
    for at_s in range(0, 4 * period_s, 5):
        now_ms = alarm.since_ms + 1000 * at_s
        outage = msgspec.structs.replace(alarm, since_ms=now_ms - 1000 * (at_s % period_s))
        if message := receiver.poll([outage] * (at_s % period_s < outage_s), now_ms):
            assert message.over == ()
            assert message.id not in sent
            sent[message.id] = at_s % period_s
    assert list(sent.values()) == delays_s


async def test_simultaneous_alarms_are_batched_into_one_notification(
    harness: NotifierHarness, webhook: FakeWebhookServer
) -> None:
    harness.active_alarms = [
        sample_alarm(f"web-{number}", hint="x" * 5_000) for number in range(500)
    ]
    async with harness.run_notifier():
        message = await webhook.next_payload()
        assert (len(alarm_ids(message)), message["more"]) == (10, 490)
        await harness.wait_until(lambda: len(harness.ledger.state.sent_notifications) == 500)
        harness.active_alarms.append(sample_alarm("last"))
        assert alarm_ids(await webhook.next_payload()) == ["service:last"]


async def test_faults_under_a_thousand_services_each_are_recorded(
    harness: NotifierHarness, webhook: FakeWebhookServer
) -> None:
    names = frozenset(f"{number:063}" for number in range(1_000))
    faults = [sample_alarm(f"node-{number}", kind="node") for number in range(10)]
    harness.active_alarms = [msgspec.structs.replace(fault, affects=names) for fault in faults]
    async with harness.run_notifier():
        assert len((await webhook.next_payload())["affected"]) == 1_000
        await harness.wait_until(lambda: len(harness.ledger.state.sent_notifications) == 10)


async def test_silenced_and_unsubscribed_alarms_are_not_sent(
    harness: NotifierHarness, webhook: FakeWebhookServer
) -> None:
    await harness.ledger.propose_command(c.SilenceAlarm("web", 3_600_000))
    await harness.deploy(AlarmSpec(name="team", webhook="url", key="key", only=("now", "backup")))
    harness.active_alarms = [
        sample_alarm("web", "now"),
        sample_alarm("api"),
        sample_alarm("db", kind="backup"),
    ]
    async with harness.run_notifier():
        assert alarm_ids(await webhook.next_payload()) == ["backup:db"]
        await harness.ledger.propose_command(c.SilenceAlarm("web", 0))
        assert alarm_ids(await webhook.next_payload()) == ["service:web"]


async def test_hanging_receiver_blocks_no_other_and_is_retried(
    harness: NotifierHarness, webhook: FakeWebhookServer, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(notifier, "DELIVERY_TIMEOUT_S", 0.2)
    monkeypatch.setattr(notifier, "RETRY_DELAY_S", 0.05)
    async with webhook_server() as hanging_server:
        hanging_server.response_status = None
        harness.secrets["deaf"] = hanging_server.url
        await harness.deploy(AlarmSpec(name="deaf", slack="deaf"))
        harness.active_alarms = [sample_alarm("web")]
        async with harness.run_notifier() as alarm_notifier:
            assert alarm_ids(await webhook.next_payload()) == ["service:web"]
            await harness.wait_until(lambda: "deaf slack" in alarm_notifier.delivery_errors)
            assert hanging_server.url not in alarm_notifier.delivery_errors["deaf slack"], (
                "an address is a secret"
            )
            hanging_server.response_status = 200
            await harness.wait_until(
                lambda: any(
                    item.to == "deaf slack"
                    for item in harness.ledger.state.sent_notifications.values()
                )
            )
            assert not alarm_notifier.delivery_errors


@pytest.mark.parametrize("greeting", [b"", b"220 mail.example.com\r\n"])
async def test_hanging_smtp_server_blocks_no_other_receiver_and_is_retried(
    harness: NotifierHarness,
    webhook: FakeWebhookServer,
    monkeypatch: pytest.MonkeyPatch,
    greeting: bytes,
) -> None:
    monkeypatch.setattr(notifier, "DELIVERY_TIMEOUT_S", 0.2)
    monkeypatch.setattr(notifier, "RETRY_DELAY_S", 0.05)
    received: asyncio.Queue[bytes] = asyncio.Queue()

    async def hang(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(greeting)
        received.put_nowait(await reader.read())  # Returns when the client closes the connection.
        writer.close()

    async with await asyncio.start_server(hang, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        harness.secrets["smtp"] = f"smtp://mill:pass@127.0.0.1:{port}"
        await harness.deploy(AlarmSpec(name="post", smtp="smtp", mail=("ops@example.com",)))
        harness.active_alarms = [sample_alarm("web")]
        async with harness.run_notifier() as alarm_notifier, asyncio.timeout(30):
            assert alarm_ids(await webhook.next_payload()) == ["service:web"]
            for _ in range(2):  # The delivery is retried, and no thread leaks.
                assert b"pass" not in await received.get()
            await harness.wait_until(lambda: "post smtp" in alarm_notifier.delivery_errors)
            harness.active_alarms.append(sample_alarm("api"))
            # On a busy machine, the short timeout also makes the webhook's first message repeat.
            while "service:api" not in (ids := alarm_ids(await webhook.next_payload())):
                assert ids == ["service:web"]


async def test_webhook_request_is_signed(
    harness: NotifierHarness, webhook: FakeWebhookServer
) -> None:
    harness.active_alarms = [sample_alarm("web")]
    async with harness.run_notifier():
        async with asyncio.timeout(30):
            _, headers, body = await webhook.requests.get()
        signed = f"{headers['webhook-id']}.{headers['webhook-timestamp']}.".encode() + body
        expected = base64.b64encode(hmac.new(b"shared", signed, hashlib.sha256).digest()).decode()
        assert headers["webhook-signature"] == f"v1,{expected}"


INJECTION_TEXT = (
    "<!channel> *web* `x` @everyone\r\nBcc: all@example.com\r\n\r\n<b>&amp; [a](http://b) \u202e"
)


@pytest.mark.parametrize("way", ["slack", "discord", "ntfy"])
async def test_user_text_is_escaped_in_chat_notifications(
    harness: NotifierHarness, webhook: FakeWebhookServer, way: str
) -> None:
    harness.secrets["way"] = f"{webhook.url}/topic"
    await harness.deploy(AlarmSpec(name="chat", **{way: "way"}))
    await harness.deploy(AlarmSpec(name="team", heartbeat="url", only=("disk",)))
    harness.active_alarms = [sample_alarm("web", summary=INJECTION_TEXT, impact=INJECTION_TEXT)]
    async with harness.run_notifier():
        while True:
            async with asyncio.timeout(30):
                head, _, body = await webhook.requests.get()
            if head.startswith("POST"):
                break
    payload = msgspec.json.decode(body)
    match way:
        case "slack":
            assert "<" not in payload["text"]
            assert payload["blocks"][0]["text"]["type"] == "plain_text"
        case "discord":
            assert payload["allowed_mentions"] == {"parse": []}
            assert "\\*web\\*" in payload["content"]
            assert "\\<b\\>" in payload["content"]
        case "ntfy":
            assert (head, payload["topic"]) == ("POST / HTTP/1.1", "topic")
            assert "\n" not in payload["title"]
    assert "\\u202e" not in body.decode()
    assert "\u202e" not in body.decode()


async def test_mail_requires_trusted_tls_and_prevents_header_injection(
    harness: NotifierHarness, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with smtp_server(tmp_path) as server:
        harness.secrets["smtp"] = f"smtp://mill%40example.com:pass@localhost:{server.port}"
        await harness.deploy(AlarmSpec(name="post", smtp="smtp", mail=("ops@example.com",)))
        harness.active_alarms = [sample_alarm("web", summary=INJECTION_TEXT)]
        async with harness.run_notifier() as alarm_notifier:
            await harness.wait_until(lambda: "post smtp" in alarm_notifier.delivery_errors)
            assert "certificate verify failed" in alarm_notifier.delivery_errors["post smtp"]
            assert not server.logins, "whom nobody trusts gets no password"
            monkeypatch.setenv("SSL_CERT_FILE", str(tmp_path / "ca.pem"))
            assert (await alarm_notifier.send_test_notifications("post")) == {"smtp": ""}
            with pytest.raises(NotFound, match="alarm other not found"):
                await alarm_notifier.send_test_notifications("other")
        async with harness.run_notifier():
            async with asyncio.timeout(30):
                await server.messages.get()
                parsed_mail = message_from_string(
                    await server.messages.get(), policy=policy.default
                )
    assert server.used_starttls
    assert parsed_mail["Bcc"] is None
    assert (parsed_mail["From"], parsed_mail["To"]) == ("mill@example.com", "ops@example.com")
    assert "<b>" in parsed_mail.get_content()


async def test_heartbeat_is_not_sent_without_quorum(
    harness: NotifierHarness, webhook: FakeWebhookServer
) -> None:
    await harness.deploy(AlarmSpec(name="alive", heartbeat="url"))
    rejected_reads = 0
    read = harness.replica.read_index

    async def counting_read_index(timeout_s: float = 5.0) -> int:
        nonlocal rejected_reads
        rejected_reads += not harness.replica.leading
        return await read(timeout_s)

    harness.replica.read_index = counting_read_index
    async with harness.run_notifier():
        async with asyncio.timeout(30):
            head, _, _ = await webhook.requests.get()
        assert head == "GET /in HTTP/1.1"
        harness.replica.leading = False
        await harness.wait_until(lambda: rejected_reads > 0)
        sent = webhook.requests.qsize()
        await harness.wait_until(lambda: rejected_reads > 3)
        assert webhook.requests.qsize() == sent


async def test_title_gives_a_services_own_reason_beside_the_fault_of_its_node(
    harness: NotifierHarness, webhook: FakeWebhookServer
) -> None:
    harness.active_alarms = [
        sample_alarm("node-2", kind="machine", summary="node-2: DNS fails", scope="node"),
        sample_alarm("web", "now", summary="web is down: killed", cause="machine:node-2"),
    ]
    async with harness.run_notifier():
        payload = await webhook.next_payload()
    assert payload["title"].endswith(": web is down: killed; also node-2: DNS fails")

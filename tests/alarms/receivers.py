"""Fake notification receivers on loopback: an HTTP server and an SMTP server that record their
input.
"""

from __future__ import annotations

import asyncio
import contextlib
import ssl
from collections.abc import AsyncIterator, Iterable
from dataclasses import dataclass, field
from pathlib import Path

import msgspec

from reconciler.alarms.alarm import Alarm
from reconciler.alarms.due_notifications import ReceiverTracker
from reconciler.alarms.notifications import AlarmNotification
from reconciler.fsm.state_records import SentNotification
from reconciler.language.spec import AlarmSpec
from reconciler.pki.certificates import create_ca, issue_tls_identity


@dataclass
class TrackedReceiver:
    """A receiver with the default delays, without a notifier's loop or a log."""

    records: dict[str, SentNotification] = field(default_factory=dict)
    tracker: ReceiverTracker = field(default_factory=lambda: ReceiverTracker("team slack", 30))

    def poll(
        self, alarms: Iterable[Alarm], now_ms: int, *, is_delivered: bool = True
    ) -> AlarmNotification | None:
        self.tracker.observe(alarms, self.records.values(), now_ms, now_ms / 1000)
        spec = AlarmSpec(name="team", slack="url")
        message = self.tracker.build_due_notification(spec, "mill", frozenset())
        if message and is_delivered:
            self.records |= {record.key: record for record in message.told}
        return message


@dataclass
class FakeWebhookServer:
    """Records HTTP requests and responds with `response_status`, or never if that is None."""

    url: str = ""
    response_status: int | None = 200
    requests: asyncio.Queue[tuple[str, dict[str, str], bytes]] = field(
        default_factory=asyncio.Queue
    )

    async def next_payload(self) -> dict[str, object]:
        """Wait for the next request and return its decoded JSON body."""
        async with asyncio.timeout(30):
            _, _, body = await self.requests.get()
        payload: dict[str, object] = msgspec.json.decode(body)
        return payload

    async def handle_connection(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        with contextlib.suppress(asyncio.IncompleteReadError, OSError):
            head, *lines = (await reader.readuntil(b"\r\n\r\n")).decode().strip().split("\r\n")
            headers = {
                name.lower(): value.strip()
                for name, _, value in (line.partition(":") for line in lines)
            }
            body = await reader.readexactly(int(headers.get("content-length", 0)))
            self.requests.put_nowait((head, headers, body))
            if self.response_status is None:
                await reader.read()
            writer.write(
                f"HTTP/1.1 {self.response_status} Said\r\ncontent-length: 0\r\n"
                "connection: close\r\n\r\n".encode()
            )
            await writer.drain()
        writer.close()


@contextlib.asynccontextmanager
async def webhook_server() -> AsyncIterator[FakeWebhookServer]:
    fake = FakeWebhookServer()
    server = await asyncio.start_server(fake.handle_connection, "127.0.0.1", 0)
    fake.url = f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"
    try:
        yield fake
    finally:
        server.close()


@dataclass
class FakeSmtpServer:
    """Implements as much SMTP (RFC 5321) as a client needs, with STARTTLS."""

    tls: ssl.SSLContext
    port: int = 0
    messages: asyncio.Queue[str] = field(default_factory=asyncio.Queue)
    logins: list[str] = field(default_factory=list)
    used_starttls: bool = False
    commands: list[str] = field(default_factory=list)
    rejects: dict[str, str] = field(default_factory=dict)
    """Replies by the lower-case start of a command."""

    async def handle_connection(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        with contextlib.suppress(asyncio.IncompleteReadError, OSError):
            writer.write(b"220 mail\r\n")
            while line := (await reader.readline()).decode().strip():
                self.commands.append(line)
                rejection = next(
                    (
                        reply
                        for start, reply in self.rejects.items()
                        if line.lower().startswith(start)
                    ),
                    "",
                )
                if rejection:
                    writer.write(f"{rejection}\r\n".encode())
                    continue
                match line.split()[0].upper():
                    case "EHLO":
                        writer.write(b"250-mail\r\n250-AUTH PLAIN\r\n250 STARTTLS\r\n")
                    case "STARTTLS":
                        writer.write(b"220 go\r\n")
                        await writer.start_tls(self.tls)
                        self.used_starttls = True
                    case "AUTH":
                        self.logins.append(line)
                        writer.write(b"235 in\r\n")
                    case "DATA":
                        writer.write(b"354 go\r\n")
                        self.messages.put_nowait((await reader.readuntil(b"\r\n.\r\n")).decode())
                        writer.write(b"250 taken\r\n")
                    case "QUIT":
                        break
                    case _:
                        writer.write(b"250 ok\r\n")
        writer.close()


@contextlib.asynccontextmanager
async def smtp_server(directory: Path) -> AsyncIterator[FakeSmtpServer]:
    """Run a fake SMTP server whose certificate is signed by `ca.pem` in `directory`."""
    identity = issue_tls_identity(create_ca(), "localhost", names=("localhost",))
    (directory / "ca.pem").write_bytes(identity.ca_pem)
    (directory / "served.pem").write_bytes(identity.cert_pem + identity.key_pem)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(directory / "served.pem")
    fake = FakeSmtpServer(tls)
    server = await asyncio.start_server(fake.handle_connection, "127.0.0.1", 0)
    fake.port = server.sockets[0].getsockname()[1]
    try:
        yield fake
    finally:
        server.close()

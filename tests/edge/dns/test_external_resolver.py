"""Tests of TXT lookups at a zone's authoritative servers, one of which is unresponsive."""

from __future__ import annotations

import asyncio

import dns.message
import dns.rrset
import pytest

from reconciler.edge.dns.forwarder import ExternalResolver

pytestmark = pytest.mark.containers
RECURSOR, SECOND_SERVER, UNRESPONSIVE_SERVER = "127.53.0.1", "127.53.0.2", "127.53.0.3"
NAME, ALIAS = "_acme-challenge.example.com.", "_acme-challenge.example.org."
ZONE = {
    ("example.com.", "NS"): ["ns1.example.com.", "ns2.example.com.", "off.example.com."],
    ("ns1.example.com.", "A"): [RECURSOR],
    ("ns1.example.com.", "AAAA"): ["::1"],
    ("ns2.example.com.", "A"): [SECOND_SERVER],
    ("off.example.com.", "A"): [UNRESPONSIVE_SERVER],
    (ALIAS, "CNAME"): ["_acme.customers.example.com."],
    ("_acme.customers.example.com.", "CNAME"): [NAME],
}


class TxtNameServer(asyncio.DatagramProtocol):
    """A name server for ZONE and the given TXT records."""

    transport: asyncio.DatagramTransport

    def __init__(self, txt_records: list[str]) -> None:
        self.txt_records = txt_records

    def datagram_received(self, data: bytes, addr: tuple[str, int]) -> None:
        response = dns.message.make_response(dns.message.from_wire(data))
        (question,) = response.question
        key = (question.name.to_text(), dns.rdatatype.to_text(question.rdtype))
        records = self.txt_records if key == (NAME, "TXT") else ZONE.get(key, [])
        if records:
            response.answer.append(dns.rrset.from_text(question.name, 60, "IN", key[1], *records))
        self.transport.sendto(response.to_wire(), addr)


async def test_txt_record_counts_once_all_responding_name_servers_have_it() -> None:
    loop = asyncio.get_running_loop()
    first, second = TxtNameServer(["old", "new"]), TxtNameServer(["old"])
    first.transport, _ = await loop.create_datagram_endpoint(
        lambda: first, local_addr=(RECURSOR, 53)
    )
    second.transport, _ = await loop.create_datagram_endpoint(
        lambda: second, local_addr=(SECOND_SERVER, 53)
    )
    try:
        lookup = ExternalResolver((RECURSOR,))
        assert await lookup.authoritative_txt_records(NAME) == {"old"}
        second.txt_records.append("new")
        assert await lookup.authoritative_txt_records(NAME) == {"old", "new"}
        assert await lookup.authoritative_txt_records(ALIAS) == {"old", "new"}, (
            "an authority follows each alias too"
        )
    finally:
        first.transport.close()
        second.transport.close()

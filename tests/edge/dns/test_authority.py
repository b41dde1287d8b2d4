"""Tests of resolving encoded DNS queries against a zone."""

import itertools
from collections.abc import Iterable
from typing import Any

import dns.edns
import dns.flags
import dns.message
import dns.opcode
import dns.rcode
import dns.rdataclass
import dns.rdatatype
import dns.reversename
import pytest

from reconciler.edge.dns import zone_resolver as mill_dns
from reconciler.edge.dns.control_messages import DnsServiceRecord, DnsZone, parse_resolv_conf
from reconciler.edge.dns.zone_resolver import NO_RESPONSE, ZoneResolver
from tests.edge.dns.sample_zone import ZONE, resolve_uncached


def query_zone(
    name: str, kind: str = "A", zone: DnsZone | None = ZONE, tcp: bool = False
) -> dns.message.Message:
    query = dns.message.make_query(name, kind)
    wire = resolve_uncached(zone, query.to_wire(), tcp)
    assert wire
    response = dns.message.from_wire(wire)
    assert query.is_response(response)
    return response


def format_rrsets(rrsets: Iterable[object]) -> list[str]:
    return [str(rrset) for rrset in rrsets]


@pytest.mark.parametrize(
    ("name", "address"),
    [
        ("web.mill", "10.97.0.1"),
        ("WEB.Mill", "10.97.0.1"),
        ("web-aaaaaa.web.mill", "10.77.1.5"),
        ("worker-bbbbbb.worker.mill", "10.77.1.6"),
        ("old-cccccc.old.mill", "10.77.2.7"),
        ("job-dddddd.mill", "10.77.3.8"),
    ],
)
def test_known_name_resolves_to_its_address_with_five_second_ttl(name: str, address: str) -> None:
    response = query_zone(name)
    assert format_rrsets(response.answer) == [f"{name}. 5 IN A {address}"]
    assert response.rcode() == dns.rcode.NOERROR
    assert response.flags & dns.flags.AA
    assert response.flags & dns.flags.RA


def test_srv_query_returns_port_and_additional_a_record() -> None:
    response = query_zone("_http._tcp.web.mill", "SRV")
    assert format_rrsets(response.answer) == ["_http._tcp.web.mill. 5 IN SRV 0 0 8080 web.mill."]
    assert format_rrsets(response.additional) == ["web.mill. 5 IN A 10.97.0.1"]


@pytest.mark.parametrize(
    ("name", "kind"),
    [
        ("web.mill", "AAAA"),
        ("web.mill", "TXT"),
        ("web-aaaaaa.web.mill", "AAAA"),
        ("worker.mill", "A"),
        ("worker.mill", "AAAA"),
        ("old.mill", "A"),  # only has subdomains
        ("_tcp.web.mill", "A"),
        ("_http._tcp.web.mill", "A"),
        ("mill", "A"),
    ],
)
def test_known_name_without_requested_record_returns_nodata(name: str, kind: str) -> None:
    response = query_zone(name, kind)
    assert response.rcode() == dns.rcode.NOERROR
    assert response.answer == []
    (soa,) = response.authority
    assert str(soa.name) == "mill."
    assert soa.ttl == soa[0].minimum == 5


@pytest.mark.parametrize(
    ("name", "kind"),
    [
        ("api.mill", "A"),
        ("api.mill", "AAAA"),
        ("web-zzzzzz.web.mill", "A"),
        ("web-aaaaaa.worker.mill", "A"),
        ("job-dddddd.web.mill", "A"),
        ("a.web-aaaaaa.web.mill", "A"),
        ("_http._udp.web.mill", "SRV"),
        ("_http._tcp.worker.mill", "SRV"),
        ("_http._tcp.api.mill", "SRV"),
        ("http._tcp.web.mill", "SRV"),
    ],
)
def test_unknown_name_returns_nxdomain(name: str, kind: str) -> None:
    response = query_zone(name, kind)
    assert response.rcode() == dns.rcode.NXDOMAIN
    assert response.answer == []
    assert [rrset.rdtype for rrset in response.authority] == [dns.rdatatype.SOA]


def test_soa_serial_is_the_log_index() -> None:
    wire = ZoneResolver(ZONE, 2**32 + 7).resolve(
        dns.message.make_query("mill", "SOA").to_wire(), False
    )
    assert wire
    assert dns.message.from_wire(wire).answer[0][0].serial == 7


@pytest.mark.parametrize("name", ["example.com", "mill.example.com", "xmill", ".", "a\\004mill"])
def test_external_name_is_forwarded(name: str) -> None:
    query = dns.message.make_query(name, "A").to_wire()
    assert resolve_uncached(ZONE, query, False) is None
    assert resolve_uncached(None, query, True) == mill_dns.servfail_response(query)


def test_query_before_first_zone_returns_servfail() -> None:
    assert query_zone("web.mill", zone=None).rcode() == dns.rcode.SERVFAIL
    assert query_zone("web.mill", zone=DnsZone()).rcode() == dns.rcode.NXDOMAIN


def test_unsupported_queries_return_matching_error_codes() -> None:
    assert query_zone("mill", "AXFR", tcp=True).rcode() == dns.rcode.REFUSED
    chaos = dns.message.make_query("web.mill", "TXT", dns.rdataclass.CH)
    assert (
        dns.message.from_wire(resolve_uncached(ZONE, chaos.to_wire(), False)).rcode()
        == dns.rcode.REFUSED
    )
    update = bytearray(dns.message.make_query("web.mill", "A").to_wire())
    update[2] |= dns.opcode.UPDATE << 3
    assert (
        dns.message.from_wire(resolve_uncached(ZONE, bytes(update), False)).rcode()
        == dns.rcode.NOTIMP
    )
    newer = dns.message.make_query("web.mill", "A", use_edns=1)
    assert (
        dns.message.from_wire(resolve_uncached(ZONE, newer.to_wire(), False)).rcode()
        == dns.rcode.BADVERS
    )


def test_response_uses_edns_only_if_query_does() -> None:
    plain = dns.message.make_query("web.mill", "A", use_edns=False).to_wire()
    assert dns.message.from_wire(resolve_uncached(ZONE, plain, False)).edns == -1
    edns = dns.message.make_query("web.mill", "A", use_edns=0, payload=4096).to_wire()
    response = dns.message.from_wire(resolve_uncached(ZONE, edns, False))
    assert (response.edns, response.payload) == (0, 1232)


def test_oversized_response_is_truncated_to_question_with_tc_flag() -> None:
    query = dns.message.make_query("web.mill", "A", use_edns=0)
    response = dns.message.make_response(query)
    for number in range(100):
        response.answer.append(
            mill_dns._build_rrset(query.question[0].name, "A", f"10.0.0.{number}")
        )
    truncated = dns.message.from_wire(mill_dns._encode_or_truncate(response, 512))
    assert truncated.flags & dns.flags.TC
    assert truncated.answer == []
    assert truncated.question == query.question
    assert truncated.edns == 0


def test_responses_and_short_messages_are_dropped() -> None:
    reply = dns.message.make_response(dns.message.make_query("web.mill", "A")).to_wire()
    assert resolve_uncached(ZONE, reply, False) == NO_RESPONSE
    assert resolve_uncached(ZONE, b"", False) == NO_RESPONSE
    assert resolve_uncached(ZONE, b"\0" * 11, True) == NO_RESPONSE


def assert_cache_matches_uncached(*parts: Iterable[Any]) -> None:
    """Send each combination of name, type, flags, EDNS and transport twice, and
    compare responses.
    """
    resolver, cases = ZoneResolver(ZONE, 0), list(itertools.product(*parts))
    for number, (name, kind, flags, edns, tcp) in enumerate(cases * 2):
        query = dns.message.make_query(name, kind, id=number, flags=flags, **edns)
        wire = query.to_wire()
        cached, fresh = resolver.resolve(wire, tcp), resolve_uncached(ZONE, wire, tcp)
        assert cached
        assert fresh
        assert cached[:2] == wire[:2]
        cached_message, fresh_message = dns.message.from_wire(cached), dns.message.from_wire(fresh)
        assert cached_message.to_text().lower() == fresh_message.to_text().lower()
        assert format_rrsets(cached_message.question) == format_rrsets(query.question), (
            "as the asker spells it"
        )
        assert len(cached) <= 512


@pytest.mark.slow
def test_cached_response_equals_uncached_response() -> None:
    names = [
        "mill",
        "web.mill",
        "WEB.mill",
        "worker.mill",
        "api.mill",
        "web-aaaaaa.web.mill",
        "web-aaaaaa.WEB.mill",
        "job-dddddd.mill",
        "old.mill",
        "_tcp.web.mill",
        "_http._tcp.web.mill",
        "_x._tcp.web.mill",
        "_http._tcp.WEB.mill",
    ]
    kinds = ["A", "AAAA", "SRV", "ANY", "SOA", "TYPE65", "TYPE97"]
    assert_cache_matches_uncached(names, kinds, [dns.flags.RD], [{}], [False])
    cookies = [[dns.edns.CookieOption(byte * 8, b"")] for byte in (b"a", b"b")]
    edns = [
        {},
        {"use_edns": 1},
        *({"payload": size} for size in (512, 1232, 4096)),
        *({"options": cookie} for cookie in cookies),
    ]
    flags = [0, dns.flags.RD, dns.flags.RD | dns.flags.CD]
    assert_cache_matches_uncached(["web.mill", "api.mill"], ["A"], flags, edns, [False, True])


def test_response_cache_size_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(mill_dns, "MAX_CACHED_RESPONSES", 16)
    resolver = ZoneResolver(ZONE, 0)
    for number in range(100):
        assert resolver.resolve(dns.message.make_query(f"x{number}.mill", "A").to_wire(), False)
    for _ in range(100):  # a cookie creates no new entry
        cookie = dns.edns.CookieOption(number.to_bytes(8), b"")
        query = dns.message.make_query("web.mill", "A", use_edns=0, options=[cookie])
        assert resolver.resolve(query.to_wire(), False)
    assert len(resolver._cache) == 16


def test_resolv_conf_is_parsed_like_libc() -> None:
    lines = ["# c", "nameserver 10.0.0.1", "search x", "nameserver", " nameserver ::1 # y"]
    more = ["nameserver 10.0.0.2", "nameserver 10.0.0.3"]
    assert parse_resolv_conf("\n".join(lines + more)) == (
        ("10.0.0.1", 53),
        ("::1", 53),
        ("10.0.0.2", 53),
    )


@pytest.mark.parametrize(
    ("address", "name"),
    [
        ("10.97.0.1", "web.mill."),
        ("10.77.1.5", "web-aaaaaa.web.mill."),
        ("10.77.3.8", "job-dddddd.mill."),
    ],
)
def test_ptr_query_resolves_address_to_name(address: str, name: str) -> None:
    reverse_name = dns.reversename.from_address(address).to_text()
    assert format_rrsets(query_zone(reverse_name, "PTR").answer) == [
        f"{reverse_name} 5 IN PTR {name}"
    ]
    assert query_zone(reverse_name.upper(), "PTR").answer
    nodata = query_zone(reverse_name, "A")
    assert (nodata.rcode(), nodata.answer) == (dns.rcode.NOERROR, [])


def test_unused_cluster_address_is_nxdomain_and_other_ptr_queries_are_forwarded() -> None:
    free = query_zone("99.1.77.10.in-addr.arpa", "PTR")
    assert free.rcode() == dns.rcode.NXDOMAIN
    assert format_rrsets(free.authority)[0].startswith("1.77.10.in-addr.arpa. 5 IN SOA ")
    for name in ("8.8.8.8", "5.9.77.10", "77.10", "10"):
        query = dns.message.make_query(f"{name}.in-addr.arpa", "PTR").to_wire()
        assert resolve_uncached(ZONE, query, False) is None


def test_worker_with_an_address_resolves_but_has_no_srv_record() -> None:
    resolver = ZoneResolver(DnsZone({"worker": DnsServiceRecord("10.97.0.2")}), 1)

    def answers(name: str, kind: str) -> list[str]:
        wire = resolver.resolve(dns.message.make_query(name, kind).to_wire(), False)
        return [str(rrset[0]) for rrset in dns.message.from_wire(wire).answer]

    assert answers("worker.mill", "A") == ["10.97.0.2"]
    assert answers("2.0.97.10.in-addr.arpa", "PTR") == ["worker.mill."]
    assert answers("_any._tcp.worker.mill", "SRV") == []

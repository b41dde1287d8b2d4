"""Answer DNS queries for `.mill` names from a zone. This module is pure.

- `NAME.mill` A: the service's virtual address
- `_any._tcp.NAME.mill` SRV: its `port`, if any, and the target NAME.mill, plus the A record
- `ALLOC.NAME.mill` A: an allocation's address; a task's is at `ID.mill`
- `D.C.B.A.in-addr.arpa` PTR: the name of A.B.C.D

A name without the requested record gets NODATA and an unknown name NXDOMAIN, both with the SOA
whose minimum is the negative TTL (RFC 2308). Other names are forwarded, except for reverse lookups
in the cluster's own subnets (RFC 6303).
"""

from __future__ import annotations

from functools import cached_property
from typing import NamedTuple

import dns.exception
import dns.flags
import dns.message
import dns.name
import dns.rcode
import dns.rdataclass
import dns.rdatatype
import dns.rrset
import msgspec

from reconciler.edge.dns.control_messages import DnsZone

TTL_S = 5
NO_RESPONSE = b""  # returned for a message that is not a query
MAX_UDP_BYTES = 1232  # fits an IPv6 packet of minimum size: no fragments (DNS flag day 2020)
MAX_PLAIN_UDP_BYTES = 512  # RFC 1035, 4.2.1: without EDNS
MAX_TCP_BYTES = 65535
MAX_CACHED_RESPONSES = 8192  # of about 200 bytes: 2 MB
_SOA_TEMPLATE = "ns.mill. hostmaster.mill. {serial} 3600 600 86400 5"

_MILL_LABEL = b"mill"
_APEX = dns.name.from_text("mill.")
_HEADER_BYTES = 12
_QR_MASK, _OPCODE_MASK = 0x80, 0x78  # in the third byte of a message
_OPT_PREFIX = b"\0\0\x29"  # the root name and type 41 (RFC 6891)
_OPT_FIXED_BYTES = 11

_Labels = tuple[bytes, ...]


def zone_with_preview_aliases(zone: DnsZone, namespace: str) -> DnsZone:
    """Return the DNS zone for the containers of one preview or environment, with its service name
    aliases added.

    An alias whose service is not ready yet hides production's service of that name, whose address a
    program might otherwise cache.
    """
    aliases = zone.worlds.get(namespace, {})
    services = {name: service for name, service in zone.services.items() if name not in aliases}
    services |= {
        name: zone.services[real] for name, real in aliases.items() if real in zone.services
    }
    return msgspec.structs.replace(zone, services=services)


class _NameRecords(NamedTuple):
    """The A record address and SRV port of one DNS name. Both are None for a name that only has
    subdomains.
    """

    address: str | None = None
    port: int | None = None


_NO_RECORDS = _NameRecords()


class ZoneResolver:
    """Answers queries for one zone, and caches up to MAX_CACHED_RESPONSES encoded responses.

    The lower 32 bits of `serial` are the SOA serial number.
    """

    def __init__(self, zone: DnsZone | None, serial: int) -> None:
        self._zone = zone
        self._soa = dns.rrset.from_text(
            _APEX, TTL_S, "IN", "SOA", _SOA_TEMPLATE.format(serial=serial & 0xFFFFFFFF)
        )
        self._cache: dict[tuple[bytes, bytes, bytes, bool], bytes] = {}

    # The indexes are built by the first query that needs them. A deploy publishes several zones,
    # and waits for the last one.

    @cached_property
    def _records(self) -> dict[_Labels, _NameRecords] | None:
        return None if self._zone is None else _build_name_index(self._zone)

    @cached_property
    def _reverse_names(self) -> dict[_Labels, str]:
        return {} if self._zone is None else _build_reverse_index(self._zone)

    @cached_property
    def _reverse_zones(self) -> set[_Labels]:
        return {labels[1:] for labels in self._reverse_names}

    def resolve(self, query: bytes, tcp: bool) -> bytes | None:
        """Return the encoded response, None to forward the query, or NO_RESPONSE to drop it.

        Without a zone, names in `.mill` get SERVFAIL, as do all others in an isolated zone.
        """
        response = self._resolve_in_zone(query, tcp)
        if response is None and self._zone is not None and self._zone.isolated:
            return servfail_response(query)
        return response

    def _resolve_in_zone(self, query: bytes, tcp: bool) -> bytes | None:
        if len(query) < _HEADER_BYTES or query[2] & _QR_MASK:
            return NO_RESPONSE
        question = _parse_question(query)
        if question is None:
            return self._build_response(query, tcp)
        if question.labels[-1:] != (_MILL_LABEL,) and not self._is_own_reverse_name(
            question.labels
        ):
            return None
        if question.options is None:
            return self._build_response(query, tcp)
        key = (question.question, query[2:4], question.options, tcp)
        cached = self._cache.get(key)
        if cached is None:
            cached = self._build_response(query, tcp)
            if cached is None or len(cached) < question.end:
                # An error response without the question.
                return cached
            if len(self._cache) >= MAX_CACHED_RESPONSES:
                del self._cache[next(iter(self._cache))]
            self._cache[key] = cached
        # Use the client's ID and letter case; names in the answer are pointers to the question.
        end = question.end
        return query[:2] + cached[2:_HEADER_BYTES] + query[_HEADER_BYTES:end] + cached[end:]

    def _is_own_reverse_name(self, labels: _Labels) -> bool:
        return labels[-1:] == (b"arpa",) and labels[-6:][1:] in self._reverse_zones

    def _build_response(self, wire: bytes, tcp: bool) -> bytes | None:
        if wire[2] & _OPCODE_MASK:
            return _error_response(wire, dns.rcode.NOTIMP)
        try:
            query = dns.message.from_wire(wire)
        except (dns.exception.DNSException, ValueError):
            return _error_response(wire, dns.rcode.FORMERR)
        if len(query.question) != 1:
            return _error_response(wire, dns.rcode.FORMERR)
        name = query.question[0].name
        if not name.is_subdomain(_APEX) and not self._is_own_reverse_name(_lowercase_labels(name)):
            return None
        response = dns.message.make_response(
            query, recursion_available=True, our_payload=MAX_UDP_BYTES
        )
        self._fill_response(query, response)
        limit = (
            MAX_TCP_BYTES if tcp else max(MAX_PLAIN_UDP_BYTES, min(query.payload, MAX_UDP_BYTES))
        )
        return _encode_or_truncate(response, limit)

    def _fill_response(self, query: dns.message.Message, response: dns.message.Message) -> None:
        question = query.question[0]
        if query.edns > 0:
            response.set_rcode(dns.rcode.BADVERS)
        elif question.rdclass != dns.rdataclass.IN or question.rdtype in _TRANSFER_TYPES:
            response.set_rcode(dns.rcode.REFUSED)
        elif self._records is None:
            response.set_rcode(dns.rcode.SERVFAIL)
        else:
            response.flags |= dns.flags.AA
            self._look_up(self._records, question, response)

    def _look_up(
        self,
        nodes: dict[_Labels, _NameRecords],
        question: dns.rrset.RRset,
        response: dns.message.Message,
    ) -> None:
        name = question.name
        labels = _lowercase_labels(name)
        if labels[-1] != _MILL_LABEL:
            self._look_up_reverse(labels, question, response)
            return
        node = nodes.get(labels)
        service_node = nodes.get(labels[2:]) if _is_srv_name(labels) else None
        if node is not None and node.address and question.rdtype in _ADDRESS_TYPES:
            response.answer.append(_build_rrset(name, "A", node.address))
        elif name == _APEX and question.rdtype in (dns.rdatatype.SOA, dns.rdatatype.ANY):
            response.answer.append(self._soa)
        elif service_node and service_node.port is not None and question.rdtype in _SRV_TYPES:
            target = dns.name.Name(name.labels[2:])
            record = f"0 0 {service_node.port} {target}"
            response.answer.append(_build_rrset(name, "SRV", record))
            response.additional.append(_build_rrset(target, "A", service_node.address or ""))
        else:
            response.authority.append(self._soa)
            if node is None and not (service_node and service_node.port is not None):
                response.set_rcode(dns.rcode.NXDOMAIN)

    def _look_up_reverse(
        self, labels: _Labels, question: dns.rrset.RRset, response: dns.message.Message
    ) -> None:
        """Add the PTR record for a cluster address to the response, or a negative answer."""
        target = self._reverse_names.get(labels)
        if target and question.rdtype in (dns.rdatatype.PTR, dns.rdatatype.ANY):
            response.answer.append(_build_rrset(question.name, "PTR", target))
            return
        zone = dns.name.Name((*labels[-5:], b""))
        response.authority.append(dns.rrset.from_text(zone, TTL_S, "IN", "SOA", str(self._soa[0])))
        if not target:
            response.set_rcode(dns.rcode.NXDOMAIN)


_TRANSFER_TYPES = (dns.rdatatype.AXFR, dns.rdatatype.IXFR)
_ADDRESS_TYPES = (dns.rdatatype.A, dns.rdatatype.ANY)
_SRV_TYPES = (dns.rdatatype.SRV, dns.rdatatype.ANY)


def _build_name_index(zone: DnsZone) -> dict[_Labels, _NameRecords]:
    nodes: dict[_Labels, _NameRecords] = {}
    for alloc, allocation in zone.allocations.items():
        parent_labels = () if allocation.service is None else (_encode_label(allocation.service),)
        nodes[(_encode_label(alloc), *parent_labels, _MILL_LABEL)] = _NameRecords(
            allocation.address
        )
    for name, service in zone.services.items():
        service_labels = (_encode_label(name), _MILL_LABEL)
        if service.port is None:
            nodes[service_labels] = _NameRecords(service.vip or None)
            continue
        nodes[service_labels] = _NameRecords(service.vip, service.port)
        nodes[(b"_tcp", *service_labels)] = _NO_RECORDS
    for parent in {labels[1:] for labels in nodes}:
        for depth in range(len(parent)):
            nodes.setdefault(parent[depth:], _NO_RECORDS)
    nodes.setdefault((_MILL_LABEL,), _NO_RECORDS)
    return nodes


def _build_reverse_index(zone: DnsZone) -> dict[_Labels, str]:
    """Map the in-addr.arpa labels of each address to its name (RFC 1035, 3.5)."""
    names = {}
    for alloc, allocation in zone.allocations.items():
        service_suffix = f"{allocation.service}." if allocation.service else ""
        names[_reverse_labels(allocation.address)] = f"{alloc}.{service_suffix}mill."
    for name, service in zone.services.items():
        if service.vip:
            names[_reverse_labels(service.vip)] = f"{name}.mill."
    return names


def _reverse_labels(address: str) -> _Labels:
    return (*reversed(address.encode().split(b".")), b"in-addr", b"arpa")


def _lowercase_labels(name: dns.name.Name) -> _Labels:
    return tuple(label.lower() for label in name.labels[:-1])


def _encode_label(name: str) -> bytes:
    return name.lower().encode()


def _is_srv_name(labels: _Labels) -> bool:
    """Return True for `_ANY._tcp.NAME.mill`.

    Any port name matches, since a service has one `port`.
    """
    return len(labels) == 4 and labels[0].startswith(b"_") and labels[1] == b"_tcp"


def _build_rrset(name: dns.name.Name, kind: str, text: str) -> dns.rrset.RRset:
    return dns.rrset.from_text(name, TTL_S, "IN", kind, text)


def _encode_or_truncate(response: dns.message.Message, limit: int) -> bytes:
    """Encode a response. If it exceeds `limit`, keep only the question and set TC (retry
    by TCP).
    """
    wire = response.to_wire(max_size=MAX_TCP_BYTES)
    if len(wire) <= limit:
        return wire
    response.answer.clear()
    response.authority.clear()
    response.additional.clear()
    response.flags |= dns.flags.TC
    return response.to_wire(max_size=limit)


def _error_response(query: bytes, rcode: dns.rcode.Rcode) -> bytes:
    """Build a header-only error response for a query that cannot be parsed (RFC 1035, 4.1.1)."""
    return query[:2] + bytes([_QR_MASK | query[2] & (_OPCODE_MASK | 1), 0x80 | rcode]) + bytes(8)


def servfail_response(query: bytes) -> bytes:
    """Build a SERVFAIL response, with the question, for a query that could not be forwarded."""
    question = _parse_question(query)
    if question is None:
        return _error_response(query, dns.rcode.SERVFAIL)
    header = _error_response(query, dns.rcode.SERVFAIL)[:4] + b"\0\1" + bytes(6)
    return header + query[_HEADER_BYTES : question.end]


class _ParsedQuestion(msgspec.Struct, frozen=True):
    """The single question of an ordinary query, extracted without the full parser.

    `question` is the lower-case name, type and class, and ends at offset `end`. `options` is the
    rest that affects the response: empty, or the fixed part of EDNS; None if the full parser is
    needed.
    """

    labels: _Labels
    question: bytes
    end: int
    options: bytes | None


def _parse_question(query: bytes) -> _ParsedQuestion | None:
    """Extract the question. Return None unless it is a QUERY with one uncompressed question."""
    if query[2] & _OPCODE_MASK or query[4:6] != b"\0\1":
        return None
    labels, offset = [], _HEADER_BYTES
    while offset < len(query) and query[offset]:
        length = query[offset]
        if length > 63 or offset - _HEADER_BYTES > 253:  # a pointer, or a name that is too long
            return None
        labels.append(query[offset + 1 : offset + 1 + length].lower())
        offset += 1 + length
    end = offset + 5
    if end > len(query):
        return None
    question = query[_HEADER_BYTES : end - 4].lower() + query[end - 4 : end]
    return _ParsedQuestion(tuple(labels), question, end, _parse_edns_options(query, end))


def _parse_edns_options(query: bytes, end: int) -> bytes | None:
    counts, rest = query[6:_HEADER_BYTES], query[end:]
    if counts == bytes(6) and not rest:
        return b""
    if (
        counts != b"\0\0\0\0\0\1"
        or not rest.startswith(_OPT_PREFIX)
        or len(rest) < _OPT_FIXED_BYTES
    ):
        return None
    # Cookies and padding differ in each query and do not affect the response.
    length = int.from_bytes(rest[_OPT_FIXED_BYTES - 2 : _OPT_FIXED_BYTES])
    return rest[: _OPT_FIXED_BYTES - 2] if len(rest) == _OPT_FIXED_BYTES + length else None

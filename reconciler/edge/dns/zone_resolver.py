"""Answer DNS queries for `.mill` names from a zone. This module is pure.

- A: the addresses that `name_lookup.py` finds
- `_any._tcp.NAME.mill` SRV: the service's `port`, if any, and the target NAME.mill with its address
- `D.C.B.A.in-addr.arpa` PTR: the name of A.B.C.D

A name without the requested record gets NODATA and an unknown name NXDOMAIN, both with the SOA
whose minimum is the negative TTL (RFC 2308). Other names are forwarded, except for reverse lookups
in the cluster's own subnets (RFC 6303), and a container's `NAME`, `tasks.NAME` and `peers.NAME`:
nginx ignores the search domain, and musl does not append it to a name with a dot.
"""

from __future__ import annotations

from functools import cached_property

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
from reconciler.edge.dns.name_lookup import (
    ROLES_BY_REPLICAS_LABEL,
    TTL_S,
    DnsClient,
    NameRecords,
    ZoneNames,
)

NO_RESPONSE = b""  # returned for a message that is not a query
MAX_UDP_BYTES = 1232  # fits an IPv6 packet of minimum size: no fragments (DNS flag day 2020)
MAX_PLAIN_UDP_BYTES = 512  # RFC 1035, 4.2.1: without EDNS
MAX_TCP_BYTES = 65535
MAX_CACHED_RESPONSES = 8192  # of about 200 bytes: 2 MB
_SOA_TEMPLATE = "ns.mill. hostmaster.mill. {serial} 3600 600 86400 5"

_MILL_LABEL = "mill"
_APEX = dns.name.from_text("mill.")
_HEADER_BYTES = 12
_QR_MASK, _OPCODE_MASK, _TC_MASK = 0x80, 0x78, 0x02  # in the third byte of a message
_OPT_PREFIX = b"\0\0\x29"  # the root name and type 41 (RFC 6891)
_OPT_FIXED_BYTES = 11

_A_RECORD_BYTES = 16  # with a pointer as its name

_Labels = tuple[str, ...]


class ZoneResolver:
    """Answers queries for one zone, and caches up to MAX_CACHED_RESPONSES encoded responses.

    The lower 32 bits of `serial` are the SOA serial number.
    """

    def __init__(self, zone: DnsZone | None, serial: int) -> None:
        self._zone = zone or DnsZone(isolated=True)
        self._names = ZoneNames(self._zone)
        self._has_zone = zone is not None
        self._soa = dns.rrset.from_text(
            _APEX, TTL_S, "IN", "SOA", _SOA_TEMPLATE.format(serial=serial & 0xFFFFFFFF)
        )
        self._cache: dict[tuple[bytes, bytes, bytes, bool, DnsClient], bytes] = {}

    @cached_property
    def _reverse_names(self) -> dict[_Labels, str]:
        return _build_reverse_index(self._zone)

    @cached_property
    def _reverse_zones(self) -> set[_Labels]:
        return {labels[1:] for labels in self._reverse_names}

    def resolve(self, query: bytes, tcp: bool, address: str = "") -> bytes | None:
        """Return the encoded response for the client with this IP address, None to forward the
        query, or NO_RESPONSE to drop it.

        An isolated zone forwards nothing. Without a zone every name gets SERVFAIL, because the
        missing zone may be an isolated one.
        """
        response = self._resolve_in_zone(query, tcp, self._names.identify_client(address))
        if response is None and self._zone.isolated:
            return self.complete_forwarded_response(query, servfail_response(query), tcp, address)
        return response

    def complete_forwarded_response(
        self, query: bytes, response: bytes, tcp: bool, address: str
    ) -> bytes:
        """Return the outside's response, or a container's address if the outside has no record for
        its host name.

        The outside comes first, so that `hostname = "git.example.com"` does not hide that site.
        """
        has_answer = response[6:8] != b"\0\0" or response[2] & _TC_MASK
        question = None if has_answer else _parse_question(query)
        if question is None or len(question.labels) < 2:  # short names are not forwarded
            return response
        client = self._names.identify_client(address)
        if not self._names.find_host(".".join(question.labels), client):
            return response
        return self._build_response(query, tcp, client, is_forwarded=True) or response

    def _resolve_in_zone(self, query: bytes, tcp: bool, client: DnsClient) -> bytes | None:
        if len(query) < _HEADER_BYTES or query[2] & _QR_MASK:
            return NO_RESPONSE
        question = _parse_question(query)
        if question is None:
            return self._build_response(query, tcp, client)
        if not self._is_own_name(question.labels, question.record_type, client):
            return None
        if question.options is None:
            return self._build_response(query, tcp, client)
        key = (question.question, query[2:4], question.options, tcp, client)
        cached = self._cache.get(key)
        if cached is None:
            cached = self._build_response(query, tcp, client)
            if cached is None or len(cached) < question.end:
                # An error response without the question.
                return cached
            if len(self._cache) >= MAX_CACHED_RESPONSES:
                del self._cache[next(iter(self._cache))]
            self._cache[key] = cached
        # Use the client's ID and letter case; names in the answer are pointers to the question.
        end = question.end
        return query[:2] + cached[2:_HEADER_BYTES] + query[_HEADER_BYTES:end] + cached[end:]

    def _is_own_name(self, labels: _Labels, record_type: int, client: DnsClient) -> bool:
        if labels[-1:] == (_MILL_LABEL,) or self._is_own_reverse_name(labels):
            return True
        if not client.is_container or record_type in _DELEGATION_TYPES:
            return False
        match labels:
            case (_,):
                return self._names.find_records(labels, client) is not None
            case (label, name) if label in ROLES_BY_REPLICAS_LABEL:
                return self._names.find_replicas(label, name, client) is not None
            case _:
                return False

    def _is_own_reverse_name(self, labels: _Labels) -> bool:
        return labels[-1:] == ("arpa",) and labels[-6:][1:] in self._reverse_zones

    def _build_response(
        self, wire: bytes, tcp: bool, client: DnsClient, *, is_forwarded: bool = False
    ) -> bytes | None:
        if wire[2] & _OPCODE_MASK:
            return _error_response(wire, dns.rcode.NOTIMP)
        try:
            query = dns.message.from_wire(wire)
        except dns.exception.DNSException, ValueError:
            return _error_response(wire, dns.rcode.FORMERR)
        if len(query.question) != 1:
            return _error_response(wire, dns.rcode.FORMERR)
        question = query.question[0]
        labels = _lowercase_labels(question.name)
        if not (is_forwarded or self._is_own_name(labels, question.rdtype, client)):
            return None
        response = dns.message.make_response(
            query, recursion_available=True, our_payload=MAX_UDP_BYTES
        )
        limit = (
            MAX_TCP_BYTES if tcp else max(MAX_PLAIN_UDP_BYTES, min(query.payload, MAX_UDP_BYTES))
        )
        if query.edns > 0:
            response.set_rcode(dns.rcode.BADVERS)
        elif question.rdclass != dns.rdataclass.IN or question.rdtype in _TRANSFER_TYPES:
            response.set_rcode(dns.rcode.REFUSED)
        elif not self._has_zone:
            response.set_rcode(dns.rcode.SERVFAIL)
        else:
            response.flags |= dns.flags.AA
            self._look_up(question, response, client, limit)
        return _encode_or_truncate(response, limit)

    def _look_up(
        self,
        question: dns.rrset.RRset,
        response: dns.message.Message,
        client: DnsClient,
        limit: int,
    ) -> None:
        name = question.name
        labels = _lowercase_labels(name)
        if self._is_own_reverse_name(labels):
            self._look_up_reverse(labels, question, response)
            return
        labels = labels[:-1] if labels[-1] == _MILL_LABEL else labels
        records = self._names.find_records(labels, client)
        service = self._names.find_records(labels[2:], client) if _is_srv_name(labels) else None
        has_srv = service is not None and service.port is not None
        if records and records.addresses and question.rdtype in _ADDRESS_TYPES:
            _add_addresses(response, name, records, limit)
        elif name == _APEX and question.rdtype in (dns.rdatatype.SOA, dns.rdatatype.ANY):
            response.answer.append(self._soa)
        elif service and has_srv and question.rdtype in _SRV_TYPES:
            target = dns.name.Name(name.labels[2:])
            response.answer.append(_build_rrset(name, "SRV", f"0 0 {service.port} {target}"))
            response.additional.append(
                dns.rrset.from_text_list(target, service.ttl_s, "IN", "A", service.addresses)
            )
        else:
            if name.is_subdomain(_APEX):
                response.authority.append(self._soa)
            if records is None and not has_srv:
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
_DELEGATION_TYPES = (dns.rdatatype.NS, dns.rdatatype.SOA, dns.rdatatype.DS, dns.rdatatype.DNSKEY)
"""A service named `app` must not hide that top-level domain from a resolver in a container."""
_ADDRESS_TYPES = (dns.rdatatype.A, dns.rdatatype.ANY)
_SRV_TYPES = (dns.rdatatype.SRV, dns.rdatatype.ANY)


def _add_addresses(
    response: dns.message.Message, name: dns.name.Name, records: NameRecords, limit: int
) -> None:
    """Add as many A records as fit into `limit` bytes, and set TC if there are more.

    A client that does not retry over TCP, such as musl before 1.2.4, then still gets some.
    """
    room = (limit - len(response.to_wire())) // _A_RECORD_BYTES
    if len(records.addresses) > room:
        response.flags |= dns.flags.TC
    response.answer.append(
        dns.rrset.from_text_list(name, records.ttl_s, "IN", "A", records.addresses[:room])
    )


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
    return (*reversed(address.split(".")), "in-addr", "arpa")


def _lowercase_labels(name: dns.name.Name) -> _Labels:
    return tuple(map(_decode_label, name.labels[:-1]))


def _decode_label(label: bytes) -> str:
    return label.lower().decode("latin-1")


def _is_srv_name(labels: _Labels) -> bool:
    """Return True for `_ANY._tcp.NAME`.

    Any port name matches, since a service has one `port`.
    """
    return len(labels) == 3 and labels[0].startswith("_") and labels[1] == "_tcp"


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

    @property
    def record_type(self) -> int:
        return int.from_bytes(self.question[-4:-2])


def _parse_question(query: bytes) -> _ParsedQuestion | None:
    """Extract the question. Return None unless it is a QUERY with one uncompressed question."""
    if query[2] & _OPCODE_MASK or query[4:6] != b"\0\1":
        return None
    labels = []
    offset = _HEADER_BYTES
    while offset < len(query) and query[offset]:
        length = query[offset]
        if length > 63 or offset - _HEADER_BYTES > 253:  # a pointer, or a name that is too long
            return None
        labels.append(_decode_label(query[offset + 1 : offset + 1 + length]))
        offset += 1 + length
    end = offset + 5
    if end > len(query):
        return None
    question = query[_HEADER_BYTES : end - 4].lower() + query[end - 4 : end]
    return _ParsedQuestion(tuple(labels), question, end, _parse_edns_options(query, end))


def _parse_edns_options(query: bytes, end: int) -> bytes | None:
    counts = query[6:_HEADER_BYTES]
    rest = query[end:]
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

"""Find host names in free text, however they are escaped. Pure.

A text may be a URL, a regular expression, JSON or a configuration file, and nothing says which. So
all common escapes are decoded at once, and each host keeps its position in the original text.
"""

from __future__ import annotations

import math
import re
from bisect import bisect_right
from collections.abc import Collection, Iterator
from typing import Literal, NamedTuple

from reconciler.language.routes import normalize_host

HostContext = Literal["host", "domain", "wildcard", "path", "login", "mail"]
"""What the surrounding text makes of a name such as `example.com`.

`domain`: `.example.com`. `wildcard`: `*.example.com` or `(a|b).example.com`. `path`: part of a
file's path. `login`: after an `@`, in what may or may not be a mail address.
"""

_CONTEXT_CHARS = 300
"""How far to look around a host. The limit keeps the search linear in a text without spaces."""
_MAX_ESCAPE_LAYERS = 4
"""A URL may be in a query, in JSON, in another query, and so on."""
_BACKSLASH_COST, _ESCAPE_COST, _NAME_COST, _HOST_COST, _SLOW_HOST_COST = 6, 30, 10, 100, 2_000
"""The cost of each step of a scan, in characters of ordinary text that take as long. A host is
slow if it is not ASCII or follows an `@` or a path.
"""
_MAX_HOST_CHARS = 1_000
"""A longer name cannot be normalized to a host's 253 characters."""
_ESCAPE_START_RE = re.compile(r"[%\\&\[\u3002\uff0e\uff61]")
_ESCAPE_RE = re.compile(
    rf"(?={_ESCAPE_START_RE.pattern})(?:"  # three times as fast as trying every alternative
    r"(?P<utf8>%[c-f][0-9a-f](?:%[89ab][0-9a-f]){1,3})|(?:%|\\{1,8}x)(?P<byte>[0-7][0-9a-f])"
    r"|\\{1,8}u(?P<unicode>[0-9a-f]{4})|&#x(?P<hex>[0-9a-f]{1,4});|&#(?P<decimal>[0-9]{1,4});"
    r"|(?P<dot>\[\\{0,8}\.\]|[\u3002\uff0e\uff61])|\\{1,8}(?P<sign>[./:@-])"
    r"|\\{1,8}(?-i:[nrtbsAQ]))",
    re.IGNORECASE,
)
_NAME_RE = re.compile(r"[^\W_][\w-]*+(?:\.\w[\w-]*+)*+")
_NAME_CHARS_RE = re.compile(r"[\w.-]*+")
_USER_INFO_RE = re.compile(r"//[^\s/?#\"<>]*@\Z")
_MORE_USER_INFO_RE = re.compile(r"(?::[^\s/?#\"<>,]*)?@")
_MAIL_USER_RE = re.compile(r"\b(?:mailto:|from:|to:)[^\s:@]*@\Z", re.IGNORECASE)
_PASSWORD_RE = re.compile(r"\w:(?!//)[^\s\"',<>]*@\Z")
_SSH_RE = re.compile(r"\b(?:ssh|scp|sftp|rsync)\b[^\n]*\Z")
_FILE_PATH_RE = re.compile(r"(?:\A|[\s\"'=:<>])[.~]{0,2}/(?:[\w.-]+/)*\.?\Z")
_PORT_RE = re.compile(r"\.?:([0-9]{1,5})\b")


class ScanLimitError(Exception):
    """A scan has used up its `ScanBudget`."""


class ScanBudget:
    """The work that a scan may still do. It is counted, not timed, so that plans are repeatable."""

    def __init__(self, chars: float = math.inf) -> None:
        self._remaining = chars

    def spend(self, chars: int) -> None:
        """Account for work that is about to be done. Raises ScanLimitError if it is too much."""
        if chars > self._remaining:
            raise ScanLimitError
        self._remaining -= chars


class HostInText(NamedTuple):
    """A host name, normalized like a route's. `start` and `end` index the decoded text."""

    host: str
    start: int
    end: int
    context: HostContext
    port: int


class _DecodedLayer:
    """A text with one layer of escapes decoded, as `plain`."""

    def __init__(self, raw: str, budget: ScanBudget) -> None:
        self._budget = budget
        self._plain_offsets = [0]
        self._raw_offsets = [0]
        self.plain = _ESCAPE_RE.sub(self._decode_escape, raw)

    def _decode_escape(self, match: re.Match[str]) -> str:
        self._budget.spend(_ESCAPE_COST)
        character = _escaped_character(match)
        if len(character) != 1:
            return match[0]
        gap = match.start() - self._raw_offsets[-1]
        self._plain_offsets.append(self._plain_offsets[-1] + gap + 1)
        self._raw_offsets.append(match.end())
        return character

    def raw_offset(self, offset: int) -> int:
        index = bisect_right(self._plain_offsets, offset) - 1
        return self._raw_offsets[index] + offset - self._plain_offsets[index]


class DecodedText:
    """A text with all its escapes decoded, as `plain`. Raises ScanLimitError if decoding or
    searching it exceeds `budget`.
    """

    def __init__(self, raw: str, budget: ScanBudget | None = None) -> None:
        self._budget = budget or ScanBudget()
        self._budget.spend(len(raw) + _BACKSLASH_COST * raw.count("\\"))
        self.raw = self.plain = raw
        self._layers: list[_DecodedLayer] = []
        for _ in range(_MAX_ESCAPE_LAYERS):
            if not _ESCAPE_START_RE.search(self.plain):
                break
            layer = _DecodedLayer(self.plain, self._budget)
            if layer.plain == self.plain:
                break
            self._layers.append(layer)
            self.plain = layer.plain

    def raw_offset(self, offset: int) -> int:
        """Convert an offset in `plain` to one in `raw`."""
        for layer in reversed(self._layers):
            offset = layer.raw_offset(offset)
        return offset

    def spell_like(self, original: HostInText, host: str) -> str:
        """Return `host` with its dots escaped like those of the host that it replaces."""
        dot = self.plain.find(".", original.start, original.end)
        if dot < 0:
            return host
        return host.replace(".", self.raw[self.raw_offset(dot) : self.raw_offset(dot + 1)])

    def find_hosts(self, top_level_domains: Collection[str]) -> Iterator[HostInText]:
        """Yield each name whose last label is one of `top_level_domains`."""
        for match in self._find_candidate_names(top_level_domains):
            self._budget.spend(_NAME_COST)
            host = match[0].lower()
            if not host.isascii() and "." in host:
                self._budget.spend(max(_SLOW_HOST_COST, 50 * min(len(host), _MAX_HOST_CHARS)))
                host = _to_ascii(host, top_level_domains)
            if host.rpartition(".")[2] in top_level_domains:
                start, end = match.span()
                before = self.plain[max(0, start - _CONTEXT_CHARS) : start]
                after = self.plain[end : end + _CONTEXT_CHARS]
                is_slow = before.endswith(("@", "/", "/.")) and not before.endswith("://")
                self._budget.spend(_SLOW_HOST_COST if is_slow else _HOST_COST)
                port = _PORT_RE.match(after)
                context = _classify_context(before, after)
                yield HostInText(host, start, end, context, int(port[1]) if port else 0)

    def _find_candidate_names(self, top_level_domains: Collection[str]) -> Iterator[re.Match[str]]:
        """Yield the names in each word that may have one of the domains, and skip other words."""
        if not top_level_domains:
            return
        endings = [rf"{re.escape(domain)}(?![\w-])" for domain in sorted(top_level_domains)]
        if any(domain.startswith("xn--") for domain in top_level_domains):
            endings.append(r"\.[\w-]*?[^\W\x00-\x7f]")
        ending_re = re.compile("|".join(endings), re.IGNORECASE)
        backwards = self.plain[::-1]
        end = 0
        while ending := ending_re.search(self.plain, end):
            self._budget.spend(_NAME_COST)
            start = ending.start() - _count_name_chars(backwards, len(backwards) - ending.start())
            end = ending.end() + _count_name_chars(self.plain, ending.end())
            yield from _NAME_RE.finditer(self.plain, start, end)


def _count_name_chars(text: str, start: int) -> int:
    match = _NAME_CHARS_RE.match(text, start)
    return match.end() - start if match else 0


def _to_ascii(host: str, top_level_domains: Collection[str]) -> str:
    """Return the punycode of a name that may be in one of the domains, or "". Encoding is slow."""
    label = host.rpartition(".")[2]
    is_candidate = label in top_level_domains or any(
        domain.startswith("xn--") for domain in top_level_domains
    )
    return normalize_host(host)[0] if is_candidate and len(host) <= _MAX_HOST_CHARS else ""


def _escaped_character(match: re.Match[str]) -> str:
    """Return the character that an escape stands for, or "" if it is invalid."""
    if match["utf8"]:
        return bytes.fromhex(match["utf8"].replace("%", "")).decode(errors="ignore")
    if digits := match["byte"] or match["unicode"] or match["hex"]:
        return chr(int(digits, 16))
    if match["decimal"]:
        return chr(int(match["decimal"]))
    return "." if match["dot"] else match["sign"] or "\n"


def _classify_context(before: str, after: str) -> HostContext:
    if before.endswith("@"):
        return _classify_after_at_sign(before, after)
    if after.startswith("@"):
        return "mail"
    if before.endswith(("/", "/.")) and _FILE_PATH_RE.search(before):
        return "path"
    if before.endswith(".") and not before.endswith(".."):
        return "wildcard" if before[:-1].endswith(tuple("*+?)]}>%")) else "domain"
    return "host"


def _classify_after_at_sign(before: str, after: str) -> HostContext:
    if _MORE_USER_INFO_RE.match(after):
        return "mail"  # also as the user of a URL: smtp://ada@example.com:PASSWORD@HOST
    if _USER_INFO_RE.search(before):
        return "host"
    if _MAIL_USER_RE.search(before):
        return "mail"
    is_login = re.match(r"\.?(?:/|:\S)", after) or _PASSWORD_RE.search(before)
    return "login" if is_login or _SSH_RE.search(before) else "mail"

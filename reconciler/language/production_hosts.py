"""Find the values of a preview or an environment that may still lead to production. Pure.

This is the safety net behind `host_replacement.py`, so it is broad on purpose: it reads every
string of a spec, also of attributes that are added later, and reports any name in a domain of
production.
"""

from __future__ import annotations

import base64
import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import islice

import msgspec

from reconciler.language.host_replacement import is_at_or_below, registered_domain
from reconciler.language.hosts_in_text import DecodedText, HostInText, ScanBudget, ScanLimitError
from reconciler.language.spec import (
    EnvVar,
    FileBlock,
    LiteralTextPart,
    Route,
    ServiceSpec,
    Template,
    Workload,
)

MAX_HOST_WARNINGS = 50
"""The warnings of a deploy are part of its log entry."""
MAX_HOSTS_PER_WARNING = 5
MAX_SCAN_CHARS = 1_000_000
"""The work of one detector, in characters of ordinary text: twice the size of the largest deploy.
The leader scans for every plan, and whenever a source is shown.
"""
_LOOSE_MATCH_COST = 30

_IGNORED_FIELDS = frozenset(
    {
        "image",
        "name",
        "network",
        "preview_alias",
        "environment",
        "depends_on",
        "nodes",
        "registry_auth",
    }
)
"""Fields of a workload that name something in the cluster. Images are shared on purpose."""
_IGNORED_NESTED_FIELDS = frozenset({"to", "secret", "secrets", "tls_secret", "auth", "service"})
"""A backup's location is shared on purpose, and the others name secrets and services."""
_BASE64_RE = re.compile(
    r"(?<![A-Za-z0-9+/_-])[A-Za-z0-9+/_-]{12,}+(?:\r?\n[A-Za-z0-9+/]{2,}+(?![^=\r\n]))*+"
)


class ProductionHostDetector:
    """Finds production's hosts in texts.

    `own_domain` holds the hosts of the preview or environment. `raw_ports` are production's
    `listen` ports, which answer at any host of the cluster. All searches of a detector share
    one limit, MAX_SCAN_CHARS.
    """

    def __init__(self, hosts: Iterable[str], own_domain: str, raw_ports: Iterable[int]) -> None:
        self._hosts = frozenset(hosts) - {"*", "localhost", "127.0.0.1"}
        self._budget = ScanBudget(MAX_SCAN_CHARS)
        self._own_domain = own_domain
        self._raw_ports = frozenset(raw_ports)
        # The siblings of `staging.example.com` count too: production may run in another cluster.
        self._domains = frozenset(map(registered_domain, (*self._hosts, own_domain))) - {""}
        self._top_level_domains = {domain.rpartition(".")[2] for domain in self._domains}
        self._loose_patterns = [
            (domain, domain.partition(".")[0], _compile_loose_pattern(domain))
            for domain in sorted(self._domains)
            if "." in domain and not domain[-1].isdigit()
        ]

    def find(self, text: str) -> list[str]:
        """Return the hosts of production in a text, also in its base64 parts, sorted.

        Raises ScanLimitError if the text exceeds the remaining limit.
        """
        hosts = set(self._find_in_text(text)) if text else set()
        if decoded := "\n".join(map(_decode_base64, _BASE64_RE.findall(text))):
            hosts.update(self._find_in_text(decoded))
        return sorted(hosts)

    def _find_in_text(self, text: str) -> Iterator[str]:
        decoded = DecodedText(text, self._budget)
        unexplained = []
        copied = 0
        for found in decoded.find_hosts(self._top_level_domains):
            host = self._describe(found)
            if host:
                yield host
            if host or found.context == "mail" or self._is_own(found.host):
                unexplained.append(decoded.plain[copied : found.start])
                copied = found.end
        rest = "\n".join((*unexplained, decoded.plain[copied:])).lower()
        for domain, label, pattern in self._loose_patterns:
            if self._has_loose_match(rest, label, pattern):
                yield domain

    def _has_loose_match(self, text: str, label: str, pattern: re.Pattern[str]) -> bool:
        """Try the pattern only at its first label, or at the option letter before it."""
        self._budget.spend(len(text) // 100)
        start = -1
        while (start := text.find(label, start + 1)) >= 0:
            self._budget.spend(_LOOSE_MATCH_COST)
            if pattern.match(text, start) or pattern.match(text, max(0, start - 1)):
                return True
        return False

    def _is_own(self, host: str) -> bool:
        return is_at_or_below(host, self._own_domain) and host not in self._hosts

    def _describe(self, found: HostInText) -> str:
        """Return a host as a warning names it, or "" if it does not lead to production."""
        if found.context == "mail":
            return ""
        if self._is_own(found.host):
            is_raw_port = found.port in self._raw_ports
            return f"the raw port {found.host}:{found.port}" if is_raw_port else ""
        return found.host if registered_domain(found.host) in self._domains else ""

    def describe_remaining_hosts(self, specs: Iterable[Workload]) -> dict[str, str]:
        """Return a warning for each value that names a host of production, with that value's place.

        No value is quoted. Short values are scanned first, and one more warning names those that
        exceed the limit.
        """
        values = [
            (f"{field} of {spec.name}", text)
            for spec in specs
            for field, text in _iter_workload_texts(spec)
        ]
        hosts_by_text: dict[str, list[str]] = {}
        for text in sorted(dict.fromkeys(text for _, text in values), key=len):
            with suppress(ScanLimitError):
                hosts_by_text[text] = self.find(text)
        warnings = {
            f"{place} may lead to production: it names {_join_names(hosts)}; "
            "if that is not intended, set the host through a variable": place
            for place, text in values
            if (hosts := hosts_by_text.get(text))
        }
        shown = dict(islice(warnings.items(), MAX_HOST_WARNINGS))
        if omitted := len(warnings) - len(shown):
            shown[f"{omitted} more values may lead to production"] = f"{omitted} more values"
        return shown | describe_unscanned(
            [place for place, text in values if text not in hosts_by_text]
        )


def describe_unscanned(places: Sequence[str]) -> dict[str, str]:
    """Return one warning for any values that exceeded the limit of the scan, with their places."""
    if not places:
        return {}
    names = _join_names(places)
    return {
        f"{names} may lead to production: not scanned for production's hosts, because "
        "the values exceed the limit of the scan; check them yourself": names
    }


def _compile_loose_pattern(domain: str) -> re.Pattern[str]:
    """Match a domain in a spelling that is not one name: `example.(org|com)`, `-hexample.com`."""
    first, *labels = map(re.escape, domain.split("."))
    separator = r"[^\w\n]{0,6}\.(?:[^\w\s]{1,6}(?:\w{1,20}[|,]){0,9})?"
    return re.compile(
        rf"(?:(?<![a-z0-9-])|(?<=(?<![a-z0-9])-)[a-z]?){first}"
        + "".join(separator + label for label in labels)
        + r"(?![a-z0-9-]|\.[a-z0-9])"
    )


def _decode_base64(text: str) -> str:
    """Decode standard or URL-safe base64. Bytes that are not ASCII become separators."""
    digits = "".join(text.split()).replace("-", "+").replace("_", "/")
    digits = digits[:-1] if len(digits) % 4 == 1 else digits
    return base64.b64decode(digits + "==").decode("ascii", errors="replace")


def _join_names(names: Sequence[str]) -> str:
    omitted = len(names) - MAX_HOSTS_PER_WARNING
    shown = ", ".join(name[:253] for name in names[:MAX_HOSTS_PER_WARNING])
    return f"{shown} and {omitted} more" if omitted > 0 else shown


def _template_as_text(template: Template) -> str:
    """Return a template's text, with braces in place of each secret and address."""
    return "".join(part.text if isinstance(part, LiteralTextPart) else "{}" for part in template)


def _iter_workload_texts(spec: Workload) -> Iterator[tuple[str, str]]:
    """Yield each text of a workload, with the name of its place in the manifest."""
    for variable in spec.env:
        if variable.key != "MILL_BRANCH":
            yield f"env {variable.key}", _template_as_text(variable.value)
    for file in spec.files:
        binary_text = file.data.replace(b"\0", b"").decode("latin-1")  # may be UTF-16
        yield f"file {file.path}", _template_as_text(file.content) + binary_text
    for argument in spec.build.args if spec.build else ():
        yield f"build argument {argument.name}", argument.value
    for route in spec.routes if isinstance(spec, ServiceSpec) else ():
        for field in sorted({*route.__struct_fields__} - _IGNORED_NESTED_FIELDS - {"host"}):
            if text := _collect_text(getattr(route, field)):
                yield f"{field} in route {route.host}{route.path}", text
    for field in spec.__struct_fields__:
        if field not in _IGNORED_FIELDS and field != "build":
            yield field, _collect_text(getattr(spec, field))


def _collect_text(value: object) -> str:
    """Join all strings in a value, except in the blocks that are reported by name."""
    match value:
        case str():
            return value
        case EnvVar() | FileBlock() | Route():
            return ""
        case tuple():
            return " ".join(filter(None, map(_collect_text, value)))
        case msgspec.Struct():
            fields = (
                name for name in value.__struct_fields__ if name not in _IGNORED_NESTED_FIELDS
            )
            return _collect_text(tuple(getattr(value, name) for name in fields))
        case _:
            return ""

"""Replace production's hosts in the text of a preview or an environment. Pure.

A name is replaced only if its counterpart is certain. `production_hosts.py` reports the others.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from itertools import takewhile

from reconciler.language.hosts_in_text import DecodedText, HostInText
from reconciler.language.routes import parse_redirect_target
from reconciler.language.spec import Manifest

_PUBLIC_SECOND_LEVEL_LABELS = frozenset({"ac", "co", "com", "edu", "gov", "ne", "net", "or", "org"})


def is_at_or_below(host: str, domain: str) -> bool:
    return f".{host}".endswith(f".{domain}")


def registered_domain(host: str) -> str:
    """Guess the domain that a host's owner has registered: `example.com` or `example.co.uk`."""
    labels = host.removeprefix("*.").split(".")
    if labels[-1].isdigit():  # an IP address
        return host
    is_public = (
        len(labels) > 2 and len(labels[-1]) == 2 and labels[-2] in _PUBLIC_SECOND_LEVEL_LABELS
    )
    return ".".join(labels[-3 if is_public else -2 :])


def common_domain(hosts: Iterable[str]) -> str:
    """Return the labels at the end of all hosts that are equal, and not a wildcard."""
    columns = map(set, zip(*(host.split(".")[::-1] for host in hosts), strict=False))
    shared = takewhile(lambda labels: len(labels) == 1 and "*" not in labels, columns)
    return ".".join(reversed([labels.pop() for labels in shared]))


class HostReplacer:
    """Replaces the hosts of a manifest in texts. `hosts` maps each served host to its new name."""

    def __init__(self, manifest: Manifest, hosts: Mapping[str, str]) -> None:
        self._new_hosts = frozenset(hosts.values())
        self._hosts = {
            old.removeprefix("*."): new.removeprefix("*.")
            for old, new in hosts.items()
            if old.startswith("*.") and new.startswith("*.")
        }
        served = {old: new for old, new in hosts.items() if old != "*"}
        served |= _map_redirecting_hosts(manifest, served)
        self._hosts |= served
        self._top_level_domains = {host.rpartition(".")[2] for host in served}
        self._new_hosts_by_domain: dict[str, dict[str, str]] = {}
        for old, new in served.items():
            domain = old.removeprefix("*.") if old != new else ""
            while is_at_or_below(domain, registered_domain(old)):
                self._new_hosts_by_domain.setdefault(domain, {})[old] = new
                domain = domain.partition(".")[2]

    def replace(self, text: str, *, is_command: bool = False) -> str:
        """Return the text with the new hosts, escaped like the old ones.

        In a command, a path such as `/srv/example.com` names a file of the shared image, and a host
        such as `localhost` or `127.0.0.1` the container itself, so both are unchanged.
        """
        if not self._top_level_domains:
            return text
        decoded = DecodedText(text)
        parts = []
        copied = 0
        for found in decoded.find_hosts(self._top_level_domains):
            is_local = found.context == "path" or "." not in found.host or found.host[-1].isdigit()
            if (host := self._find_new_host(found)) and not (is_command and is_local):
                parts.append(text[copied : decoded.raw_offset(found.start)])
                parts.append(decoded.spell_like(found, host))
                copied = decoded.raw_offset(found.end)
        return "".join(parts) + text[copied:]

    def _find_new_host(self, found: HostInText) -> str:
        """Return the name that replaces a host, or "" to keep it."""
        if found.context in ("mail", "login") or found.host in self._new_hosts:
            return ""
        if found.context in ("host", "path"):
            return self._hosts.get(found.host, "")
        # A cookie domain or a wildcard has to cover the new name of each host that it covered.
        covered = self._new_hosts_by_domain.get(found.host, {})
        domain = common_domain(covered.values())
        if found.context == "wildcard" and _is_missed_by_wildcard(found.host, domain, covered):
            return ""
        return domain


def _is_missed_by_wildcard(old_domain: str, new_domain: str, hosts: Mapping[str, str]) -> bool:
    """Return True if `*.NEW_DOMAIN` would not match the new name of a host below `old_domain`."""
    return old_domain not in hosts and new_domain in hosts.values()


def _map_redirecting_hosts(manifest: Manifest, served: Mapping[str, str]) -> dict[str, str]:
    """Map each host that only redirects to a served one, such as `www`, to that host's new name."""
    targets: dict[str, set[str]] = {}
    for route in (route for spec in manifest.services for route in spec.routes):
        target = parse_redirect_target(route.redirect) if route.redirect else None
        keeps_path = target is not None and target.path in ("", "/") and route.path == "/"
        targets.setdefault(route.host, set()).add(target.host if target and keeps_path else "")
    aliases: dict[str, str] = {}
    for host in targets.keys() - served.keys() - {"*"}:
        if destination := _follow_redirects(host, targets, served):
            aliases[host] = served[destination]
    return aliases


def _follow_redirects(host: str, targets: Mapping[str, set[str]], served: Collection[str]) -> str:
    visited = set()
    while host not in served:
        if host in visited or len(targets.get(host, ())) != 1:
            return ""
        visited.add(host)
        (host,) = targets[host]
    return host

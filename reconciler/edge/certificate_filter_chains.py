"""Assign TLS certificates to Envoy's filter chains. Pure."""

from __future__ import annotations

import zlib
from collections.abc import Iterable
from functools import lru_cache

from reconciler.ledger.certificate_cache import CertificateWithHosts

# Assign certificates to the filter chains of the TLS listeners.
#
# A dedicated chain is best, because changing it affects only connections to its own hosts. But each
# chain costs Envoy over 100 KB, and 0.1 ms per listener change. So with more than 64
# certificates they share chains, and Envoy picks the certificate that matches the host.

MAX_DEDICATED_CHAINS = 64

ChainAssignments = tuple[tuple[tuple[str, ...], tuple[str, ...]], ...]
"""For each filter chain, the secret names of its certificates and the hosts that they serve."""


def certificate_secret_name(site: CertificateWithHosts) -> str:
    """Return the name of the Envoy secret for a site's certificate."""
    return f"site:{site.name}"


def assign_certificates_to_filter_chains(sites: Iterable[CertificateWithHosts]) -> ChainAssignments:
    """Distribute HTTPS hosts and their certificates over the filter chains of Envoy's TLS
    listeners.

    The result does not depend on earlier assignments. Host `*` uses the default chain.
    """
    certified = [site for site in sites if site.certificate and set(site.hosts) != {"*"}]
    if len(certified) <= MAX_DEDICATED_CHAINS:
        return tuple(((certificate_secret_name(site),), _named_hosts(site)) for site in certified)
    groups: dict[str, CertificateGroup] = {}
    for site in certified:
        bucket = str(zlib.crc32(site.name.encode()) % MAX_DEDICATED_CHAINS)
        if bucket not in groups:
            groups[bucket] = CertificateGroup()
        if not groups[bucket].add_if_compatible(site):
            groups[site.name + "/"] = separate = CertificateGroup()
            separate.add_if_compatible(site)
    return tuple(
        (tuple(group.certificates), tuple(group.hosts)) for _, group in sorted(groups.items())
    )


class CertificateGroup:
    """A group of TLS certificates that can share one Envoy filter chain, because none matches
    another's host.
    """

    def __init__(self, names: Iterable[str] = ()) -> None:
        self.certificates: list[str] = []
        self.hosts: list[str] = []
        self._names = set(names)
        self._host_matches: set[str] = set()

    def add_if_compatible(self, site: CertificateWithHosts) -> bool:
        """Add the site unless its certificate conflicts with the group's. Return True if added."""
        hosts = _named_hosts(site)
        names = _certificate_names(site)
        matches = _matching_names(hosts)
        if not (self._names.isdisjoint(matches) and self._host_matches.isdisjoint(names)):
            return False
        self.certificates.append(certificate_secret_name(site))
        self.hosts += hosts
        self._names.update(names)
        self._host_matches.update(matches)
        return True


def find_default_certificate(sites: Iterable[CertificateWithHosts]) -> CertificateWithHosts | None:
    """Return the HTTPS site whose certificate Envoy serves by default, or None to use the cluster's
    certificate.
    """
    return next((site for site in sites if site.certificate and "*" in site.hosts), None)


def _named_hosts(site: CertificateWithHosts) -> tuple[str, ...]:
    return tuple(host for host in site.hosts if host != "*") if "*" in site.hosts else site.hosts


def _certificate_names(site: CertificateWithHosts) -> tuple[str, ...]:
    return site.certificate.names if site.certificate else ()


@lru_cache(4096)
def _matching_names(hosts: tuple[str, ...]) -> list[str]:
    """Return the certificate names that would match any of these hosts (RFC 6125, 6.4.3)."""
    return [name for host in hosts for name in (host, "*." + host.partition(".")[2])]

"""Decrypt host certificates from the current state.

Certificates come from users' secrets or from ACME. They are used by the node's edge and for expiry
warnings, and are only kept in memory.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import product

import msgspec

from reconciler.errors import MillError
from reconciler.fsm.certificate_hosts import (
    certificate_secret_names,
    hosts_by_tls_secret,
    hosts_needing_acme_certificate,
    live_service_specs,
)
from reconciler.fsm.secret_encryption import decrypt_secret_value
from reconciler.fsm.state import State
from reconciler.fsm.state_differences import find_changed_services
from reconciler.fsm.state_records import CertificateRecord, EncryptedText, Secret, SecretVersion
from reconciler.pki.pem import EXPIRY_WARNING_MS, HostCertificate, parse_host_certificate
from reconciler.util.containment import describe_error

DAY_MS = 24 * 3600 * 1000
ACME_NAME_PREFIX = "ordered:"
"""Prefixed to the host to name an ACME site. Cannot collide with a secret's name, which has no
colon.
"""
_MAX_VERSION_PAIRS = 100
"""Limit on the certificate and key version pairs to try: far more than a renewal leaves behind."""


class CertificateWithHosts(msgspec.Struct, frozen=True, cache_hash=True, gc=False):
    """A group of host names and the TLS certificate that the edge proxy serves for them.

    `name` is the routes' `tls_secret`. If `certificate` is None, the cluster's internal certificate
    is served. `rejection_reason` says why the newest version is not served. `is_acme` marks a
    certificate that the cluster ordered for a single host; `name` is then not a secret.
    """

    name: str
    hosts: tuple[str, ...]
    certificate: HostCertificate | None
    rejection_reason: str = ""
    is_acme: bool = False


class HostCertificateCache:
    """A cache of the TLS certificates for routes' host names, decrypted with the cluster key once
    per version.
    """

    def __init__(self, cluster_key: bytes) -> None:
        self._key = cluster_key
        self._last_state: State | None = None
        self._sites: tuple[CertificateWithHosts, ...] = ()
        self._cache: dict[object, CertificateWithHosts] = {}
        self._rejections: dict[HostCertificate, str] = {}

    def reject(self, certificate: HostCertificate, reason: str) -> None:
        """Stop offering a certificate that this node's edge cannot serve."""
        self._rejections[certificate] = reason
        self._cache = {
            k: site for k, site in self._cache.items() if site.certificate != certificate
        }
        self._last_state = None

    def list_certificates_with_hosts(self, state: State) -> tuple[CertificateWithHosts, ...]:
        """Return each TLS certificate in the cluster state, together with the hosts that it is
        served for.

        Certificates from secrets come first, then those from ACME.
        """
        last_state = self._last_state
        if (
            last_state is None
            or last_state.secrets is not state.secrets
            or last_state.ui_settings is not state.ui_settings
            or last_state.certificates is not state.certificates
            or last_state.acme is not state.acme
            or _have_live_routes_changed(last_state, state)
        ):
            old_cache = self._cache
            self._cache = {}
            self._sites = tuple(
                self._secret_site(state, name, hosts, old_cache)
                for name, hosts in hosts_by_tls_secret(live_service_specs(state)).items()
            ) + tuple(self._acme_sites(state, old_cache))
        self._last_state = state
        return self._sites

    def _secret_site(
        self,
        state: State,
        name: str,
        hosts: tuple[str, ...],
        old_cache: dict[object, CertificateWithHosts],
    ) -> CertificateWithHosts:
        secrets = tuple(
            state.secrets[secret_name]
            for secret_name in certificate_secret_names(state.secrets, name)
        )
        key = (
            name,
            hosts,
            tuple((s.name, s.versions[-1].version, s.versions[-1].nonce) for s in secrets),
        )
        site = old_cache.get(key) or self._choose_version(name, hosts, secrets)
        self._cache[key] = site
        return site

    def _acme_sites(
        self, state: State, old_cache: dict[object, CertificateWithHosts]
    ) -> Iterator[CertificateWithHosts]:
        if not state.certificates:
            return
        for host in hosts_needing_acme_certificate(state):
            record = state.certificates.get(host)
            if record is None or record.pair is None:
                continue
            key = (host, record.pair.nonce)
            site = old_cache.get(key) or self._load_acme_site(host, record, record.pair)
            self._cache[key] = site
            yield site

    def _load_acme_site(
        self, host: str, record: CertificateRecord, pair: EncryptedText
    ) -> CertificateWithHosts:
        name = f"{ACME_NAME_PREFIX}{host}"
        try:
            chain, key_pem = self._decrypt_pair(host, pair)
        except (MillError, ValueError) as error:
            return CertificateWithHosts(name, (host,), None, describe_error(error), is_acme=True)
        certificate = HostCertificate(chain, key_pem, (host,), record.begins_ms, record.ends_ms)
        reason = self._rejections.get(certificate, "")
        return CertificateWithHosts(name, (host,), None if reason else certificate, reason, True)

    def _decrypt_pair(self, host: str, pair: EncryptedText) -> tuple[bytes, bytes]:
        """Return the chain and key without parsing them. They were validated when issued, and
        parsing 1,000 is slow.
        """
        text = decrypt_secret_value(self._key, host, pair).encode()
        key_start = text.index(b"-----BEGIN PRIVATE KEY")
        return text[:key_start], text[key_start:]

    def _choose_version(
        self, name: str, hosts: tuple[str, ...], secrets: tuple[Secret, ...]
    ) -> CertificateWithHosts:
        """Return the site with the newest secret versions that form a valid certificate and key
        pair.

        The two secrets are set one after the other, and a pasted value may be wrong, so the
        previous pair is served meanwhile. The state keeps old versions, so all nodes choose the
        same pair, even after a restart.
        """
        if not secrets:
            return CertificateWithHosts(name, hosts, None, f"secret {name}.crt not found")
        rejection = ""
        versions = [tuple(reversed(secret.versions)) for secret in secrets]
        for attempt, chosen in enumerate(product(*versions)):
            if attempt == _MAX_VERSION_PAIRS:
                break
            try:
                certificate = self._decrypt_and_parse(secrets, chosen)
            except Exception as error:  # noqa: BLE001  # a stored value must not stop the edge
                rejection = rejection or describe_error(error)
                continue
            problem = self._rejections.get(certificate) or _find_initial_problem(
                certificate, hosts, max(version.at_ms for version in chosen)
            )
            if not problem:
                return CertificateWithHosts(name, hosts, certificate, rejection)
            rejection = rejection or f"{_describe_secrets(secrets)}: {problem}"
        return CertificateWithHosts(name, hosts, None, rejection)

    def _decrypt_and_parse(
        self, secrets: tuple[Secret, ...], versions: tuple[SecretVersion, ...]
    ) -> HostCertificate:
        texts = [
            decrypt_secret_value(self._key, secret.name, version)
            for secret, version in zip(secrets, versions, strict=True)
        ]
        return parse_host_certificate("\n".join(texts), _describe_secrets(secrets))


def _have_live_routes_changed(before: State, after: State) -> bool:
    for name in find_changed_services(before, after):
        old = before.live_spec(name)
        new = after.live_spec(name)
        if (old.routes if old else ()) != (new.routes if new else ()):
            return True
    return False


def host_certificate_warnings(site: CertificateWithHosts, now_ms: int) -> Iterator[str]:
    """Yield warnings about the TLS certificate of a group of hosts, such as that it is missing or
    expires soon.
    """
    hosts = ", ".join(site.hosts[:3]) + (" …" if len(site.hosts) > 3 else "")
    certificate = site.certificate
    if certificate is None:
        yield (
            f"{hosts}: serving the cluster's internal certificate, which clients do not trust: "
            f"{site.rejection_reason}"
        )
        return
    if site.rejection_reason:
        yield f"{hosts}: still serving the last valid certificate and key: {site.rejection_reason}"
    yield from certificate_warnings(certificate, site.name, site.hosts, now_ms)


def certificate_warnings(
    certificate: HostCertificate, name: str, hosts: tuple[str, ...], now_ms: int
) -> Iterator[str]:
    """Yield warnings about certificate problems that affect clients now or soon."""
    uncovered = [host for host in hosts if not certificate.is_valid_for_host(host)]
    if uncovered:
        yield (
            f"certificate {name} does not cover {', '.join(uncovered)}: it is valid for "
            f"{', '.join(certificate.names) or 'no host'}"
        )
    if certificate.missing_issuer:
        yield (
            f"certificate {name} is missing its intermediate certificate "
            f"({certificate.missing_issuer}), so "
            "many clients reject it: set the full chain (usually fullchain.pem)"
        )
    remaining_ms = certificate.not_after_ms - now_ms
    if now_ms < certificate.not_before_ms:
        yield f"certificate {name} is not valid yet: check this machine's clock, or wait"
    elif remaining_ms <= 0:
        yield (
            f"certificate {name} for {', '.join(hosts)} has expired: renew it and update its "
            "secrets"
        )
    elif remaining_ms < EXPIRY_WARNING_MS:
        yield (
            f"certificate {name} for {', '.join(hosts)} expires in {remaining_ms // DAY_MS} days: "
            "renew it"
        )
    elif 0 < certificate.issuer_not_after_ms < now_ms + EXPIRY_WARNING_MS:
        days = (certificate.issuer_not_after_ms - now_ms) // DAY_MS
        yield (
            f"the intermediate certificate of {name} "
            f"{'has expired' if days < 0 else f'expires in {days} days'}: set a new chain"
        )


def _find_initial_problem(certificate: HostCertificate, hosts: tuple[str, ...], set_ms: int) -> str:
    """Return why the certificate was already unusable when it was set, or "" if it was usable.

    Uses the time it was set rather than the current time, so that the choice of version is stable.
    """
    if certificate.not_after_ms <= set_ms:
        return "the certificate had already expired when it was set"
    if not any(certificate.is_valid_for_host(host) for host in hosts):
        return (
            f"the certificate is for other hosts ({', '.join(certificate.names) or 'none listed'})"
        )
    return ""


def _describe_secrets(secrets: tuple[Secret, ...]) -> str:
    return "secret " + " and ".join(secret.name for secret in secrets)

"""The cluster's internal CA and the certificates it issues to nodes and edges.

The same identities secure Raft, the agents and the API. They are not meant for the public web. All
keys are P-256 (RFC 5480); validity and names follow RFC 5280.
"""

from __future__ import annotations

import datetime
import hashlib
import ipaddress
import os
from collections.abc import Callable
from functools import lru_cache
from pathlib import Path

import msgspec
from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from reconciler.errors import MillError
from reconciler.util.clock_jumps import unconfirmed_jump_ms
from reconciler.util.files import write_private_file

CA_VALIDITY_DAYS = 3650
IDENTITY_VALIDITY_DAYS = 365
MAX_CSR_BYTES = 16 << 10
LOOPBACK = "127.0.0.1"
CLOCK_SKEW = datetime.timedelta(hours=1)
"""Certificates are backdated by this much, for nodes whose clocks are behind."""
_KEY_PEM_HEADER = b"-----BEGIN PRIVATE KEY-----"


class CertificateError(MillError):
    """A certificate is missing, unreadable or does not match its key."""

    problem_type = "certificate-error"


class CsrRejectedError(CertificateError):
    """A certificate signing request (PKCS #10, RFC 2986) is invalid and was not signed."""

    problem_type = "request-refused"
    status = 422


class ClusterCa(msgspec.Struct, frozen=True):
    """The cluster CA's certificate and key, in PEM. The key allows impersonating any node."""

    cert_pem: bytes
    key_pem: bytes

    def __repr__(self) -> str:
        return f"Authority({certificate_fingerprint(self.cert_pem)}, key=***)"


class TlsIdentity(msgspec.Struct, frozen=True):
    """A certificate with its key and the CA that signed it, all in PEM."""

    cert_pem: bytes
    key_pem: bytes
    ca_pem: bytes

    def __repr__(self) -> str:
        return f"Identity({certificate_fingerprint(self.cert_pem)}, key=***)"


def create_ca() -> ClusterCa:
    """Create a new cluster CA, valid for ten years."""
    key = ec.generate_private_key(ec.SECP256R1())
    # The name includes part of the key id, so that two clusters' CAs never share a name.
    key_id = x509.SubjectKeyIdentifier.from_public_key(key.public_key())
    name = x509.Name(
        [x509.NameAttribute(NameOID.COMMON_NAME, f"mill cluster CA {key_id.digest.hex()[:16]}")]
    )
    cert = (
        _certificate_builder(name, name, key.public_key(), CA_VALIDITY_DAYS)
        .add_extension(x509.BasicConstraints(ca=True, path_length=0), critical=True)
        .add_extension(_key_usage(signs_certificates=True), critical=True)
        .add_extension(key_id, critical=False)
        .sign(key, hashes.SHA256())
    )
    return ClusterCa(_encode_cert(cert), _encode_key(key))


def issue_tls_identity(
    authority: ClusterCa,
    name: str,
    ips: tuple[str, ...] = (),
    *,
    names: tuple[str, ...] = (),
    days: float = IDENTITY_VALIDITY_DAYS,
) -> TlsIdentity:
    """Create a key and a server and client certificate for `name`.

    `name`, `names` and `ips` become subject alternative names. `days` is capped at the CA's expiry.
    """
    key = ec.generate_private_key(ec.SECP256R1())
    cert = _sign_certificate(authority, key.public_key(), name, ips, names, days)
    return TlsIdentity(cert, _encode_key(key), authority.cert_pem)


def create_key_and_csr(name: str, ips: tuple[str, ...] = ()) -> tuple[bytes, bytes]:
    """Return a new private key and a CSR for `name`, both in PEM.

    The key never leaves this node.
    """
    key_pem = _encode_key(ec.generate_private_key(ec.SECP256R1()))
    return key_pem, create_csr(key_pem, name, ips)


def create_csr(key_pem: bytes, name: str, ips: tuple[str, ...] = ()) -> bytes:
    """Return a PEM CSR for `name`, signed with an existing key."""
    alt_names: list[x509.GeneralName] = [x509.DNSName(name)]
    alt_names += [x509.IPAddress(ipaddress.ip_address(ip)) for ip in dict.fromkeys(ips)]
    csr = (
        x509.CertificateSigningRequestBuilder()
        .subject_name(x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)]))
        .add_extension(x509.SubjectAlternativeName(alt_names), critical=False)
        .sign(_load_key(key_pem, "the node's key"), hashes.SHA256())
    )
    return csr.public_bytes(serialization.Encoding.PEM)


def sign_csr(
    authority: ClusterCa,
    csr_pem: bytes,
    name: str,
    ips: tuple[str, ...],
    days: float = IDENTITY_VALIDITY_DAYS,
) -> bytes:
    """Sign the CSR of node `name` and return the certificate in PEM.

    The signer chooses the names: `name`, `ips`, localhost and the loopback address. Raises
    CsrRejectedError if the CSR is not signed with its own key or is for another name.
    """
    request = _parse_csr(csr_pem)
    requested_names = [str(part.value) for part in request.subject]
    try:
        extension = request.extensions.get_extension_for_class(x509.SubjectAlternativeName)
        requested_names += extension.value.get_values_for_type(x509.DNSName)
    except x509.ExtensionNotFound:
        pass
    except ValueError as error:
        raise CsrRejectedError(
            "cannot issue a node certificate: cannot parse the certificate request"
        ) from error
    if set(requested_names) != {name}:
        names_text = ", ".join(sorted(set(requested_names)))[:200]
        raise CsrRejectedError(
            f"the certificate request is for {names_text or 'no name'}, not for {name}",
            hint="request a certificate for the node's own name only",
        )
    key = request.public_key()
    assert isinstance(key, ec.EllipticCurvePublicKey), "as it was read"
    return _sign_certificate(authority, key, name, (*ips, LOOPBACK), ("localhost",), days)


class CsrSigner:
    """Signs CSRs with a CA supplied by the caller, for a validity of `days`."""

    def __init__(self, days: float = IDENTITY_VALIDITY_DAYS) -> None:
        self._days = days

    def key_fingerprint(self, csr_pem: bytes) -> str:
        """Return the hex SHA-256 of the CSR's public key. Raises CsrRejectedError if the CSR is
        invalid.
        """
        return public_key_sha256(csr_pem)

    def sign(
        self, ca_pem: bytes, ca_key_pem: bytes, csr_pem: bytes, name: str, ips: tuple[str, ...]
    ) -> bytes:
        """Sign a node's CSR with the given CA and return the certificate in PEM."""
        return sign_csr(ClusterCa(ca_pem, ca_key_pem), csr_pem, name, ips, self._days)


def public_key_sha256(pem: bytes) -> str:
    """Return the hex SHA-256 of the public key (DER SubjectPublicKeyInfo) in a CSR
    or certificate.
    """
    if b"-----BEGIN CERTIFICATE-----" in pem:
        key = x509.load_pem_x509_certificate(pem).public_key()
    else:
        key = _parse_csr(pem).public_key()
    der = key.public_bytes(
        serialization.Encoding.DER, serialization.PublicFormat.SubjectPublicKeyInfo
    )
    return hashlib.sha256(der).hexdigest()


def certificate_fingerprint(cert_pem: bytes) -> str:
    """Return the hex SHA-256 of the certificate's DER encoding, as used in join tokens."""
    return x509.load_pem_x509_certificate(cert_pem).fingerprint(hashes.SHA256()).hex()


def certificate_dns_names(cert_pem: bytes) -> tuple[str, ...]:
    """Return the DNS subject alternative names of a node certificate."""
    names = x509.load_pem_x509_certificate(cert_pem).extensions.get_extension_for_class(
        x509.SubjectAlternativeName
    )
    return tuple(names.value.get_values_for_type(x509.DNSName))


def certificate_ip_addresses(cert_pem: bytes) -> tuple[str, ...]:
    """Return the IP addresses for which a node certificate is valid."""
    names = x509.load_pem_x509_certificate(cert_pem).extensions.get_extension_for_class(
        x509.SubjectAlternativeName
    )
    return tuple(map(str, names.value.get_values_for_type(x509.IPAddress)))


def certificate_expiry_time(cert_pem: bytes) -> datetime.datetime:
    """Return the certificate's expiry time in UTC."""
    return x509.load_pem_x509_certificate(cert_pem).not_valid_after_utc


def write_ca(directory: Path, authority: ClusterCa) -> None:
    """Write the CA to `ca.pem` and `ca-key.pem` in `directory` (mode 0700, files 0600)."""
    write_private_file(directory / "ca-key.pem", authority.key_pem)
    write_private_file(directory / "ca.pem", authority.cert_pem)


def load_ca(directory: Path) -> ClusterCa:
    """Load the cluster CA's certificate and key from `directory`, and check that they match."""
    authority = ClusterCa(
        _read_pem_file(directory / "ca.pem"), _read_pem_file(directory / "ca-key.pem")
    )
    _check_key_matches(authority.cert_pem, authority.key_pem, directory)
    return authority


def write_identity(directory: Path, identity: TlsIdentity) -> None:
    """Write a node's TLS certificate, private key and CA certificate to `directory` (mode 0700,
    files 0600).

    `cert.pem` contains the certificate and the key, `key.pem` is a symlink to it, and `ca.pem` is
    the CA. Certificate and key share a file because they are replaced while the node runs: with two
    files, a power failure could leave a mismatched pair.
    """
    write_private_file(directory / "ca.pem", identity.ca_pem)
    write_private_file(directory / "cert.pem", identity.cert_pem + identity.key_pem)
    if not (directory / "key.pem").is_symlink():
        temp_link = directory / f".key.pem.{os.getpid()}"
        temp_link.unlink(missing_ok=True)
        temp_link.symlink_to("cert.pem")
        temp_link.replace(directory / "key.pem")


def load_identity(directory: Path) -> TlsIdentity:
    """Load a node's TLS certificate, private key and CA certificate from `directory`, and check
    that the key matches.
    """
    combined_pem = _read_pem_file(directory / "cert.pem")
    cert, marker, key = combined_pem.partition(_KEY_PEM_HEADER)
    key = marker + key if marker else _read_pem_file(directory / "key.pem")
    identity = TlsIdentity(cert, key, _read_pem_file(directory / "ca.pem"))
    _check_key_matches(identity.cert_pem, identity.key_pem, directory)
    return identity


def _sign_certificate(
    authority: ClusterCa,
    key: ec.EllipticCurvePublicKey,
    name: str,
    ips: tuple[str, ...],
    names: tuple[str, ...],
    days: float,
) -> bytes:
    """Sign a server and client certificate that expires no later than the CA."""
    ca = x509.load_pem_x509_certificate(authority.cert_pem)
    ca_key = _load_key(authority.key_pem, "the CA key")
    alternatives: list[x509.GeneralName] = [
        x509.DNSName(dns) for dns in dict.fromkeys((name, *names))
    ]
    alternatives += [x509.IPAddress(ipaddress.ip_address(ip)) for ip in dict.fromkeys(ips)]
    subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name[:64])])
    remaining = ca.not_valid_after_utc - datetime.datetime.now(datetime.UTC)
    life_days = min(days, remaining / datetime.timedelta(days=1))
    cert = (
        _certificate_builder(subject, ca.subject, key, life_days)
        .add_extension(x509.SubjectAlternativeName(alternatives), critical=False)
        .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
        .add_extension(_key_usage(signs_certificates=False), critical=True)
        .add_extension(
            x509.ExtendedKeyUsage(
                [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
            ),
            critical=False,
        )
        .add_extension(x509.SubjectKeyIdentifier.from_public_key(key), critical=False)
        .add_extension(
            x509.AuthorityKeyIdentifier.from_issuer_public_key(ca_key.public_key()), critical=False
        )
        .sign(ca_key, hashes.SHA256())
    )
    return _encode_cert(cert)


def _parse_csr(csr_pem: bytes) -> x509.CertificateSigningRequest:
    """Parse a CSR, and check that it is for a P-256 key and signed with that key."""
    if len(csr_pem) > MAX_CSR_BYTES:
        raise CsrRejectedError(
            f"the certificate request is too large: {len(csr_pem)} bytes",
            hint=f"send at most {MAX_CSR_BYTES} bytes",
        )
    try:
        request = x509.load_pem_x509_csr(csr_pem)
        key = request.public_key()
        signature_valid = request.is_signature_valid
    except (ValueError, UnsupportedAlgorithm, InvalidSignature) as error:
        raise CsrRejectedError(
            "cannot issue a node certificate: cannot parse the certificate request"
        ) from error
    if not isinstance(key, ec.EllipticCurvePublicKey) or not isinstance(key.curve, ec.SECP256R1):
        raise CsrRejectedError(
            "cannot issue a node certificate: the certificate request is not for a P-256 key"
        )
    if not signature_valid:
        raise CsrRejectedError(
            "cannot issue a node certificate: the certificate request is not "
            "signed with its own key"
        )
    return request


def _certificate_builder(
    subject: x509.Name, issuer: x509.Name, key: ec.EllipticCurvePublicKey, days: float
) -> x509.CertificateBuilder:
    now = datetime.datetime.now(datetime.UTC)
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key)
        .serial_number(x509.random_serial_number())
        # If the clock has just jumped ahead, the certificate must stay valid after its correction.
        .not_valid_before(now - CLOCK_SKEW - datetime.timedelta(milliseconds=unconfirmed_jump_ms()))
        .not_valid_after(now + datetime.timedelta(days=days))
    )


def _key_usage(*, signs_certificates: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not signs_certificates,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        key_cert_sign=signs_certificates,
        crl_sign=signs_certificates,
        encipher_only=False,
        decipher_only=False,
    )


def _encode_cert(cert: x509.Certificate) -> bytes:
    return cert.public_bytes(serialization.Encoding.PEM)


def _encode_key(key: ec.EllipticCurvePrivateKey) -> bytes:
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )


def _load_key(pem: bytes, source: str) -> ec.EllipticCurvePrivateKey:
    try:
        key = serialization.load_pem_private_key(pem, password=None)
    except ValueError as error:
        raise CertificateError(
            "cannot parse the private key of this node's TLS certificate", at=source
        ) from error
    if not isinstance(key, ec.EllipticCurvePrivateKey):
        raise CertificateError(
            "cannot load the node's TLS key: the private key is not a P-256 key", at=source
        )
    return key


def _read_pem_file(path: Path) -> bytes:
    try:
        return path.read_bytes()
    except OSError as error:
        raise CertificateError(
            f"cannot read the certificate file: {error.strerror}", at=str(path)
        ) from error


def _check_key_matches(cert_pem: bytes, key_pem: bytes, directory: Path) -> None:
    try:
        cert = x509.load_pem_x509_certificate(cert_pem)
    except ValueError as error:
        raise CertificateError(
            "cannot parse the certificate that this node uses for TLS with other nodes",
            at=str(directory),
        ) from error
    if cert.public_key() != _load_key(key_pem, str(directory)).public_key():
        raise CertificateError(
            "the certificate does not match its private key",
            at=str(directory),
            hint="delete the files in this directory; the node gets new ones when it starts",
        )


# Storage and renewal of a node's certificate.


def utc_now() -> datetime.datetime:
    """Return the current time in UTC."""
    return datetime.datetime.now(datetime.UTC)


class NodeIdentity:
    """Loads and renews a node's TLS certificate and key, which are stored on disk.

    Methods block briefly on file I/O.
    """

    def __init__(
        self, name: str, directory: Path, now: Callable[[], datetime.datetime] = utc_now
    ) -> None:
        self._name = name
        self._directory = directory
        self._now = now
        self._pending_key_pem = b""
        self.identity = load_identity(directory)

    def seconds_until_renewal(self) -> float:
        """Return the seconds until a third of the certificate's lifetime remains; negative if
        overdue.
        """
        not_before, not_after = _validity_period(self.identity.cert_pem)
        lifetime = min(not_after - not_before, datetime.timedelta(days=IDENTITY_VALIDITY_DAYS))
        return (not_after - lifetime / 3 - self._now()).total_seconds()

    @property
    def expires_ms(self) -> int:
        """The certificate's expiry time, in ms since the epoch."""
        return round(_validity_period(self.identity.cert_pem)[1].timestamp() * 1000)

    def is_not_yet_valid(self) -> bool:
        """Return True if the certificate was issued by a clock that was ahead of this one."""
        return self._now() < _validity_period(self.identity.cert_pem)[0] - CLOCK_SKEW

    def seconds_until_expiry(self) -> float:
        """Return the seconds until the certificate expires; negative if it has expired."""
        return (_validity_period(self.identity.cert_pem)[1] - self._now()).total_seconds()

    def create_renewal_csr(self) -> bytes:
        """Return a PEM CSR for a new key, which stays in memory until `install_certificate`."""
        self._pending_key_pem, csr_pem = create_key_and_csr(self._name)
        return csr_pem

    def install_certificate(self, certificate: bytes) -> tuple[bytes, bytes, bytes]:
        """Store the renewed certificate with the pending key, and return the CA, certificate and
        key in PEM.

        Raises CertificateError, and changes nothing, if the certificate does not match the request.
        """
        renewed = TlsIdentity(certificate, self._pending_key_pem, self.identity.ca_pem)
        _check_renewed_identity(renewed, self._name, self._now())
        write_identity(self._directory, renewed)
        self.identity = renewed
        return renewed.ca_pem, renewed.cert_pem, renewed.key_pem


@lru_cache(4)  # Every heartbeat reports the expiry.
def _validity_period(cert_pem: bytes) -> tuple[datetime.datetime, datetime.datetime]:
    cert = x509.load_pem_x509_certificate(cert_pem)
    return cert.not_valid_before_utc + CLOCK_SKEW, cert.not_valid_after_utc


def _check_renewed_identity(identity: TlsIdentity, name: str, now: datetime.datetime) -> None:
    """Validate a renewed identity before it is stored, since a wrong one would lock the
    node out.
    """
    try:
        cert = x509.load_pem_x509_certificate(identity.cert_pem)
        cert.verify_directly_issued_by(x509.load_pem_x509_certificate(identity.ca_pem))
        names = certificate_dns_names(identity.cert_pem)
    except Exception as error:  # cryptography raises many kinds
        raise CertificateError(
            "cannot renew the node's TLS certificate: the renewed certificate is not signed by the "
            "cluster's CA"
        ) from error
    csr_key = public_key_sha256(create_csr(identity.key_pem, name))
    if (
        public_key_sha256(identity.cert_pem) != csr_key
        or name not in names
        or cert.not_valid_after_utc <= now
    ):
        raise CertificateError(
            "cannot renew the node's TLS certificate: the renewed certificate "
            "does not match the request or has expired"
        )

"""Parse a host certificate and key from the PEM text that users put into secrets.

The chain may be in any order and include the root or unrelated certificates. Key and certificates
may be in one file or two, with any line endings or none. The chain is sorted for serving (RFC 8446,
4.4.2: each certificate certifies the one before it), and unusable input gets a specific error.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import NamedTuple

import msgspec
from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    PublicFormat,
    load_pem_private_key,
)
from cryptography.x509.oid import AuthorityInformationAccessOID, NameOID

from reconciler.pki.certificates import CertificateError

EXPIRY_WARNING_MS = 14 * 24 * 3600 * 1000
"""Warn this long before a certificate expires. Renewal normally happens a month before."""

_PEM_BLOCK_RE = re.compile(r"-----BEGIN ([A-Z0-9 ]+)-----(.*?)-----END \1-----", re.DOTALL)
_PEM_LINE_LENGTH = 64
_MIN_RSA_BITS = 2048
_SUPPORTED_CURVES = ("secp256r1", "secp384r1", "secp521r1")


class HostCertificate(msgspec.Struct, frozen=True):
    """An ordered certificate chain and its key, in PEM.

    `names` are the leaf's subject alternative names. `missing_issuer` names the intermediate
    certificate if it is missing from the chain.
    """

    chain_pem: bytes
    key_pem: bytes
    names: tuple[str, ...]
    not_before_ms: int
    not_after_ms: int
    missing_issuer: str = ""
    issuer_not_after_ms: int = 0
    """When the intermediate certificate that signed the leaf expires; 0 if there is none."""

    def __repr__(self) -> str:
        return f"HostCertificate({', '.join(self.names)}, key=***)"

    def is_valid_for_host(self, host: str) -> bool:
        """Return True if the certificate is valid for a route's host (RFC 6125, 6.4.3). The host
        `*` always matches.
        """
        wildcard = "*." + host.partition(".")[2]
        return host == "*" or any(name in (host, wildcard) for name in self.names)


class _PemBlock(NamedTuple):
    kind: str
    pem: bytes


def parse_host_certificate(text: str, source: str) -> HostCertificate:
    """Return the certificate in `text` that matches one of its keys, with its chain.

    `source` names the secrets in error messages. Raises CertificateError.
    """
    try:
        return _select_certificate(text, source)
    except CertificateError:
        raise
    except x509.DuplicateExtension as error:
        raise CertificateError(
            f"{source}: the certificate repeats the extension {error.oid.dotted_string}",
            hint="create it again with each extension only once; OpenSSL 1.1.1 repeats those of "
            "its configuration file that -addext also names",
        ) from error
    except Exception as error:  # cryptography parses lazily, and its errors have no common type
        raise CertificateError(
            f"{source}: cannot read the certificate ({type(error).__name__})",
            hint="order it again, with an RSA key of 2048 bits or more, or ECDSA P-256",
        ) from error


def _select_certificate(text: str, source: str) -> HostCertificate:
    blocks = _parse_blocks(text, source)
    certs = [_parse_certificate(item, source) for item in blocks if item.kind == "CERTIFICATE"]
    keys = [item for item in blocks if item.kind.endswith("PRIVATE KEY")]
    if not certs:
        has_csr = any(item.kind.endswith("CERTIFICATE REQUEST") for item in blocks)
        raise CertificateError(
            f"{source}: "
            + (
                "found a certificate signing request instead of a certificate"
                if has_csr
                else "no certificate found"
            ),
            hint="set the complete PEM file, starting at -----BEGIN CERTIFICATE-----; convert a "
            ".pfx or .p12 file with: openssl pkcs12 -nodes -in FILE",
        )
    if not keys:
        raise CertificateError(
            f"{source}: no private key found",
            hint="include the file that starts with -----BEGIN PRIVATE KEY-----",
        )
    for key in keys:
        public = _public_key(key, source)
        for item in certs:
            if _has_public_key(item, public):
                _reject_unusable_leaf(item, source)
                _reject_must_staple(item, source)
                return _build_chain(item, certs, key.pem)
    raise CertificateError(
        f"{source}: the private key does not match the certificate",
        hint="set the certificate and the key from the same order; a renewal "
        "often creates a new key",
    )


def _parse_blocks(text: str, source: str) -> list[_PemBlock]:
    """Split PEM text into blocks, rewrapped to the line length of RFC 7468."""
    if "\n" not in text.strip():
        text = text.replace("\\r", "").replace("\\n", "\n")  # escaped, as in JSON and .env files
    if text.count("-----BEGIN ") != len(_PEM_BLOCK_RE.findall(text)):
        raise CertificateError(
            f"{source}: the PEM data is truncated",
            hint="copy it again, including the -----END …----- line",
        )
    blocks = []
    for kind, body in _PEM_BLOCK_RE.findall(text):
        if "ENCRYPTED" in kind or "ENCRYPTED" in body:
            raise CertificateError(
                f"{source}: the private key has a passphrase",
                hint="remove the passphrase with: openssl pkey -in KEY -out PLAIN",
            )
        data = "".join(body.split())
        lines = (
            data[offset : offset + _PEM_LINE_LENGTH]
            for offset in range(0, len(data), _PEM_LINE_LENGTH)
        )
        normalized = "\n".join([f"-----BEGIN {kind}-----", *lines, f"-----END {kind}-----", ""])
        blocks.append(_PemBlock(kind, normalized.encode()))
    return blocks


def _parse_certificate(block: _PemBlock, source: str) -> x509.Certificate:
    try:
        return x509.load_pem_x509_certificate(block.pem)
    except ValueError as error:
        raise CertificateError(
            f"{source}: cannot parse the certificate", hint="copy the file again, unchanged"
        ) from error


def _public_key(block: _PemBlock, source: str) -> object:
    """Return the public key of a private key. Raises CertificateError if Envoy does not support its
    type.
    """
    try:
        key = load_pem_private_key(block.pem, None, unsafe_skip_rsa_key_validation=True)
    except (ValueError, TypeError, UnsupportedAlgorithm) as error:
        raise CertificateError(
            f"{source}: cannot parse the private key", hint="copy the file again, unchanged"
        ) from error
    is_supported_rsa = isinstance(key, rsa.RSAPrivateKey) and key.key_size >= _MIN_RSA_BITS
    is_supported_ec = (
        isinstance(key, ec.EllipticCurvePrivateKey) and key.curve.name in _SUPPORTED_CURVES
    )
    if not (is_supported_rsa or is_supported_ec):
        raise CertificateError(
            f"{source}: unsupported key type or size",
            hint="order the certificate with an RSA key of 2048 bits or more, or ECDSA P-256",
        )
    return key.public_key()


def _has_public_key(cert: x509.Certificate, public: object) -> bool:
    try:
        return cert.public_key() == public
    except ValueError, UnsupportedAlgorithm:  # an unrelated certificate in the same file
        return False


def _reject_unusable_leaf(leaf: x509.Certificate, source: str) -> None:
    """Reject what `cryptography` reads but Envoy's TLS library does not."""
    key = leaf.public_key()
    # The standard encoding has a named curve, or plain RSA instead of RSA-PSS.
    if key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo) not in (
        leaf.tbs_certificate_bytes
    ):
        is_rsa = isinstance(key, rsa.RSAPublicKey)
        raise CertificateError(
            f"{source}: unsupported key: "
            + ("it is an RSA-PSS key" if is_rsa else "its curve or point has an unusual encoding"),
            hint="create a new key and certificate with: openssl req -newkey "
            + (
                "rsa:2048"
                if is_rsa
                else "ec -pkeyopt ec_paramgen_curve:P-256 -pkeyopt ec_param_enc:named_curve"
            ),
        )
    if not _subject_alt_names(leaf) and not leaf.subject.get_attributes_for_oid(
        NameOID.COMMON_NAME
    ):
        raise CertificateError(
            f"{source}: the certificate names no host", hint="order it for the route's host"
        )
    usages = [item.value for item in leaf.extensions if isinstance(item.value, x509.KeyUsage)]
    if usages and isinstance(key, ec.EllipticCurvePublicKey) and not usages[0].digital_signature:
        raise CertificateError(
            f"{source}: the certificate does not allow its key to sign, which TLS requires",
            hint="order it with the key usage digitalSignature",
        )


def _reject_must_staple(leaf: x509.Certificate, source: str) -> None:
    """Reject a must-staple certificate (RFC 7633), which Envoy only accepts with an
    OCSP response.
    """
    try:
        features = leaf.extensions.get_extension_for_class(x509.TLSFeature).value
    except x509.ExtensionNotFound, ValueError:
        return
    if x509.TLSFeatureType.status_request in features:
        raise CertificateError(
            f"{source}: the certificate requires OCSP stapling, which is not supported",
            hint="order it without --must-staple",
        )


def _build_chain(
    leaf: x509.Certificate, pool: Iterable[x509.Certificate], key_pem: bytes
) -> HostCertificate:
    chain = [leaf]
    while (issuer := _find_issuer(chain[-1], pool)) is not None and issuer not in chain:
        chain.append(issuer)
    if len(chain) > 1 and chain[-1].issuer == chain[-1].subject:
        chain.pop()  # drop the root: clients either have it or do not trust it
    pem = b"".join(_encode_cert(cert) for cert in chain)
    return HostCertificate(
        pem,
        key_pem,
        _subject_alt_names(leaf),
        _to_ms(leaf.not_valid_before_utc.timestamp()),
        _to_ms(leaf.not_valid_after_utc.timestamp()),
        _intermediate_issuer_name(leaf) if issuer is None and len(chain) == 1 else "",
        _to_ms(chain[1].not_valid_after_utc.timestamp()) if len(chain) > 1 else 0,
    )


def _find_issuer(
    cert: x509.Certificate, pool: Iterable[x509.Certificate]
) -> x509.Certificate | None:
    for other in pool:
        if other.subject == cert.issuer:
            try:
                cert.verify_directly_issued_by(other)
            except ValueError, TypeError, InvalidSignature, UnsupportedAlgorithm:
                continue
            return other
    return None


def _intermediate_issuer_name(leaf: x509.Certificate) -> str:
    """Return the issuer's name if the certificate links to an issuer certificate, and "" otherwise.

    Public CAs never sign a host certificate directly with a root, but private CAs often do.
    """
    try:
        access_info = leaf.extensions.get_extension_for_class(x509.AuthorityInformationAccess).value
    except x509.ExtensionNotFound, ValueError:
        return ""
    has_issuer_url = any(
        description.access_method == AuthorityInformationAccessOID.CA_ISSUERS
        for description in access_info
    )
    return leaf.issuer.rfc4514_string() if has_issuer_url else ""


def _subject_alt_names(leaf: x509.Certificate) -> tuple[str, ...]:
    """Return the certificate's DNS names and IP addresses.

    The common name is obsolete (RFC 9525).
    """
    try:
        names = leaf.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    except x509.ExtensionNotFound, ValueError:
        return ()
    dns_names = [name.lower() for name in names.get_values_for_type(x509.DNSName)]
    return (*dns_names, *map(str, names.get_values_for_type(x509.IPAddress)))


def _encode_cert(cert: x509.Certificate) -> bytes:
    return cert.public_bytes(Encoding.PEM)


def _to_ms(seconds: float) -> int:
    return int(seconds * 1000)

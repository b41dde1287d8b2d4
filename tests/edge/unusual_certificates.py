from __future__ import annotations

import subprocess
from datetime import UTC, datetime, timedelta

from cryptography import x509
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa

from tests.edge.nodes import HOST


def create_with_openssl(*options: str) -> str:
    command = f"openssl req -x509 -nodes -subj /CN={HOST} -keyout - -out - -newkey".split()
    command += [*options, "-addext", f"subjectAltName=DNS:{HOST}"]
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout


def create_certificate(
    key: rsa.RSAPrivateKey | ec.EllipticCurvePrivateKey,
    values: list[x509.ExtensionType],
    subject: str = f"CN={HOST}",
    form: serialization.PrivateFormat = serialization.PrivateFormat.PKCS8,
) -> str:
    name, now = x509.Name.from_rfc4514_string(subject), datetime.now(UTC).replace(tzinfo=None)
    extensions = [x509.Extension(value.oid, False, value) for value in values]
    builder = x509.CertificateBuilder(
        name, name, key.public_key(), 1, now, now + timedelta(days=90), extensions
    )
    pem = builder.sign(key, hashes.SHA256()).public_bytes(serialization.Encoding.PEM)
    return (
        pem + key.private_bytes(serialization.Encoding.PEM, form, serialization.NoEncryption())
    ).decode()


NAMES = x509.SubjectAlternativeName([x509.DNSName(HOST)])
P256 = ("ec", "-pkeyopt", "ec_paramgen_curve:P-256")


def create_with_wrong_rsa_key() -> str:
    """Return a pair whose key has a wrong private part. mill skips that check, which is slow."""
    key = rsa.generate_private_key(65537, 2048)
    good = key.private_numbers()
    numbers = (good.p, good.q, good.d + 2, good.dmp1 + 2, good.dmq1, good.iqmp, good.public_numbers)
    wrong = rsa.RSAPrivateNumbers(*numbers).private_key(unsafe_skip_rsa_key_validation=True)
    pem = wrong.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    return create_certificate(key, [NAMES]).partition("-----BEGIN PRIVATE")[0] + pem.decode()

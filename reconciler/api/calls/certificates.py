"""The API calls for automatic certificates."""

from __future__ import annotations

from reconciler.api.calls import Call, Route
from reconciler.api.types.answers import DeletedResourceResponse
from reconciler.api.types.rows import CertificatesResponse
from reconciler.executor.requests import ConfigureAcmeRequest


class ShowCertificates(Call[CertificatesResponse], frozen=True):
    """Get the ACME settings and the certificate status of each host."""

    route = Route("GET", "/v1/certificates", role="read")


class ConfigureAcme(Call[CertificatesResponse], frozen=True):
    """Configure automatic certificates for all hosts."""

    route = Route("PUT", "/v1/certificates", role="admin")
    body: ConfigureAcmeRequest


class DisableAcme(Call[DeletedResourceResponse], frozen=True):
    """Turn off automatic certificates."""

    route = Route("DELETE", "/v1/certificates", role="admin")


class RenewCertificate(Call[CertificatesResponse], frozen=True):
    """Renew the certificate of a host now."""

    route = Route("POST", "/v1/certificates/{host}/renew", role="admin")
    host: str

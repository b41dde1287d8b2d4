"""The API calls for secrets."""

from __future__ import annotations

from reconciler.api.calls import Call, ProjectParam, Route
from reconciler.api.types.answers import DeletedResourceResponse
from reconciler.api.types.declared_secrets import (
    AssignSecretToSourceRequest,
    AssignSecretToSourceResponse,
)
from reconciler.api.types.rows import (
    SecretList,
    SecretValueResponse,
    SetSecretRequest,
    SetSecretResponse,
)


class ListSecrets(Call[SecretList], frozen=True):
    """List the names of all secrets."""

    route = Route("GET", "/v1/secrets", role="read")
    project: ProjectParam = ""


class SetSecret(Call[SetSecretResponse], frozen=True):
    """Set a secret."""

    route = Route(
        "PUT", "/v1/secrets/{name}", role="admin", admits_secret_setters=True, idempotent=True
    )
    name: str
    body: SetSecretRequest


class ShowSecret(Call[SecretValueResponse], frozen=True):
    """Read the value of a secret."""

    route = Route("GET", "/v1/secrets/{name}", role="admin", right="secrets")
    name: str


class DeleteSecret(Call[DeletedResourceResponse], frozen=True):
    """Delete an unused secret."""

    route = Route("DELETE", "/v1/secrets/{name}", role="admin", idempotent=True)
    name: str


class AssignSecretToSource(Call[AssignSecretToSourceResponse], frozen=True):
    """Let a source manage a secret."""

    route = Route("PUT", "/v1/secrets/{name}/source", role="admin")
    name: str
    body: AssignSecretToSourceRequest

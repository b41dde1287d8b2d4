"""Handlers for secrets, which are encrypted before they enter the log and which only admins can
read.
"""

from __future__ import annotations

from msgspec import UNSET, UnsetType
from starlette.responses import Response

from reconciler.api.server import responses
from reconciler.api.server.endpoint_definitions import (
    Endpoint,
    RequestContext,
    find_idempotent_request_result,
    idempotent_request_id,
)
from reconciler.api.server.lookups import require_secret
from reconciler.api.server.secret_permissions import check_token_may_set_secret
from reconciler.api.types.answers import DeletedResourceResponse
from reconciler.api.types.rows import (
    SecretList,
    SecretListEntry,
    SecretValueResponse,
    SetSecretRequest,
    SetSecretResponse,
)
from reconciler.errors import Conflict, Malformed, Unprocessable
from reconciler.fsm.apply_secrets import non_container_secret_users
from reconciler.fsm.commands import BindSecretToRegistries, DeleteSecret, SetSecret
from reconciler.fsm.declared_secrets import is_declared_by_source
from reconciler.fsm.node_versions import check_all_nodes_support_format
from reconciler.fsm.secret_encryption import (
    MAX_SECRET_VALUE_BYTES,
    NONCE_BYTES,
    decrypt_latest_secret_version,
    encrypt_secret_value,
    generated_secret_names,
    is_age_key_secret_name,
)
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Secret
from reconciler.language.shared_limits_and_parsers import SECRET_NAME_RE
from reconciler.oci.image import ImageRef
from reconciler.versioned_structs import min_data_format_version_for


async def list_secrets(ctx: RequestContext) -> Response:
    """List the names of all secrets, except mill's internal keys."""
    state = await ctx.read_cluster_state()
    names = sorted(state.secrets.keys() - generated_secret_names(state))
    return responses.json_response(
        SecretList(
            index=state.index,
            secrets=tuple(
                _secret_row(state, state.secrets[name])
                for name in names
                if not is_age_key_secret_name(name)
            ),
            stale=responses.stale_read_response_field(ctx),
        )
    )


def _secret_row(state: State, secret: Secret) -> SecretListEntry:
    if is_declared_by_source(state, secret):
        return SecretListEntry(secret.name, secret.registries or UNSET, secret.source, secret.file)
    return SecretListEntry(secret.name, secret.registries or UNSET)


async def set_secret(ctx: RequestContext) -> Response:
    """Store a new version of a secret. Services get it with their next restart or deploy."""
    name = ctx.path_param("name")
    if not SECRET_NAME_RE.fullmatch(name):
        raise Unprocessable(
            f"invalid secret name {name[:60]!r}",
            hint="use at most 128 letters, digits, '.', '_' and '-', starting with "
            "a letter or a digit",
        )
    body = ctx.decode_body(SetSecretRequest)
    registries = tuple(sorted({_normalize_registry_host(host) for host in body.registries}))
    check_token_may_set_secret(ctx.token, ctx.local_cluster_state, name, registries)
    if registries:
        check_all_nodes_support_format(
            min_data_format_version_for(BindSecretToRegistries(name, registries)),
            ctx.local_cluster_state,
        )
    if isinstance(body.value, UnsetType):
        return await _add_registries(ctx, name, registries)
    value = body.value
    size = len(_encode_utf8(value))
    if size > MAX_SECRET_VALUE_BYTES:
        raise Unprocessable(
            f"the value of secret {name} is too large: {size} bytes",
            hint=f"use at most {MAX_SECRET_VALUE_BYTES // 1024} KiB",
        )
    backend = ctx.server_dependencies
    nonce, request_id = backend.random_bytes(NONCE_BYTES), idempotent_request_id(ctx)
    previous = find_idempotent_request_result(ctx, request_id)
    index = (
        previous.index
        if previous
        else await backend.ledger.propose_command(
            SetSecret(
                name,
                nonce,
                encrypt_secret_value(backend.cluster_key, nonce, name, value),
                by=ctx.caller_name,
                request=request_id,
            )
        )
    )
    if registries:
        await backend.ledger.propose_command(BindSecretToRegistries(name, registries))
    previous = find_idempotent_request_result(ctx, request_id)
    return responses.json_response(
        SetSecretResponse(
            index=index,
            name=name,
            version=previous.version
            if previous
            else _find_version_by_nonce(ctx.local_cluster_state, name, nonce),
        )
    )


async def _add_registries(ctx: RequestContext, name: str, registries: tuple[str, ...]) -> Response:
    """Allow a secret to be sent to additional registries, without changing its value."""
    if not registries:
        raise Unprocessable(
            "invalid request body: `value` is missing",
            hint="see the schema at GET /v1/openapi.json",
        )
    newest = require_secret(ctx.local_cluster_state, name).versions[-1]
    index = await ctx.server_dependencies.ledger.propose_command(
        BindSecretToRegistries(name, registries)
    )
    return responses.json_response(
        SetSecretResponse(index=index, name=name, version=newest.version)
    )


def _normalize_registry_host(host: str) -> str:
    """Validate a registry host, and return it in the form that image names use."""
    try:
        image_ref = ImageRef.parse(f"{host}/a/a")
    except Malformed:
        image_ref = None
    if image_ref is None or image_ref.repository != "a/a":
        raise Unprocessable(
            f"invalid registry host {host[:80]!r}",
            hint="use the host part of an image name, such as ghcr.io",
        )
    return image_ref.registry


async def get_secret(ctx: RequestContext) -> Response:
    """Return the newest version of a secret in plain text."""
    state = await ctx.read_cluster_state()
    secret = require_secret(state, ctx.path_param("name"))
    return responses.json_response(
        SecretValueResponse(
            index=state.index,
            name=secret.name,
            value=decrypt_latest_secret_version(ctx.server_dependencies.cluster_key, secret),
            version=secret.versions[-1].version,
            stale=responses.stale_read_response_field(ctx),
        )
    )


async def delete_secret(ctx: RequestContext) -> Response:
    """Delete all versions of a secret. Raises Conflict, naming its users, if it is still in use."""
    name, request_id = ctx.path_param("name"), idempotent_request_id(ctx)
    previous = find_idempotent_request_result(ctx, request_id)
    if previous is not None:
        return responses.json_response(DeletedResourceResponse(index=previous.index, name=name))
    secret = require_secret(ctx.local_cluster_state, name)
    users = non_container_secret_users(ctx.local_cluster_state, name)
    if users:
        raise Conflict(
            f"secret {name} is used by {', '.join(users)}",
            hint="remove it from their manifests and deploy them first",
        )
    index = await ctx.server_dependencies.ledger.propose_command(
        DeleteSecret(secret.name, by=ctx.caller_name, request=request_id)
    )
    return responses.json_response(DeletedResourceResponse(index=index, name=secret.name))


def _find_version_by_nonce(state: State, name: str, nonce: bytes) -> int:
    """Return the number of the secret version that was encrypted with this nonce.

    It may no longer be the newest. Return 0 if it was deleted, or pruned after many newer versions.
    """
    secret = state.secrets.get(name)
    versions = secret.versions if secret else ()
    return next((candidate.version for candidate in versions if candidate.nonce == nonce), 0)


def _encode_utf8(value: str) -> bytes:
    try:
        return value.encode()
    except UnicodeEncodeError:  # JSON can encode a lone surrogate
        raise Unprocessable(
            "the secret value is not valid Unicode text",
            hint="encode binary values, for example with base64",
        ) from None


CALLS = (
    Endpoint(
        "GET",
        "/v1/secrets",
        list_secrets,
        "List the names of all secrets",
        role="read",
        served_by="read",
        response_type=SecretList,
    ),
    Endpoint(
        "PUT",
        "/v1/secrets/{name}",
        set_secret,
        "Set a secret",
        role="admin",
        served_by="lead",
        response_type=SetSecretResponse,
        body_type=SetSecretRequest,
        admits_secret_setters=True,
    ),
    Endpoint(
        "GET",
        "/v1/secrets/{name}",
        get_secret,
        "Read the value of a secret",
        role="admin",
        right="secrets",
        served_by="read",
        response_type=SecretValueResponse,
    ),
    Endpoint(
        "DELETE",
        "/v1/secrets/{name}",
        delete_secret,
        "Delete an unused secret",
        role="admin",
        served_by="lead",
        response_type=DeletedResourceResponse,
    ),
)

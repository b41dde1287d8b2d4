"""Handlers for secrets that git sources declare: a source's age key, and handing a secret over."""

from __future__ import annotations

from starlette.responses import Response

from reconciler.api.server import responses
from reconciler.api.server.endpoint_definitions import Endpoint, RequestContext
from reconciler.api.server.lookups import require_secret, require_source
from reconciler.api.types.declared_secrets import (
    AssignSecretToSourceRequest,
    AssignSecretToSourceResponse,
    SourceAgeKey,
)
from reconciler.errors import Unprocessable
from reconciler.fsm.commands import AssignSecretToSource, CreateSourceAgeKey
from reconciler.fsm.declared_secrets import DECLARED_SECRETS_FORMAT
from reconciler.fsm.node_versions import check_all_nodes_support_format
from reconciler.fsm.secret_encryption import (
    age_key_secret_name,
    decrypt_latest_secret_version,
    encrypt_with_new_nonce,
    generated_secret_names,
)
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Source
from reconciler.pki.age_keys import age_public_key, generate_age_private_key
from reconciler.versioned_structs import DataFormatRequirement


async def get_source_age_key(ctx: RequestContext) -> Response:
    """Return a source's public age key. The key pair is created by the first request."""
    source = _require_decrypting_source(await ctx.read_cluster_state(), ctx.path_param("name"))
    backend, name = ctx.server_dependencies, age_key_secret_name(source.name)
    if name not in ctx.local_cluster_state.secrets:
        check_all_nodes_support_format(
            DataFormatRequirement(DECLARED_SECRETS_FORMAT, "an age key"), ctx.local_cluster_state
        )
        key = encrypt_with_new_nonce(
            backend.cluster_key, backend.random_bytes, name, generate_age_private_key()
        )
        await backend.ledger.propose_command(CreateSourceAgeKey(source.name, key.nonce, key.sealed))
    # Read the key back, because a concurrent request may have stored another one first.
    private_key = decrypt_latest_secret_version(
        backend.cluster_key, ctx.local_cluster_state.secrets[name]
    )
    return responses.json_response(
        SourceAgeKey(
            index=ctx.local_cluster_state.index, name=source.name, key=age_public_key(private_key)
        )
    )


async def assign_secret_to_git_source(ctx: RequestContext) -> Response:
    """Let a source declare and change a secret that already exists. Its value stays the same."""
    secret = require_secret(ctx.local_cluster_state, ctx.path_param("name"))
    source = _require_decrypting_source(
        ctx.local_cluster_state, ctx.decode_body(AssignSecretToSourceRequest).source
    )
    if secret.name in generated_secret_names(ctx.local_cluster_state):
        raise Unprocessable(
            f"cannot assign secret {secret.name}: it is an internal key",
            hint="list the secrets with: mill secret list",
        )
    check_all_nodes_support_format(
        DataFormatRequirement(DECLARED_SECRETS_FORMAT, "assigning a secret"),
        ctx.local_cluster_state,
    )
    index = await ctx.server_dependencies.ledger.propose_command(
        AssignSecretToSource(secret.name, source.name)
    )
    return responses.json_response(
        AssignSecretToSourceResponse(index=index, name=secret.name, source=source.name)
    )


def _require_decrypting_source(state: State, name: str) -> Source:
    source = require_source(state, name)
    if preview := state.previewed.get(source.name):
        raise Unprocessable(
            f"{source.name} is a preview, and previews never decrypt secrets",
            hint=f"use its source instead: {preview.of}",
        )
    return source


CALLS = (
    Endpoint(
        "GET",
        "/v1/sources/{name}/key",
        get_source_age_key,
        "Read the public age key of a source",
        role="read",
        served_by="lead",
        response_type=SourceAgeKey,
    ),
    Endpoint(
        "PUT",
        "/v1/secrets/{name}/source",
        assign_secret_to_git_source,
        "Let a source manage a secret",
        role="admin",
        served_by="lead",
        response_type=AssignSecretToSourceResponse,
        body_type=AssignSecretToSourceRequest,
    ),
)

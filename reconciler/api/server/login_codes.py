"""Build the codes that `mill login` accepts."""

from __future__ import annotations

import hashlib
import ssl

from reconciler.api.address import address_to_base_url
from reconciler.api.server.endpoint_definitions import RequestContext
from reconciler.api.server.server_dependencies import ApiServerDependencies
from reconciler.api.token_formats import MAX_LOGIN_ADDRESSES, LoginCode, format_login_code
from reconciler.errors import Unavailable


def build_login_code(ctx: RequestContext, cluster: str, token: str = "", name: str = "") -> str:
    """Build a login code for the context `cluster`, with this node's address listed first."""
    return build_login_code_on_node(ctx.server_dependencies, cluster, token, name)


def build_login_code_on_node(
    backend: ApiServerDependencies, cluster: str, token: str, name: str = ""
) -> str:
    """Build a login code outside an API call."""
    state = backend.ledger.state
    local_node = backend.node
    nodes = sorted(state.nodes.values(), key=lambda node: (node.name != local_node, node.name))
    known = (backend.public_api, *(node.api for node in nodes))
    addresses = tuple(filter(None, known))[:MAX_LOGIN_ADDRESSES]
    uses_tls = any(address_to_base_url(node.api).startswith("https:") for node in nodes)
    fingerprint = ""
    if uses_tls:
        if backend.joining is None:
            raise Unavailable(
                "cannot create a login code: this node does not know the cluster's CA",
                hint="use a cluster that was created with mill init",
            )
        fingerprint = compute_ca_fingerprint(backend.joining.ca_pem)
    return format_login_code(LoginCode(cluster, addresses, token, name, fingerprint))


def compute_ca_fingerprint(ca_pem: bytes) -> str:
    """Return the hex SHA-256 of a CA certificate's DER encoding."""
    return hashlib.sha256(ssl.PEM_cert_to_DER_cert(ca_pem.decode("ascii"))).hexdigest()

"""Build the codes that `mill login` accepts."""

from __future__ import annotations

import hashlib
import ssl

from reconciler.api.address import address_to_base_url
from reconciler.api.server.endpoint_definitions import RequestContext
from reconciler.api.server.lookups import require_node_join_support
from reconciler.api.token_formats import MAX_LOGIN_ADDRESSES, LoginCode, format_login_code


def build_login_code(ctx: RequestContext, cluster: str, token: str = "", name: str = "") -> str:
    """Build a login code for the context `cluster`, with this node's address listed first."""
    state = ctx.local_cluster_state
    local_node = ctx.server_dependencies.node
    nodes = sorted(state.nodes.values(), key=lambda node: (node.name != local_node, node.name))
    addresses = tuple(node.api for node in nodes)[:MAX_LOGIN_ADDRESSES]
    uses_tls = any(address_to_base_url(node.api).startswith("https:") for node in nodes)
    fingerprint = compute_ca_fingerprint(require_node_join_support(ctx).ca_pem) if uses_tls else ""
    return format_login_code(LoginCode(cluster, addresses, token, name, fingerprint))


def compute_ca_fingerprint(ca_pem: bytes) -> str:
    """Return the hex SHA-256 of a CA certificate's DER encoding."""
    return hashlib.sha256(ssl.PEM_cert_to_DER_cert(ca_pem.decode("ascii"))).hexdigest()

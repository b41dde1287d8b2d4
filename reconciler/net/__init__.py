"""Addresses, sockets and outbound HTTP; network namespaces, WireGuard and the firewall.

Runs in the node process; the CLI uses `addresses`. Start with `network_namespace_setup.py`.
"""

"""Ingress and service discovery: configure Envoy and DNS from the replicated state.

Runs on every node. Start with `routing_table.py` and `controller.py`.
"""

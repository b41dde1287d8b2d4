"""Cluster membership: joining, voting, draining, node certificates and key rotation.

Runs on the leader. Start with `admin_operations.py` and `membership.py`.
"""

"""Cluster membership: joining, voting, draining, node certificates and key rotation.

Runs on the leader. Start with `drain_and_remove.py` and `membership.py`.
"""

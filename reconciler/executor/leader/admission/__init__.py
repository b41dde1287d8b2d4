"""Validate, authorize and queue a deploy before anything is written to the Raft log.

Runs on the leader. Start with `deploy_operations.py` and `deploy_admission.py`.
"""

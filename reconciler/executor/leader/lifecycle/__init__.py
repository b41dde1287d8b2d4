"""Manage allocations after their deploy: healing, drains and retirement.

Runs on the leader. Start with `restart_failed_allocs.py`.
"""

"""Manage allocations after their deploy: healing, drains and retirement.

Runs on the leader. Start with `heal_services.py`.
"""

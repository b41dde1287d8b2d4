"""Compute a deploy plan from specs and state: diff, placement and strategy. Pure.

Runs on the leader. Start with `deploy_plan.py`.
"""

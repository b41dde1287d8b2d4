"""Validate, authorize and queue a deploy before anything is written to the Raft log.

Runs on the leader. Start with `DeployAdmission._run_stages` in `deploy_admission.py`.
"""

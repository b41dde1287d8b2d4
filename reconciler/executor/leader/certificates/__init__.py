"""Order and renew HTTPS certificates with ACME.

Runs on the leader. Start with `renewal_loop.py`.
"""

"""The interface to the replicated state: read it, propose commands, wait for changes.

Runs on every node. Start with `replicated_state.py`.
"""

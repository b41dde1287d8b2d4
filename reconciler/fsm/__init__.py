"""The replicated state machine: commands, state and `apply`. Pure and deterministic.

Runs on every node. Start with `commands.py`, `state_records.py` and `apply.py`.
"""

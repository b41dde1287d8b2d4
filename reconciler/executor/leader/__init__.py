"""The control loops and operations that run only on the leader.

Start with `control_loops.py` and `agent_connections.py`.
"""

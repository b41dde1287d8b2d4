"""Simulate a deploy with the real control loops and fake nodes, for `mill rehearse`.

Runs in a child process of the leader. Start with `simulation_process.py` and
`deploy_simulation.py`.
"""

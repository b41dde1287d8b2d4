"""Start and find companions: the DNS and log processes, which outlive the agent.

Start with `process_launcher.py`.
"""

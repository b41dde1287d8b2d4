"""Poll git repositories and deploy their commits.

The controller runs on the leader, and child processes read the repositories. Start with
`source_controller.py` and `sync_decisions.py`.
"""

"""Supervise a node's containers: probes, logs, exec sessions, volumes and backups.

Runs on every node. Start with `server.py` and `alloc_supervisor.py`.
"""

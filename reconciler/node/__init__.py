"""Assemble and run one node: Raft, agent, edge, API and, on the leader, its loops.

Start with `node_server.py`.
"""

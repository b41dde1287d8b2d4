"""Raft consensus: elections, replication, the journal, snapshots and the transport.

Runs on every node, in a thread of its own. Start with `async_replica.py`.
"""

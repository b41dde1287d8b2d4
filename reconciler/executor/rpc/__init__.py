"""Messages and gRPC channels between nodes.

Runs on every node. Start with `messages.py` and `peer_client.py`.
"""

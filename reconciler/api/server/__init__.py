"""The HTTP server: authentication, forwarding to the leader, audit log and OpenAPI.

Runs on every node. Start with `app.py` and `endpoint_definitions.py`.
"""

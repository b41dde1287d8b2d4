"""Generate Envoy's configuration, serve it over xDS, and supervise the Envoy process.

Runs on every node. Start with `xds_resources.py` and `supervisor.py`.
"""

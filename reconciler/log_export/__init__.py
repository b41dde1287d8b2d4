"""Send each node's container logs to OTLP/HTTP receivers.

A node imports this package only once the cluster has a `log_export` block.
"""

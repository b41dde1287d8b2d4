"""The DNS server for `.mill` names, and its forwarder for all other names.

Runs in the DNS companion process, which `process_control.py` controls. Start with
`zone_resolver.py`.
"""

"""Convert a compose file, a Kamal file or a project directory to `.mill` text. Pure.

Runs in the CLI. Start with `compose_to_manifest.py`.
"""

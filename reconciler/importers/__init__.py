"""Convert a compose file, a Kamal file or a project directory to `.mill` text. Pure.

Runs in the CLI. The modules here are shared; each subpackage reads one kind of input.
"""

"""Watch what can run out on a node's machine, and keep enough disk space for a repair."""

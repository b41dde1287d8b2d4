"""Real clients and servers for `make soak PARTS=clients`."""

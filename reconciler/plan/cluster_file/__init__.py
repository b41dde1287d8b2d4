"""The cluster file: its blocks and attributes, its text, and the changes that it asks for. Pure."""

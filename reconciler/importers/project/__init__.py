"""Inspect a project directory for `mill new`. Start with `scaffold.py`."""

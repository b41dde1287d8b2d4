"""Measure how a cluster's cost grows with its size, in a simulation. Start with `growth.py`."""

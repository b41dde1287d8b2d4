"""The leader's controllers for sources, previews and image updates, and the release gates.

Start with `source_controller.py` and `sync_decisions.py`.
"""

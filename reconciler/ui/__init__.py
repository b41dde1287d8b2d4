"""The web UI: server-rendered pages that get all their data from the API.

Runs on every node. Start with `app.py`, `pages.py` and `rendering.py`.
"""

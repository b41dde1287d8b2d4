"""The leader's controllers for sources, previews and image updates, and the release gates.

`source_controller.py` schedules polls, `source_sync.py` runs one, `sync_decisions.py` decides what
it deploys, and `source_requests.py` serves users.
"""

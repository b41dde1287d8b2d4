"""The leader's controllers for sources, previews and image updates, and the release gates.

`source_controller.py` schedules polls, `source_sync.py` runs one, and `source_requests.py` serves
users. `plan/releases/obstacles.py` decides whether a commit is deployed.
"""

"""Volume moves, backups and restores.

Runs on the leader. Start with `move_and_delete.py` and `backup_scheduler.py`.
"""

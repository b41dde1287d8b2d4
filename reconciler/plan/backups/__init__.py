"""Decide which backups are made, tested and kept, and what a restore changes. Pure.

| question | module |
|---|---|
| Which settings does a volume's backup have? | `policies`, `needs` |
| When does a backup start? | `schedule`, `store_changes` |
| What waits for a dump or a restore? | `migrations` |
| Which backups are tested and kept? | `verification`, `retention` |
| Which backups have failed or are late? | `problems` |
| Which data has no backup? | `unprotected_volumes`, `dump_warnings`, `images` |
| What may a restore bring back? | `restore_warnings`, `restored_passwords` |
"""

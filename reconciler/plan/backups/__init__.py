"""Decide which backups are made, tested and kept, and what a restore changes. Pure.

| question | module |
|---|---|
| Which settings does a volume's backup have? | `policies`, `needs` |
| When does a backup start? | `schedule`, `store_changes` |
| How is a busy database backed up? | `methods` |
| What waits for a dump or a restore? | `migrations` |
| Which tasks run again after a restore? | `undone_migrations` |
| Which backups are tested and kept? | `verification`, `retention` |
| Which backups have failed, are late or are missing? | `problems` |
| Which data has no backup? | `unprotected_volumes`, `dump_warnings`, `images` |
| What may a restore bring back? | `restore_warnings`, `restored_passwords` |
"""

"""Read git repositories in child processes with memory and time limits.

The node calls `repository_poller.py`, which sends the requests of `reader_messages.py` to a child
that runs `reader_process.py`.

No reader outlives its node process, so these modules and messages may change between versions. A
node that starts its fork server in the seconds between an upgrade of the files and its own restart
finds the repository unreachable, and the next node process polls it again.
"""

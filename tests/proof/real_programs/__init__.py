"""Run real servers and job queues through releases, rollbacks and stops.

`python -m tests.proof.real_programs --help` lists the programs and events. `promises.py` says what
each cell of their table checks.
"""

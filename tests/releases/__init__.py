"""A seeded, stateful test of what mill says about releases, compared with what really runs.

A story is about nine random steps on a staging and a gated production source: pushes (good,
unhealthy, failing requests, a rotated secret, a revert), checks, approvals, `mill git set`,
hotfixes, scaling, rollbacks, a suspension, a suggested command, a reboot, a renamed source, the
restore of a volume or the cluster, or the leader's death. A step may arrive during staging's watch.
Some stories use `build { }`, a project or a third source. Commands are checked after each step, and
pages after a wait and at the end:

1. Every command, page and notification that names a running commit agrees with the oracle.
2. A deploy changes what its approved plan said, and nothing else. A rollback goes where its preview
   said.
3. Nothing that was rolled back runs again, unless a user asked for that.
4. No commit deploys past a closed gate, a hold or a suspension without a recorded bypass.
5. A command that mill suggests is accepted in that state, and does not bring a rolled-back release
   back.
6. No page shows success or "healthy" for something that was reverted or is failing.
7. A suspension is shown until a user ends it, and every rollback is announced once.

The suite runs fixed stories and three seeds; `make soak PARTS=releases` runs 1,000. A failing story
is shrunk to a command:

    .venv/bin/python -m tests.releases.run --story 'push web; approve; rollback-source prod'

`tests/releases/model.py` checks the promises in every order of events, with the real source
controller, admission and `apply`, and merges equal states. In `bug_model.py`, commits and hotfixes
carry bugs that mill cannot see, and every row of the table for hotfixes is checked. The suite
covers six events, with up to three new commits. `make soak PARTS=promises` covers what ten minutes
allow, with four. `mutants.py` restores old faults, which the search must find; `--mutant NAME` runs
the stories with one.
"""

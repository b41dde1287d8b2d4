"""Decide when a stage finishes its watch before it deploys a newer commit. Pure.

A commit that is replaced during its watch never passes the gate `--after`. If merges came faster
than the watch lasts, the later stage would therefore get no commit at all.
"""

from __future__ import annotations

from reconciler.fsm.apply_release_gates import find_approval, find_gate_bypass
from reconciler.fsm.images_by_commit import list_later_stages
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Obstacle, Source
from reconciler.fsm.successfully_deployed_commits import changes_workloads
from reconciler.plan.releases.history import find_release_history
from reconciler.plan.releases.promotion import find_promotable_commits
from reconciler.plan.stored_reasons import WATCH_WAIT_PREFIX

MAX_REPLACED_COMMITS = 3
"""How many commits in a row may be replaced during their watches."""
VERDICT_GRACE_MS = 2_000
"""The time that the leader may need to record a watch's result once its period is over."""


def seconds_until_watch_may_be_replaced(state: State, source: Source, now_ms: int) -> float:
    """Return how long a source's next commit must still wait for the running watch, or 0."""
    if source.hold or source.resumed or source.redeploy_index:
        return 0
    if not list_later_stages(state, source.name):
        return 0
    history = find_release_history(state, source.name)
    watch = history.watches.get(source.applied)
    passed = find_promotable_commits(state, source.name, now_ms)
    is_masked = history.hotfixed or source.applied in history.masked_watches
    if watch is None or watch.result not in ("running", "passed") or is_masked or passed.problem:
        return 0  # waiting would not let the commit pass
    if watch.deploy.has_default_watch:
        return 0  # it passes even if it is replaced
    replaced: set[str] = set()
    running: set[str] = set()
    end_ms = 0
    was_interrupted = False
    for release in history.commit_releases:
        deploy = release.deploy
        if release.state == "rolled_back":
            replaced = set()
            running = set()
            end_ms = 0
            continue
        if changes_workloads(deploy):
            period_ms = max((c.watch_ms for c in deploy.changes if c.has_explicit_watch), default=0)
            is_early = was_interrupted or deploy.started_ms < end_ms
            is_skipped = is_early and running.isdisjoint(passed.commits)
            replaced = replaced | running if is_skipped else set()
            running = set()
            was_interrupted = deploy.watch_ended_early and bool(period_ms)
            # The gate counts from the deploy's end once the revision of its switch is pruned.
            end_ms = max(end_ms, deploy.ended_ms + period_ms)
        running.add(release.commit)
    if len(replaced) < MAX_REPLACED_COMMITS:
        return 0
    if now_ms >= end_ms and watch.result == "running":
        end_ms += VERDICT_GRACE_MS
    return max(end_ms - now_ms, 0) / 1000


def find_watch_obstacle(state: State, source: Source, commit: str, now_ms: int) -> Obstacle | None:
    """Return the obstacle of a commit that waits for the running commit's watch, or None."""
    is_released = find_approval(source, commit) or find_gate_bypass(source, commit, now_ms)
    if is_released or commit == source.applied:
        return None
    if not seconds_until_watch_may_be_replaced(state, source, now_ms):
        return None
    stages = ", ".join(sorted(stage.name for stage in list_later_stages(state, source.name)))
    command = f"mill git sync {source.name}"
    text = (
        f"{WATCH_WAIT_PREFIX}{source.applied[:7]} finishes first, so that {stages} can get it: the "
        f"{MAX_REPLACED_COMMITS} commits before it were replaced during their watches; "
        f"{commit[:7]} follows then, or at once with: {command}"
    )
    return Obstacle("busy", text, command)

"""A watch lets good commits reach production, and keeps bad commits out.

`make soak PARTS=watches` runs all cases.
"""

from __future__ import annotations

import itertools
import os
import random
from pathlib import Path
from typing import Literal

import pytest

from tests.releases.ordinary_stack import PARTS, WATCH_S, Fault
from tests.releases.plain_site import WATCH_PERIODS_S, running_watched_stack

pytestmark = pytest.mark.slow

IS_FULL = bool(os.environ.get("MILL_ALL_WATCHES"))
BURSTS, COMMITS_PER_BURST = (20, 10) if IS_FULL else (2, 4)
EARLY_S = 4
WORKER_START_S = 3
"""The worker starts last, so the other services have run this much longer at the switch."""
BAD_COMMITS = [
    (watch, service, kind, is_late, followed_by)
    for watch, service, kind, is_late, followed_by in itertools.product(
        WATCH_PERIODS_S,
        ("web", "worker", "blog"),
        ("crash", "hang", "sick"),
        (False, True),
        ("", "app", "blog", "db"),
    )
    # The blog has no explicit watch of its own, and a worker passes one with two failures.
    if (watch, service, followed_by) != ("explicit", "blog", "blog")
    if (watch, service, kind, is_late) != ("explicit", "worker", "crash", True)
]
SAMPLE = [
    ("explicit", "worker", "crash", False, "app"),
    ("explicit", "web", "hang", True, "blog"),
    ("default", "blog", "sick", True, "app"),
]


@pytest.mark.parametrize("seed", range(BURSTS))
def test_good_commits_reach_production_without_a_rollback_or_an_alarm(
    tmp_path: Path, seed: int
) -> None:
    rng = random.Random(seed)
    watch = [*WATCH_PERIODS_S][seed % 2]
    with running_watched_stack(tmp_path, "--after staging", watch) as stack:

        def check_alarms() -> None:
            alarms = stack.reader.get_json("/v1/alarms")["alarms"]
            assert [alarm["what"] for alarm in alarms if alarm["id"] not in known] == []

        known = {alarm["id"] for alarm in stack.reader.get_json("/v1/alarms")["alarms"]}
        for number in range(COMMITS_PER_BURST):
            chances = {"app": 0.7, "blog": 0.5, "db": 0.2}
            stack.push(f"c{number}", *(p for p, chance in chances.items() if rng.random() < chance))
            gap_s = rng.uniform(0.1, 2.0) * WATCH_PERIODS_S[watch]
            for _ in range(4):
                stack.cluster.wait(gap_s / 4)
                check_alarms()
        stack.settle()
        check_alarms()
        head = stack.read_checkout()
        assert all(stack.list_serving(name) == {head[name]} for name in PARTS)
        assert not stack.run("mill git wait prod --watch").code
        deploys = stack.reader.get_json("/v1/deploys?limit=200")["deploys"]
        assert {(d["origin"]["kind"], d["outcome"]) for d in deploys} == {("git", "deployed")}


@pytest.mark.parametrize(
    ("watch", "service", "kind", "is_late", "followed_by"), BAD_COMMITS if IS_FULL else SAMPLE
)
def test_bad_commit_is_kept_out_of_production(
    tmp_path: Path,
    watch: str,
    service: str,
    kind: Literal["crash", "hang", "sick"],
    is_late: bool,
    followed_by: str,
) -> None:
    period_s = WATCH_PERIODS_S[watch]
    with running_watched_stack(tmp_path, "--after staging", watch) as stack:
        after_s = period_s - 2 if is_late else EARLY_S
        head_start_s = 0 if service == "worker" else WORKER_START_S
        stack.faults[service, "bad"] = Fault(kind, after_s + head_start_s)
        stack.push("bad", "app", "blog")
        stack.wait_until(lambda: stack.is_serving("web-staging", "bad"), "the watch begins")
        if followed_by:
            stack.push("good", followed_by)
        stack.settle(timeout_s=15 * period_s)
        stack.cluster.wait(WATCH_S)
        assert not any("bad" in version for name in PARTS for version in stack.list_serving(name))
        if watch == "default" and followed_by in ("app", "blog"):
            return  # a replaced commit passes the gate, so production's own watch has removed it
        started = {start.service for start in stack.cluster.starts if "bad" in start.version.tag}
        assert started.isdisjoint(PARTS)

"""Deploy again and again on busy cores, without a fault. Any alarm is a false one."""

from __future__ import annotations

import contextlib
import os
import subprocess
import threading
import time

from tests.witness.rounds import describe_requests
from tests.witness.site import Site, wait_for


def list_false_alarms(site: Site, duration_s: float) -> list[str]:
    """Return the alarms, notifications and failed deploys of this period."""
    started_at, problems, deploy_count = time.monotonic(), {}, 0

    def deploy_repeatedly() -> None:
        nonlocal deploy_count
        while time.monotonic() < started_at + duration_s:
            site.push()
            deploy_count += 1
            if site.mill(1, "git", "wait", "app", "--commit", site.commit, "--watch").returncode:
                problems[site.release] = f"the good release {site.release} did not pass"

    def has_ended() -> bool:
        for alarm in site.get("alarms")["alarms"]:
            if alarm["id"] not in problems:
                problems[alarm["id"]] = f"alarm {alarm['id']}: {alarm['what']}"
                site.log(problems[alarm["id"]])
        return not deploys.is_alive()

    with contextlib.ExitStack() as stack:
        for _ in os.sched_getaffinity(0):
            load = stack.enter_context(subprocess.Popen(["sh", "-c", "while :; do :; done"]))
            stack.callback(load.kill)
        deploys = threading.Thread(target=deploy_repeatedly, daemon=True)
        deploys.start()
        if not wait_for(has_ended, duration_s + 600):
            problems["end"] = "the last deploy did not end"
    requests = site.record.list_requests(started_at)
    failed = [request for request in requests if request.failed]
    site.log(f"{deploy_count} deploys; {len(failed)} of {len(requests)} requests failed")
    if failed:
        problems["requests"] = f"requests failed: {describe_requests(failed)}"
    titles = [n.title for n in site.record.notifications if n.received_at > started_at]
    return [*problems.values(), *(f"notification: {title}" for title in titles)]

"""A container that restarts between a deploy's switch and its end is an ordinary replica."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.releases.ordinary_stack import Fault, running_stack, with_watch

WATCHED_APP = with_watch(standby=True)["app.mill"]
AFTER_TASK = 'task "warm" {\n  build { context = "app" }\n  run = "after"\n}\n'


@pytest.mark.slow
def test_recreated_container_stays_and_later_leaves_the_route_as_a_standby(tmp_path: Path) -> None:
    with running_stack(tmp_path, files={"warm.mill": AFTER_TASK}) as stack:

        def deploy_until_after_task(change: str, setting: str = "") -> None:
            stack.faults["warm", "v1"] = Fault("hang")
            app = WATCHED_APP.replace("port  = 80", f"port  = 80\n{setting}")
            (stack.checkout / "app.mill").write_text(app)
            stack.push(change, "app")
            stack.wait_until(lambda: stack.has_container("warm", "v1"), "the task runs")

        deploy_until_after_task("v2", 'strategy = "recreate"')
        stack.crash("web")
        stack.cluster.wait(10)
        starts = len(stack.cluster.starts)
        stack.faults.clear()
        stack.settle()
        assert stack.cluster.starts[starts:] == []

        deploy_until_after_task("v3")
        assert stack.is_serving("web", "v3")
        stack.faults.clear()
        stack.cluster.wait(10)
        assert stack.cluster.has_standby

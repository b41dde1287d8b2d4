"""A deploy starts its workers last, and says what a failure has done with them."""

from __future__ import annotations

import asyncio
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from tests.releases.ordinary_stack import FILES, STEP_S, Fault, Stack, running_stack

pytestmark = pytest.mark.slow

NEVER_HEALTHY = Fault("sick", 0)
MANIFEST = FILES["app.mill"].partition('task "migrate"')[0]
VOLUME = 'volume "spool" { path = "/spool"; size = "1Gi"; backup = false }'
soak = pytest.mark.soak


def make_manifest(web: str = "", worker: str = "") -> str:
    text = MANIFEST.replace("port  = 80", f"port = 80\n{web}")
    return text.replace('["work"]', f'["work"]\n{worker}')


def measure_worker_delay_s(stack: Stack) -> float:
    (version,) = stack.cluster.list_versions("web")
    last_starts = {s.service: s.at_s for s in stack.cluster.starts if s.version == version}
    return last_starts["worker"] - last_starts["web"]


@pytest.mark.parametrize(
    "setting",
    [
        "singleton = true",
        *(pytest.param(text, marks=soak) for text in ("", 'strategy = "rolling"', VOLUME)),
    ],
)
def test_rejected_commit_leaves_the_old_worker_running_across_a_new_leader(
    tmp_path: Path, setting: str
) -> None:
    with running_stack(tmp_path, files={"app.mill": make_manifest(worker=setting)}) as stack:
        stack.faults["web", "v2"] = NEVER_HEALTHY
        stack.push("v2", "app")
        stack.wait_until(lambda: stack.has_container("web", "v2"), "web starts")
        stack.cluster.loop.run(stack.cluster.kill_leader(1))
        stack.wait_until(lambda: stack.cluster.is_idle, "the deploy has failed")
        deploy = stack.reader.get_json("/v1/deploys")["deploys"][0]["id"]
        text = stack.run(f"mill deploy-show {deploy}").text
        assert [s.version.tag for s in stack.cluster.starts if s.service == "worker"] == ["v1"]
        assert stack.is_serving("worker", "v1")
        assert "worker was still waiting" in text
        assert "impact: none" in stack.run("mill alarms").text


def test_alarm_and_wait_name_depends_on_if_the_worker_was_waiting(tmp_path: Path) -> None:
    advice = "if web needs worker to become healthy, add that to its `depends_on`"
    with running_stack(tmp_path, files={"app.mill": MANIFEST}) as stack:
        stack.faults["web", "v2"] = NEVER_HEALTHY
        wait = f"mill git wait prod --commit {stack.push('v2', 'app')}"
        assert advice in stack.run(wait).stderr
        assert advice in stack.run("mill alarms").text

        stack.faults.clear()
        stack.push("v3", "app")
        stack.settle()
        assert advice in stack.run(wait).stderr, "the source has moved on"

        stack.faults["web", "fix"] = NEVER_HEALTHY
        stack.edit("fix", "app")
        assert stack.run("mill deploy --yes").code
        assert advice in stack.run("mill alarms").text


def test_worker_waits_only_for_a_new_version_and_only_while_it_works(tmp_path: Path) -> None:
    with running_stack(tmp_path, files={"app.mill": MANIFEST}) as stack:
        assert measure_worker_delay_s(stack) < 1, "a first deploy replaces nothing"
        stack.edit("fix", "app")
        assert not stack.run("mill deploy --yes").code
        assert STEP_S <= measure_worker_delay_s(stack) < 2 * STEP_S
        assert not stack.run("mill rollback web worker").code
        assert measure_worker_delay_s(stack) < 1
        stack.faults["worker", "v1"] = Fault("crash", 4)
        assert not stack.run("mill restart web worker").code
        assert measure_worker_delay_s(stack) < 1
        stack.cluster.wait(8)
        stack.faults.clear()
        assert not stack.run("mill deploy --yes").code
        assert measure_worker_delay_s(stack) < 1


def test_failed_deploy_names_the_worker_that_it_ran(tmp_path: Path) -> None:
    files = {"app.mill": make_manifest(web='depends_on = ["worker"]')}
    with running_stack(tmp_path, files=files) as stack:
        stack.faults["web", "v2"] = Fault("crash")
        stack.run(f"mill git wait prod --commit {stack.push('v2', 'app')}")
        alarms = stack.run("mill alarms").text
        assert "worker ran the version of" in alarms
        assert "none:" not in alarms
        text = stack.run("mill deploy --yes").text
        assert "): any changes by worker remain" in text
        assert "still waiting" not in text


def test_change_to_a_waiting_worker_is_no_fix_for_a_cancelled_web_service(tmp_path: Path) -> None:
    with running_stack(tmp_path, files={"app.mill": MANIFEST}) as stack:
        stack.faults["web", "v2"] = NEVER_HEALTHY
        stack.push("v2", "app")
        stack.wait_until(lambda: stack.has_container("web", "v2"), "web starts")
        deploy = stack.reader.get_json("/v1/deploys")["deploys"][0]["id"]
        assert not stack.run(f"mill cancel {deploy}").code
        (stack.checkout / "app.mill").write_text(make_manifest(worker='env { DEBUG = "1" }'))
        stack.push("debug")
        stack.settle()
        assert [s.service for s in stack.cluster.starts if "v2" in s.version.tag] == ["web"]


def test_web_service_that_takes_over_the_volume_does_not_delay_the_worker(tmp_path: Path) -> None:
    with running_stack(tmp_path, files={"app.mill": make_manifest(worker=VOLUME)}) as stack:
        (stack.checkout / "app.mill").write_text(make_manifest(web=VOLUME))
        assert not stack.run("mill deploy").code
        assert measure_worker_delay_s(stack) < 1


def test_rejected_worker_gets_the_live_stop_timeout_and_the_rollback_waits(tmp_path: Path) -> None:
    files = {"app.mill": make_manifest(worker='stop_timeout = "75s"')}
    with running_stack(tmp_path, files=files) as stack:
        timeouts_s = []

        async def use_all_time(stop: Any, alloc: str, grace_s: float) -> None:
            timeouts_s.append(grace_s)
            await asyncio.sleep(grace_s)
            await stop(alloc, grace_s)

        for runtime in stack.cluster.runtimes.values():
            runtime.stop = partial(use_all_time, runtime.stop)
        stack.faults["worker", "v1"] = NEVER_HEALTHY
        (stack.checkout / "app.mill").write_text(make_manifest(worker='env { DEBUG = "1" }'))
        assert "rolled back (" in stack.run("mill deploy").text
        assert timeouts_s == [75]


@pytest.mark.parametrize("setting", ['depends_on = ["worker"]', VOLUME])
def test_migration_that_needs_the_worker_or_its_volume_forms_no_cycle(
    tmp_path: Path, setting: str
) -> None:
    with running_stack(tmp_path, files={"app.mill": make_manifest(worker=VOLUME)}) as stack:
        manifest = FILES["app.mill"].replace('["migrate"]', f'["migrate"]\n{setting}')
        (stack.checkout / "app.mill").write_text(manifest)
        stack.edit("v2", "app")
        assert not stack.run("mill deploy --yes --allow-unsafe worker").code
        assert measure_worker_delay_s(stack) < 1


def test_failed_rollback_gets_advice_that_can_work(tmp_path: Path) -> None:
    files = {"app.mill": make_manifest(worker='depends_on = ["web"]')}
    with running_stack(tmp_path, files=files) as stack:
        stack.push("v2", "app")
        stack.settle()
        stack.faults["web", "v1"] = Fault("crash")
        output = stack.run("mill git rollback prod --yes").text
        assert "worker was still waiting" in output
        assert "add it to `depends_on`" not in output, "that would be a cycle"
        alarms = stack.run("mill alarms").text
        assert "impact: the version that should be rolled back is still running" in alarms
        assert "repeat the rollback" in alarms

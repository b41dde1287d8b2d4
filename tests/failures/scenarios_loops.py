"""Exceptions that are injected into every loop, and into one item of each loop that has items."""

from __future__ import annotations

import contextlib
import os
import re
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.failures.conftest import SharedSite
from tests.failures.loops import ITEM_KINDS, ONLY_ON_MACHINES, find_loops
from tests.failures.rows import ROOT, covers
from tests.failures.site import HttpReceiver, Row, Site, shell_workload, wait_for, web_service
from tests.images.build import server_image, write_oci_layout

IDLE = "trap exit TERM; $B sleep 9999 & wait"


@pytest.fixture(scope="module")
def faults(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("faults")


@pytest.fixture(scope="module")
def faulty_site(
    tmp_path_factory: pytest.TempPathFactory, registry: str, shared_site: SharedSite, faults: Path
) -> Iterator[Site]:
    shared_site.discard()
    env = {"PYTHONPATH": str(ROOT / "tests/failures/faults"), "MILL_TEST_FAULTS": str(faults)}
    with Site(tmp_path_factory.mktemp("site"), registry, 1, env).running() as site:
        yield site
        site.print_logs()


@pytest.fixture(autouse=True)
def _remove_faults(faults: Path) -> Iterator[None]:
    """Keep the faults of a failed test out of the next one."""
    yield
    for path in faults.iterdir():
        path.unlink()


def restart_agent(site: Site) -> None:
    os.kill(site.pid("node-1"), signal.SIGKILL)
    wait_for(lambda: site.run("dev", "start", "node-1")[0] == 0)


def list_internal_alarms(site: Site) -> dict[str, Row]:
    return {alarm["subject"]: alarm for alarm in site.alarms() if alarm["kind"] == "internal"}


@covers("Envoy rejects a route")
def test_rejected_route_is_closed_and_other_routes_are_served(
    faulty_site: Site, faults: Path
) -> None:
    site = faulty_site

    def web(header: str) -> str:
        rules = f'path = "/admin"; allow = ["192.0.2.0/24"]; headers {{ x = "{header}" }}'
        return web_service(extra=f'route "app.example.com" {{ {rules} }}')

    (faults / "routes").write_text("on")
    site.deploy(web_service())
    site.push(web("a" * 17_000).replace('"web"', '"shop"').replace("app.example", "shop.example"))
    alarm = site.wait_for_alarm("route:shop", "shop.example.com/admin")
    assert "closed with 503" in site.follow_advice(alarm)
    assert site.get("/admin", "shop.example.com").status_code == 503
    assert site.is_serving("v1", "shop.example.com")
    site.deploy(web("short"))
    assert site.get("/admin").status_code == 403
    site.push(web("a").replace('"web"', '"shop"').replace("app.example", "shop.example"))
    site.wait_for_no_alarms()
    assert site.get("/admin", "shop.example.com").status_code == 403
    (faults / "routes").unlink()
    site.reset()


@covers("a loop of mill keeps failing")
def test_every_loop_that_keeps_failing_is_named_and_recovers(
    faulty_site: Site, faults: Path
) -> None:
    site = faulty_site
    site.deploy(web_service())
    running = [alloc["id"] for alloc in site.allocations("web")]
    # The leader's loops run inside `leadership`.
    for loops in (find_loops() - ONLY_ON_MACHINES - {"leadership"}, {"leadership"}):
        (faults / "loops").write_text("\n".join(loops))
        restart_agent(site)
        subjects = {f"loop-{name.replace(' ', '-')}" for name in loops}
        wait_for(
            lambda subjects=subjects: subjects == list_internal_alarms(site).keys(),
            lambda subjects=subjects: subjects ^ list_internal_alarms(site).keys(),
        )
        assert "keeps failing" in site.mill("status")
        assert site.is_serving("v1")
        (faults / "loops").unlink()
        site.wait_for_no_alarms()
    assert [alloc["id"] for alloc in site.allocations("web")] == running
    site.deploy(web_service("v2"))
    assert site.is_serving("v2")
    site.reset()


def build_stack(name: str, receiver: HttpReceiver) -> str:
    volume = (
        f'volume "{name}" {{ path = "/data"; size = "10M"; backup {{ schedule = "* * * * *" }} }}'
    )
    return (
        web_service(name=name, host=f"{name}.test")
        + shell_workload(f"{name}-db", IDLE, volume)
        + shell_workload(f"{name}-job", "true", 'schedule = "* * * * *"', kind="task")
        + f'log_export "{name}" {{ url = "{receiver.url}" }}\n'
        + f'alarm "{name}-team" {{ slack = "hook" }}\n'
    )


@covers("mill fails on one item, such as a volume or a task")
def test_exception_in_one_item_of_each_loop_fails_only_that_item(
    faulty_site: Site, faults: Path, tmp_path: Path
) -> None:
    site, checked = faulty_site, set()

    @contextlib.contextmanager
    def failing(*loops: str, pattern: str = "bad") -> Iterator[None]:
        """Fail the matching items of these loops, and wait for their alarms after the block."""

        def find_unnamed() -> list[str]:
            texts = [alarm["what"] for alarm in site.alarms() if alarm["kind"] == "internal"]
            return [
                loop
                for loop in loops
                if not any(
                    f"process {ITEM_KINDS[loop]} " in t and f"loop {loop}" in t for t in texts
                )
            ]

        for loop in loops:
            (faults / f"item {loop}").write_text(f"{ITEM_KINDS[loop]} {pattern}")
        yield
        wait_for(lambda: not find_unnamed(), lambda: (find_unnamed(), site.alarms()))
        for subject in list_internal_alarms(site):
            assert re.match(pattern, subject), subject
        for loop in loops:
            (faults / f"item {loop}").unlink()
        checked.update(loops)

    def wait_until_passed(*loops: str) -> None:
        for loop in loops:
            wait_for((faults / f"passed {loop}").exists, lambda loop=loop: loop)

    def has_run(task: str) -> bool:
        return any(
            run["name"] == task and run["exit_code"] == 0 for run in site.api("tasks")["runs"]
        )

    def has_backup(volume: str) -> bool:
        return bool(site.api(f"volumes/{volume}")["backups"])

    (tmp_path / "store").mkdir()
    site.mill("volume", "store", str(tmp_path / "store"))
    with HttpReceiver() as receiver:
        site.mill("secret", "set", "hook", receiver.url)
        loops = ("heal", "schedules", "errors", "backups", "alarms", "volume sizes", "log exports")
        bad_image = server_image("bad").digest
        with failing(
            *loops, "edge", "sources", "repositories", "images", pattern=f"bad|{bad_image}"
        ):
            site.deploy(build_stack("bad", receiver) + build_stack("good", receiver))
            for name in ("bad", "good"):
                site.mill("git", "add", name)
                layout = write_oci_layout(server_image(name), tmp_path / name)
                site.mill("push", str(layout), f"{name}:v1")
            wait_for(lambda: has_run("good-job") and has_backup("good"))
            assert not has_run("bad-job")
            assert not has_backup("bad")
            site.get("/end", "good.test")
            site.wait_until_serving("v1", "good.test")
            wait_for(lambda: b"cannot process" in b"".join(receiver.bodies))
            wait_until_passed(*loops)
        site.mill("restart", "bad")
        wait_for(lambda: has_run("bad-job") and has_backup("bad"))
        site.wait_until_serving("v1", "bad.test")
        site.wait_for_no_alarms()

        with failing("runs", "retire"):
            site.mill("run", "bad-job", "--detach")
            site.mill("run", "good-job")
            command = site.start("scale", "bad=0")
            site.mill("scale", "good=0")
            wait_for(lambda: site.allocations("good") == [])
        command.communicate(timeout=300)
        wait_for(lambda: site.allocations("bad") == [])

        with failing("deploys", pattern="d-"):
            site.deploy(web_service(), "--detach")
        site.wait_until_serving("v1")
        with failing("watch", pattern="d-"):
            site.deploy(web_service("v2", 'watch = "5s"'))
        wait_for(lambda: len(site.allocations("web")) == 1)

        with failing("drain", "volumes", pattern="bad|web"):
            command = site.start("drain", "node-1")
        # After the drain these items are not retried, so their alarms would stay for a while.
        wait_for(lambda: not list_internal_alarms(site), site.alarms)
        site.mill("undrain", "node-1")
        command.communicate(timeout=300)
        site.wait_for_no_alarms()

        with failing("links", pattern="node-1"):
            restart_agent(site)
        site.wait_until_serving("v2")
    assert checked == ITEM_KINDS.keys()

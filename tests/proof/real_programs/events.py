"""The events of the table. Each starts while all apps are busy, and needs no earlier event."""

from __future__ import annotations

import functools
import os
import signal
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor

from tests.machines.cluster import LabCluster
from tests.proof.real_programs.deployed_app import TIMEOUT_S, DeployedApp

Apps = Sequence[DeployedApp]
SYSTEM_STATE_FILE = "system-state"
"""The file in the cluster's directory that the stand-in for `systemctl` prints."""


def run_for_each(action: Callable[[DeployedApp], object], apps: Apps) -> None:
    """Run an action for all apps at the same time."""
    with ThreadPoolExecutor(len(apps)) as pool:
        list(pool.map(action, apps))


def fail_release(app: DeployedApp) -> None:
    app.store.execute(f"SET fault:{app.commit()}:start 1")
    output = app.run("git", "push", "mill", "main", should_fail=True)
    assert "this version cannot start" in output, output


def crash_during_watch(app: DeployedApp) -> None:
    """Kill the only new web container, so that the watch switches back at once."""
    _release_for_rollback(app)
    ((alloc, node),) = app.list_allocs(app.program.name).items()
    pid = app.machines.containers(node)[alloc]
    crashed_s = time.time()
    os.kill(pid, signal.SIGKILL)
    app.wait_until_serving()
    app.cell.crashed_alloc = alloc
    app.cell.outage_s = (crashed_s, time.time())
    app.cell.rollback_s = time.time() - crashed_s


def fail_requests_during_watch(app: DeployedApp) -> None:
    """Release a web process that stays healthy, but responds with 500."""
    app.cell.broken_version = _release_for_rollback(app)
    broken_s = time.time()
    app.store.execute(f"SET fault:{app.cell.broken_version}:requests 1")
    app.wait_until_serving()
    app.cell.rollback_s = time.time() - broken_s


def roll_back(app: DeployedApp) -> None:
    _release_for_rollback(app)
    app.mill("rollback", *app.program.services, "--no-hold", "--yes")


def _release_for_rollback(app: DeployedApp) -> str:
    """Release a version and return its name. Then expect the previous version again."""
    previous = app.version
    app.release()
    app.wait_until_busy()
    released = app.version
    app.version = previous
    return released


def restart(app: DeployedApp) -> None:
    app.mill("restart", *app.program.services)


def scale_down(app: DeployedApp) -> None:
    for replicas in (2, 1):
        for service in (app.program.worker, app.program.name):
            app.mill("scale", f"{service}={replicas}")
            app.wait_until_busy()


def restart_agents_during_stop(apps: Apps) -> None:
    """Restart the agent of each worker that has its stop signal, and is finishing a job."""
    machines = apps[0].machines
    workers = {app: app.list_allocs(app.program.worker).popitem() for app in apps}
    for node in sorted({node for _, node in workers.values()}):
        local_apps = [app for app in apps if workers[app][1] == node]
        run_for_each(lambda app: _hold_job(app, workers[app][0]), local_apps)
        run_for_each(lambda app: _begin_stop(app, workers[app][0]), local_apps)
        _stop_agent(machines, node)
        _start_agent(machines, node)
        for app in local_apps:
            app.store.execute(f"DEL hold:{workers[app][0]}")
        run_for_each(DeployedApp.wait_until_settled, apps)


def _hold_job(app: DeployedApp, alloc: str) -> None:
    held_s = time.time()
    app.store.execute(f"SET hold:{alloc} 1")
    app.wait_until(lambda: alloc in app.store.list_busy_allocs(held_s))


def _begin_stop(app: DeployedApp, alloc: str) -> None:
    path = f"/v1/services/{app.program.worker}/restart?detach=true"
    body, status = app.machines.api(1, path, method="POST")
    assert status == 202, body
    app.wait_until(lambda: alloc not in app.list_allocs(app.program.worker))

    def is_signalled() -> bool:
        has_ended = alloc not in app.machines.allocations()  # as under a wrapper that dies first
        return has_ended or app.program.signal_line in app.mill("logs", alloc)

    app.wait_until(is_signalled)


def drain_nodes(apps: Apps) -> None:
    for node in _visit_used_nodes(apps):
        apps[0].mill("drain", f"node-{node}")
        apps[0].mill("undrain", f"node-{node}")


def stop_nodes(apps: Apps) -> None:
    """Shut machines down in order, and boot them. Clients avoid them, as behind a load balancer."""
    machines = apps[0].machines
    if len(machines.agents) == 1:
        allocs = frozenset(machines.allocations())
        stopped_s = time.time()
        _reboot(apps, 1)
        for app in apps:
            app.cell.shut_down_allocs = allocs
            app.cell.outage_s = (stopped_s, time.time())
        return
    for node in _visit_used_nodes(apps):
        for app in apps:
            app.visitors.open_nodes.remove(node)
        machines.wait_until(lambda node=node: not any(app.visitors.is_using(node) for app in apps))
        _reboot(apps, node)
        for app in apps:
            app.visitors.open_nodes.add(node)


def _reboot(apps: Apps, node: int) -> None:
    machines = apps[0].machines
    system_state = machines.directory / SYSTEM_STATE_FILE
    system_state.write_text("stopping")
    _stop_agent(machines, node)
    system_state.write_text("running")
    _start_agent(machines, node)
    machines.wait_until(lambda: all(app.visitors.is_served_by(node) for app in apps), TIMEOUT_S)


def _visit_used_nodes(apps: Apps) -> Iterator[int]:
    """Yield each node that runs a container now, each time once all apps are busy."""
    names = {alloc["node"] for alloc in apps[0].machines.allocations().values()}
    for name in sorted(names):
        run_for_each(DeployedApp.wait_until_settled, apps)
        run_for_each(DeployedApp.wait_until_busy, apps)
        yield int(name.removeprefix("node-"))


def _stop_agent(machines: LabCluster, node: int) -> None:
    machines.signal_agent(node, signal.SIGTERM)
    assert machines.agents.pop(node).wait(TIMEOUT_S) == 0


def _start_agent(machines: LabCluster, node: int) -> None:
    def is_ready() -> bool:
        row = machines.nodes(node)[f"node-{node}"]
        return row["status"] == "ready" and bool(row["last_seen"])

    machines.start_agent(node)
    machines.wait_until(is_ready)


EVENTS: dict[str, Callable[[Apps], None]] = {
    "release": functools.partial(run_for_each, DeployedApp.release),
    "failed-release": functools.partial(run_for_each, fail_release),
    "watch-errors": functools.partial(run_for_each, fail_requests_during_watch),
    "watch-crash": functools.partial(run_for_each, crash_during_watch),
    "rollback": functools.partial(run_for_each, roll_back),
    "restart": functools.partial(run_for_each, restart),
    "scale-down": functools.partial(run_for_each, scale_down),
    "agent-restart": restart_agents_during_stop,
    "drain": drain_nodes,
    "node-stop": stop_nodes,
}

"""Run programs on lab machines, with their Redis and PostgreSQL on the network outside."""

from __future__ import annotations

import contextlib
import os
import shutil
import socket
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from reconciler.net.socket_handover import create_ipv4_socket_in_netns
from tests.images.build import push_image
from tests.images.registry import local_registry
from tests.images.system_packages import find_installed_postgres
from tests.machines.cluster import LabCluster, lab_cluster
from tests.machines.lab import OUTSIDE_ADDRESS
from tests.proof.real_programs.deployed_app import DeployedApp
from tests.proof.real_programs.events import EVENTS, SYSTEM_STATE_FILE, Apps, run_for_each
from tests.proof.real_programs.programs import Program
from tests.proof.real_programs.promises import Cell
from tests.proof.real_programs.records import RecordStore
from tests.proof.real_programs.visitors import SLOW_REQUEST_S

REDIS_PORT = 6379


@contextlib.contextmanager
def deploy_programs(
    programs: Sequence[Program], nodes: int, directory: Path, tree: Path | None = None
) -> Iterator[Apps]:
    """Yield the programs, deployed on a new cluster. `tree` is another checkout of mill to run."""
    images = directory / "images"
    with local_registry(images) as url:
        for program in programs:
            push_image(url, program.name, "base", program.build_base_image(program.directory))
    with contextlib.ExitStack() as stack:
        stack.enter_context(_replace_systemctl(directory))
        machines = stack.enter_context(lab_cluster(nodes, directory, images, fork_cli=True))
        if tree:
            machines.trees = dict.fromkeys(range(1, nodes + 1), tree)
        redis = ["redis-server", "--bind", OUTSIDE_ADDRESS, "--protected-mode", "no", "--save", ""]
        machines.lab.spawn(0, [*redis, "--dir", str(directory)], directory / "redis.log")
        machines.form_cluster(nodes)
        machines.mill(1, "label", "node-1", "builder")  # each builder would copy the base images
        urls = {}
        for database, program in enumerate(programs):
            store = stack.enter_context(_open_store(machines, database))
            app = DeployedApp(machines, program, store)
            urls[app] = {"REDIS_URL": f"redis://{OUTSIDE_ADDRESS}:{REDIS_PORT}/{database}"}
            if program.has_postgres:
                urls[app]["DATABASE_URL"] = stack.enter_context(run_postgres(machines))
        run_for_each(lambda app: app.set_up(urls[app]), list(urls))
        yield list(urls)


def run_event(name: str, apps: Apps) -> list[Cell]:
    """Run all apps through an event together, and return what was observed of each."""
    # The only node has nowhere to send traffic first, so a request gets `stop_timeout` only once.
    is_last_node = name == "node-stop" and len(apps[0].machines.agents) == 1
    try:
        for app in apps:
            app.visitors.slow_request_s = SLOW_REQUEST_S // (3 if is_last_node else 1)
            app.begin_cell()
        run_for_each(DeployedApp.wait_until_busy, apps)
        EVENTS[name](apps)
        run_for_each(DeployedApp.wait_until_settled, apps)
        run_for_each(DeployedApp.wait_until_busy, apps)
    finally:
        run_for_each(lambda app: app.visitors.stop(), apps)
    run_for_each(DeployedApp.complete_cell, apps)
    return [app.cell for app in apps]


@contextlib.contextmanager
def _replace_systemctl(directory: Path) -> Iterator[None]:
    """Let the test decide whether agents find their machine shutting down."""
    state = directory / SYSTEM_STATE_FILE
    state.write_text("running")
    systemctl = directory / "bin/systemctl"
    systemctl.parent.mkdir()
    systemctl.write_text(f'#!/bin/sh\n[ "$1" = is-system-running ] && cat {state}\n')
    systemctl.chmod(0o755)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PATH", str(systemctl.parent), prepend=os.pathsep)
        yield


@contextlib.contextmanager
def _open_store(machines: LabCluster, database: int) -> Iterator[RecordStore]:
    outside = machines.lab.machine(0).netns
    with create_ipv4_socket_in_netns(outside, socket.SOCK_STREAM) as connection:
        connection.settimeout(60)
        machines.wait_until(lambda: connection.connect_ex((OUTSIDE_ADDRESS, REDIS_PORT)) == 0)
        with contextlib.closing(RecordStore(connection, database)) as store:
            yield store


@contextlib.contextmanager
def run_postgres(machines: LabCluster) -> Iterator[str]:
    """Run PostgreSQL, and yield its URL."""
    with tempfile.TemporaryDirectory() as data:
        shutil.chown(data, "nobody")

        def control(*arguments: str) -> None:
            pg_ctl = [str(find_installed_postgres() / "pg_ctl"), "-D", data, *arguments]
            result = machines.lab.run(0, ["env", "-C", data, "setpriv", "--reuid=nobody", *pg_ctl])
            assert result.returncode == 0, result.stderr

        control("initdb", "-o", "--no-sync --username app --encoding UTF8 --locale C")
        Path(data, "pg_hba.conf").write_text("host all all all trust\n")
        control("start", "-l", "log", "-o", f"-h {OUTSIDE_ADDRESS} -k {data}")
        try:
            yield f"postgresql://app@{OUTSIDE_ADDRESS}/postgres"
        finally:
            control("stop", "-m", "immediate")

"""A restarted agent begins with the last state that it knew, and not with its older snapshot."""

from __future__ import annotations

import shutil
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from reconciler.fsm.secret_encryption import MAX_SECRET_VALUE_BYTES
from reconciler.raft.snapshot import SNAPSHOT_FILE
from tests.machines.cluster import LabCluster, LabClusterFactory

pytestmark = [pytest.mark.containers, pytest.mark.timeout(400), pytest.mark.slow]

COMMON = 'image = "REG/web:v1"; port = 3000; cpu = 0.1; memory = "64M"'
MANIFEST = f"""
service "web" {{ {COMMON}; nodes = ["node-3"] }}
service "inside" {{ {COMMON}; nodes = ["node-2"]; network = "shop" }}
service "outside" {{ {COMMON}; nodes = ["node-2"] }}
"""


def fill_log_until_snapshot(machines: LabCluster) -> None:
    def has_snapshot_after_write() -> bool:
        body, code = machines.api(1, "/v1/secrets/filler", {"value": "x" * MAX_SECRET_VALUE_BYTES})
        assert 200 <= code < 300, body
        return (machines.data_dir(1) / "log" / SNAPSHOT_FILE).exists()

    machines.wait_until(has_snapshot_after_write)


def test_changes_after_the_snapshot_hold_from_the_start(make_machines: LabClusterFactory) -> None:
    machines = make_machines(3)
    machines.init(1)
    revoked = machines.mill_json(1, "token", "create", "--role", "read")
    fill_log_until_snapshot(machines)
    machines.mill(1, "token", "revoke", revoked["id"])
    for number in (2, 3):
        machines.join(number)
    machines.wait_until(lambda: machines.is_ready({1, 2, 3}, voters=3))
    machines.deploy_successfully(1, MANIFEST)
    allocs = {row["service"]: row for row in machines.allocations().values()}

    def can_reach(service: str) -> bool:
        curl = ["curl", "-s", "-m", "20", f"http://{allocs[service]['address']}/"]
        output = machines.run_in_alloc_network(2, allocs["outside"]["id"], curl)
        return f"alloc={allocs[service]['id']}" in output

    def accepts_revoked_token() -> bool:
        url = "http://127.0.0.1:4400/v1/nodes?stale=ok"
        header = f"Authorization: Bearer {revoked['token']}"
        return machines.curl(2, url, "-H", header).endswith(" 200")

    def count_nodes() -> int:
        body, code = machines.api(2, "/v1/nodes?stale=ok")
        return len(body["nodes"]) if code == 200 else 0

    def observe(probe: Callable[[], object]) -> set[object]:
        results = set()
        while not has_recovered.wait(0.05):
            results.add(probe())
        return {*results, probe()}

    machines.wait_until(lambda: can_reach("web"))
    for number in (1, 3, 2):
        machines.kill_agent(number)
    probes = {
        "reaches another node": partial(can_reach, "web"),
        "reaches a private network": partial(can_reach, "inside"),
        "accepts a revoked token": accepts_revoked_token,
        "nodes": count_nodes,
    }
    has_recovered = threading.Event()
    with ThreadPoolExecutor(len(probes)) as pool:
        results = pool.map(observe, probes.values())
        try:
            machines.start_agent(2)
            machines.wait_until(lambda: count_nodes() == 3)
        finally:
            has_recovered.set()
    seen = dict(zip(probes, results, strict=True))
    seen["nodes"].discard(0)  # The agent did not listen yet.
    assert seen == {
        "reaches another node": {True},
        "reaches a private network": {False},
        "accepts a revoked token": {False},
        "nodes": {3},
    }


def test_node_follows_a_leader_whose_log_has_become_shorter(
    make_machines: LabClusterFactory,
) -> None:
    machines = make_machines(2)
    machines.form_cluster(2)
    log, older_log = machines.data_dir(1) / "log", machines.directory / "older-log"

    def list_secrets() -> list[str]:
        return [row["name"] for row in machines.get_json(2, "secrets?stale=ok")["secrets"]]

    def set_secret(name: str) -> bool:
        return 200 <= machines.api(1, f"/v1/secrets/{name}", {"value": "value"})[1] < 300

    shutil.copytree(log, older_log)
    assert all(set_secret(f"lost-{number}") for number in range(50))
    machines.wait_until(lambda: len(list_secrets()) == 50)
    for number in (2, 1):
        machines.kill_agent(number)
    shutil.copytree(older_log, log, dirs_exist_ok=True)
    machines.start_agent(1)
    machines.wait_until(lambda: set_secret("new"))
    machines.start_agent(2)
    machines.wait_until(lambda: list_secrets() == ["new"])

"""Nodes that fail in a cluster of three."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest

from tests.failures.rows import covers
from tests.failures.site import Site, shell_workload, wait_for, web_service

NODES = 3
IDLE = "trap exit TERM; $B sleep 9999 & wait"


def find_leader(site: Site) -> str:
    return wait_for(lambda: site.api("status")["leader"])


def use_other_node(site: Site, node: str) -> None:
    site.via = next(other for other in site.nodes if other != node)


def list_healthy_nodes(site: Site, service: str) -> list[str]:
    return [row["node"] for row in site.allocations(service) if row["status"] == "healthy"]


def start_again(site: Site, *nodes: str) -> None:
    for node in nodes:
        site.mill("dev", "start", node)
    site.wait_for_no_alarms()


@covers("a node dies")
def test_containers_of_a_dead_node_start_elsewhere(site: Site) -> None:
    site.deploy(web_service(extra="replicas = 3"))
    site.via = find_leader(site)
    dead = next(node for node in list_healthy_nodes(site, "web") if node != site.via)
    site.mill("dev", "kill", dead)
    wait_for(lambda: all(site.is_serving("v1") for _ in range(20)), timeout_s=15)
    site.wait_for_alarm(f"node:{dead}", "is down")
    wait_for(lambda: len(set(nodes := list_healthy_nodes(site, "web"))) == 2 < len(nodes))
    start_again(site, dead)


@covers("the node of a volume dies")
def test_service_waits_for_the_node_of_its_volume_or_for_a_restore(
    site: Site, tmp_path: Path
) -> None:
    def read_rows() -> str:
        wait_for(lambda: list_healthy_nodes(site, "db"), site.alarms)
        return site.run_in("db", "$B cat /data/rows")

    def write_rows(text: str) -> None:
        site.run_in("db", f"echo {text} > /data/rows")

    def kill_its_node() -> str:
        (node,) = list_healthy_nodes(site, "db")
        use_other_node(site, node)
        site.mill("dev", "kill", node)
        assert site.wait_for_alarm("service:db", node, also=["node:"])["cause"] == f"node:{node}"
        assert list_healthy_nodes(site, "db") == []
        return node

    site.mill("volume", "store", str(tmp_path))
    volume = 'volume "rows" { path = "/data"; size = "10M"; backup { schedule = "0 3 1 1 *" } }'
    site.deploy(shell_workload("db", IDLE, volume))
    write_rows("saved")
    site.mill("volume", "backup", "rows")
    write_rows("newer")
    start_again(site, kill_its_node())
    assert read_rows() == "newer\n"
    dead = kill_its_node()
    site.mill("volume", "forget", "--lost", "rows", "--yes")
    assert read_rows() == "saved\n"
    start_again(site, dead)


@covers("the leader dies", "before its switch", "after its switch")
@pytest.mark.parametrize("has_switched", [False, True])
def test_new_leader_finishes_the_deploy_and_its_watch(site: Site, has_switched: bool) -> None:
    leader = find_leader(site)
    use_other_node(site, leader)
    others = ", ".join(f'"{node}"' for node in site.nodes if node != leader)
    site.deploy(web_service(extra=f"nodes = [{others}]"))
    settings = f'nodes = [{others}]\nwatch = "10m"\nenv {{ READY_AFTER_MS = 8000 }}'
    manifest = site.write_manifest(web_service("v2", settings).replace('"20s"', '"2m"'))
    with site.start("deploy", manifest) as command:
        if has_switched:
            site.wait_until_serving("v2")
        else:
            wait_for(lambda: len(site.allocations("web")) == 2)
        os.kill(site.pid(leader), signal.SIGKILL)
        output, _ = command.communicate(timeout=300)
    assert command.returncode == 0, output
    assert site.is_serving("v2")
    site.wait_for_alarm(f"node:{leader}", "is down")
    assert find_leader(site) != leader
    site.get("/end")  # a crash, which the new leader's watch must notice
    site.wait_until_serving("v1")
    site.deploy(web_service("v2"))
    start_again(site, leader)


@covers("most voters are down or cut off")
def test_last_node_serves_and_restarts_without_a_quorum(site: Site) -> None:
    pinned = 'nodes = ["node-1"]'
    single = web_service(name="single", host="single.test", extra=f"{pinned}\nsingleton = true")
    site.deploy(web_service(extra=pinned) + single)
    for node in ("node-2", "node-3"):
        site.mill("dev", "kill", node)
    assert site.run("secret", "set", "more", "x")[0] == 3
    assert "no quorum" in site.run("status")[1]
    assert site.is_serving("v1")
    site.get("/end")
    site.wait_until_serving("v1")
    wait_for(lambda: not site.is_serving("v1", "single.test"))
    start_again(site, "node-2", "node-3")
    site.wait_until_serving("v1", "single.test")
    site.mill("secret", "set", "more", "x")

"""Nodes that fail in a cluster of two, in which only one votes."""

from __future__ import annotations

from tests.failures.rows import covers
from tests.failures.scenarios_nodes import (
    find_leader,
    list_healthy_nodes,
    start_again,
    use_other_node,
)
from tests.failures.site import Site, wait_for, web_service

NODES = 2


@covers("one of two nodes dies")
def test_only_the_loss_of_the_voter_stops_changes(site: Site) -> None:
    wait_for(lambda: sum(node["voter"] for node in site.api("nodes")["nodes"]) == 1)
    site.deploy(web_service(extra="replicas = 2"))
    site.via = leader = find_leader(site)
    (learner,) = set(site.nodes) - {leader}
    site.mill("dev", "kill", learner)
    site.wait_for_alarm(f"node:{learner}", "is down")
    wait_for(lambda: list_healthy_nodes(site, "web") == [leader] * 2)
    start_again(site, learner)

    site.deploy(web_service("v2", "replicas = 2"))
    use_other_node(site, leader)
    site.mill("dev", "kill", leader)
    assert site.run("secret", "set", "more", "x")[0] == 3
    site.wait_until_serving("v2")
    start_again(site, leader)
    site.mill("secret", "set", "more", "x")

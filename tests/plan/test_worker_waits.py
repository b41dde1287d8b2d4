"""Which workers of a deploy wait for which services."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from reconciler.plan.volumes import VolumeTransferBetweenServices
from reconciler.plan.worker_order import add_worker_waits, pair_workers_with_routed_services
from tests.plan.cluster import make_routes, make_service, make_three_node_cluster

NEW = {"image": "app:v2"}


@pytest.mark.parametrize(
    ("web_edit", "worker_edit", "waits"),
    [
        (NEW, NEW, True),
        (NEW, {**NEW, "name": "added"}, True),
        (NEW, {**NEW, "replicas": 0}, False),
        ({**NEW, "replicas": 0}, NEW, False),
        ({**NEW, "routes": ()}, NEW, False),
        ({"replicas": 2}, {"user": "app"}, False),
        ({"user": "app"}, {"replicas": 2}, False),
    ],
)
def test_only_a_new_worker_waits_and_only_for_a_replaced_route(web_edit, worker_edit, waits):
    cluster = make_three_node_cluster()
    web = make_service("web", image="app:v1", routes=make_routes("a.test"))
    worker = make_service("worker", image="app:v1", port=None)
    cluster.deploy(web, worker)
    plan = cluster.deploy(replace(web, **web_edit), replace(worker, **worker_edit))
    assert bool(pair_workers_with_routed_services(plan.changes, cluster.state.specs)) == waits


def test_two_waits_do_not_form_a_cycle_together():
    graph = {"a": (), "b": (), "task": ("b",), "web-a": ("task",), "web-b": ("a",)}
    assert add_worker_waits(graph, {"a": ["web-a"], "b": ["web-b"]}, ()) == graph | {
        "a": ("web-a",)
    }


def test_only_the_taker_of_the_workers_volume_waits_with_it():
    graph = dict.fromkeys(("web", "worker", "taker", "db"), ())
    pairs = (("worker", "taker"), ("worker", "absent"), ("old-db", "db"))
    handovers = [VolumeTransferBetweenServices("data", *pair) for pair in pairs]
    ordered = add_worker_waits(graph, {"worker": ["web"]}, handovers)
    assert ordered == graph | {"worker": ("web",), "taker": ("web",)}

"""Alarms about resources that run out, and the failures that they explain."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from reconciler.alarms.alarm import Alarm, find_root_cause
from reconciler.alarms.inputs import AlarmEvaluationInputs, ReportedNodeHealth
from reconciler.alarms.last_change_before_alarm import find_last_change_before_each_alarm
from reconciler.executor.rpc.messages import MachineUsage
from reconciler.executor.rpc.resource_usage import FileSystemUsage, KernelLimitUsage, ResourceUser
from reconciler.fsm import commands as c
from reconciler.fsm.http_errors import HttpErrorEpisode
from reconciler.fsm.state_records import DeployFailure
from reconciler.language.spec import EnvVar, ServiceAddressRef, Volume
from tests.alarms.active_alarms import active_alarms, crash_allocation
from tests.plan.cluster import GIB, PlanningCluster, make_routes, make_service

ROOMY = FileSystemUsage(
    directory="/var/lib/mill",
    holds=("node", "containers"),
    total_bytes=100 * GIB,
    free_bytes=50 * GIB,
    inodes=1_000_000,
    free_inodes=500_000,
)
FULL_VOLUMES = replace(ROOMY, directory="/var/lib/mill/volumes", holds=("volumes",), free_bytes=0)


@pytest.fixture
def shop() -> PlanningCluster:
    """Return a cluster in which `web` refers to `db` without `depends_on`, and `blog` does not."""
    cluster = PlanningCluster()
    cluster.add_node("node-1", 1)
    cluster.deploy(
        make_service("db", port=5432, volumes=(Volume(name="data", path="/data", size_bytes=GIB),)),
        make_service(
            "web",
            port=80,
            routes=make_routes("shop.example.com"),
            env=(EnvVar("DB", (ServiceAddressRef("db"),)),),
        ),
        make_service("blog", port=80, routes=make_routes("blog.example.com")),
    )
    return cluster


def report(
    cluster: PlanningCluster, *file_systems: FileSystemUsage, **fields: object
) -> dict[str, Alarm]:
    usage = MachineUsage(
        disk_bytes=100 * GIB,
        disk_free_bytes=50 * GIB,
        memory_bytes=8 * GIB,
        memory_free_bytes=4 * GIB,
        file_systems=file_systems,
    )
    health = ReportedNodeHealth(usage=replace(usage, **fields))
    return active_alarms(cluster, AlarmEvaluationInputs(nodes={"node-1": health}))


def alloc_of(cluster: PlanningCluster, service: str) -> str:
    (alloc,) = cluster.live_alloc_nodes(service)
    return alloc


def fail_requests(cluster: PlanningCluster, service: str) -> None:
    episode = HttpErrorEpisode(since_ms=cluster.state.time_ms + 1, requests=10, errors=9)
    cluster.submit(c.RecordHttpErrors(service, episode))


def test_container_that_fills_the_disk_is_named_with_its_file(shop: PlanningCluster) -> None:
    hog = ResourceUser("container", alloc_of(shop, "blog"), 90 * GIB, "var/log/app.log")
    users = (hog, ResourceUser("images", "", 2 * GIB), ResourceUser("logs", "", 4096))
    (alarm,) = report(shop, replace(ROOMY, free_bytes=8 * GIB, users=users)).values()
    assert (alarm.id, alarm.severity, alarm.command) == ("disk:node-1", "soon", "mill restart blog")
    assert all(text in alarm.summary for text in (hog.name, "/var/log/app.log", "images"))
    assert "container logs" not in alarm.summary
    assert report(shop, replace(ROOMY, free_bytes=4096))["disk:node-1"].severity == "now"


@pytest.mark.parametrize(("free_inodes", "severity"), [(99_999, "soon"), (0, "now")])
def test_inodes_run_out_while_bytes_are_free(
    shop: PlanningCluster, free_inodes: int, severity: str
) -> None:
    users = (ResourceUser("container", alloc_of(shop, "web"), 800_000),)
    (alarm,) = report(shop, replace(ROOMY, free_inodes=free_inodes, users=users)).values()
    assert alarm.severity == severity
    assert "inodes are free" in alarm.summary
    assert "800,000 files" in alarm.summary


def test_file_system_without_an_inode_limit_raises_nothing(shop: PlanningCluster) -> None:
    assert report(shop, replace(ROOMY, inodes=0, free_inodes=0)) == {}


def test_full_volumes_explain_the_errors_of_a_client_and_of_nobody_else(
    shop: PlanningCluster,
) -> None:
    fail_requests(shop, "web")
    fail_requests(shop, "blog")
    user = ResourceUser("volume", shop.state.volumes["data"].folder, 99 * GIB, "big")
    alarms = report(shop, ROOMY, replace(FULL_VOLUMES, users=(user,)))
    disk = alarms["disk:node-1:volumes"]
    assert "volume data" in disk.summary
    assert "the commands of db itself" in disk.hint
    assert "/data/big" not in disk.hint
    assert (alarms["errors:web"].cause, alarms["errors:blog"].cause) == (disk.id, "")
    assert "roll it back" not in alarms["errors:web"].hint
    assert set(find_last_change_before_each_alarm(shop.state, list(alarms.values()))) == {
        "errors:blog"
    }


def test_nearly_full_disk_explains_nothing(shop: PlanningCluster) -> None:
    fail_requests(shop, "web")
    assert report(shop, ROOMY, replace(FULL_VOLUMES, free_bytes=GIB))["errors:web"].cause == ""


def test_crashes_lead_back_through_the_lost_dependency_to_the_disk(shop: PlanningCluster) -> None:
    for service in ("db", "web"):
        crash_allocation(shop, alloc_of(shop, service), "exited with code 1")
    assert report(shop, ROOMY)["service:web"].cause == "service:db"
    alarms = report(shop, ROOMY, FULL_VOLUMES)
    assert find_root_cause(alarms["service:web"], alarms).id == "disk:node-1:volumes"


@pytest.mark.parametrize(
    ("last_line", "cause"), [("write: No space left on device", "disk:node-1"), ("KeyError", "")]
)
def test_failed_deploy_is_blamed_on_a_full_disk_only_if_it_ran_into_it(
    shop: PlanningCluster, last_line: str, cause: str
) -> None:
    (deploy,) = shop.state.deploys.values()
    failure = DeployFailure(reason="it exited", node="node-1", logs=(last_line,))
    failed = replace(deploy, outcome="rolled_back", failure=failure)
    shop.state = replace(shop.state, deploys={**shop.state.deploys, deploy.id: failed})
    assert report(shop, replace(ROOMY, free_bytes=0))[f"deploy:{deploy.id}"].cause == cause


def test_kernel_limit_warns_early_and_explains_errors_once_reached(shop: PlanningCluster) -> None:
    fail_requests(shop, "blog")
    limit = KernelLimitUsage(
        name="conntrack", unit="connections", used=85, limit=100, effect="drops", line="sysctl -w"
    )
    alarms = report(shop, ROOMY, limits=(limit,))
    warning = alarms["machine:node-1:conntrack"]
    assert (warning.severity, warning.command, alarms["errors:blog"].cause) == (
        "soon",
        limit.line,
        "",
    )
    assert (
        report(shop, ROOMY, limits=(replace(limit, used=100),))["errors:blog"].cause == warning.id
    )


def test_low_memory_names_its_largest_user(shop: PlanningCluster) -> None:
    user = ResourceUser("container", alloc_of(shop, "web"), 6 * GIB)
    (alarm,) = report(shop, ROOMY, memory_free_bytes=1 << 20, memory_users=(user,)).values()
    assert user.name in alarm.summary
    assert alarm.command == "mill restart web"


def test_node_with_few_free_addresses_raises_a_warning(shop: PlanningCluster) -> None:
    shop.deploy(make_service("worker", replicas=225, cpu_milli=1, memory_bytes=1 << 20))
    (alarm,) = report(shop, ROOMY).values()
    assert alarm.id == "machine:node-1:addresses"
    assert "228 of its 253" in alarm.summary
    assert "worker 225" in alarm.summary

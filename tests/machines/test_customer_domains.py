"""A small server behind a balancer serves many domains, through a rollback and an upgrade."""

from __future__ import annotations

import asyncio
import re
import shutil
from pathlib import Path

import pytest

from reconciler.edge.envoy.process import DRAIN_TIME_S
from reconciler.executor.containerd.cgroups import count_oom_kills
from reconciler.util.processes import pids_in_cgroup
from tests.edge.nodes import LoadGenerator
from tests.machines.cluster import ROOT, LabClusterFactory
from tests.machines.customer_domains import CONTAINER_MB, CustomerDomains, limit_node_memory
from tests.upgrade.versions import LAST_RELEASE_COMMIT, extract_release

pytestmark = [
    pytest.mark.containers,
    pytest.mark.programs("haproxy", "pebble"),
    pytest.mark.soak,
    pytest.mark.timeout(1800),
]


@pytest.fixture
def site(make_machines: LabClusterFactory, monkeypatch: pytest.MonkeyPatch) -> CustomerDomains:
    """Provide a machine with both proxy settings, which need the most filter chains."""
    site = CustomerDomains(make_machines(1))
    monkeypatch.setenv("MILL_PROXY_PROTOCOL_FROM", site.balancer)
    monkeypatch.setenv("MILL_TRUSTED_PROXIES", "192.0.2.0/24")
    return site


def test_envoy_stays_under_160_mb_for_60_certificates_and_350_mb_for_300(
    make_machines: LabClusterFactory,
) -> None:
    async def grow() -> None:
        await site.deploy(1)
        load = LoadGenerator(*site.list_visitors(), interval_s=0.5)
        for count, limit_mb in ((60, 160), (300, 350)):
            await site.deploy(count)
            await load.wait_for_results(120)  # The last filter chains follow a quiet period.
            print(f"Envoy's peak is {site.read_envoy_mb('VmHWM')} MB")
            assert site.read_envoy_mb("VmHWM") < limit_mb
        assert set(await load.stop()) == {"v1"}

    site = CustomerDomains(make_machines(1))
    site.machines.form_cluster(1)
    site.run(grow)


def test_node_with_1_gb_grows_to_300_domains_and_rolls_back_without_a_failed_request(
    site: CustomerDomains,
) -> None:
    async def grow_and_roll_back() -> None:
        await site.deploy(1)
        envoy = site.find_envoy_pid()
        assert envoy in pids_in_cgroup(cgroup)
        load = LoadGenerator(*site.list_visitors(), interval_s=0.2)
        for count in (30, 60, 70, 150, 294):
            await site.deploy(count)
        has_http3 = asyncio.create_task(site.wait_for_http3(site.hosts[-1]))
        for count in range(294, 301):  # a bad release, and more sign-ups than revisions are kept
            await site.deploy(count, "v2")
        assert {await site.get(host) for host in site.hosts} == {"v2"}
        await asyncio.to_thread(site.machines.mill, 1, "rollback", "web", "--keep-routes", "--yes")
        assert [await site.get(host) for host in site.hosts] == ["v1"] * 300
        await has_http3
        assert {await site.get_by_http3(host) for host in site.hosts[::10]} == {"v1"}
        results = await load.stop()
        print(f"{results}; Envoy's peak is {site.read_envoy_mb('VmHWM')} MB")
        early_stops = re.findall(".*drain_timed_out.*", site.machines.agent_log(1))
        print("containers that stopped while Envoy still used them:", *early_stops, sep="\n")
        assert set(results) == {"v1", "v2"}
        assert site.pebble.issued_count() == 300
        assert site.find_envoy_pid() == envoy
        assert count_oom_kills(cgroup) == 0

    # The containers of `admin` and of both versions of `web` have their own cgroups.
    with limit_node_memory(site.machines, 1000 - 3 * CONTAINER_MB) as cgroup:
        site.machines.form_cluster(1)
        site.run(grow_and_roll_back)


def test_upgrade_and_way_back_fail_no_request_and_restart_nothing(
    site: CustomerDomains, tmp_path: Path
) -> None:
    machines = site.machines
    old = extract_release(tmp_path, LAST_RELEASE_COMMIT)
    # Filter chains contain a module's path, so both versions need the same one, as in a package.
    installed = machines.trees[1] = shutil.copytree(old, tmp_path / "installed")
    machines.form_cluster(1)

    def restart_agent(tree: Path) -> None:
        machines.kill_agent(1)
        shutil.rmtree(installed / "reconciler")
        shutil.copytree(tree / "reconciler", installed / "reconciler")
        machines.start_agent(1)
        machines.wait_until(lambda: bool(machines.get_json(1, "status")))

    async def upgrade_and_go_back() -> None:
        await site.deploy(12)
        processes = site.find_envoy_pid(), machines.containers(1)
        load = LoadGenerator(*site.list_visitors(), interval_s=0.2)
        for tree in (ROOT, old, ROOT):
            websockets = [await site.open_websocket(host) for host in ("plain", *site.hosts)]
            await asyncio.to_thread(restart_agent, tree)
            await site.deploy(len(site.hosts) + 1)
            # Of these filter chains, only that of plain HTTP differs from the last release's.
            (plain, _), *secure = websockets
            await asyncio.wait_for(plain.read(), 3 * DRAIN_TIME_S)
            await load.wait_for_results(200)
            assert not any(writer.is_closing() for _, writer in secure)
            for _, writer in websockets:
                writer.transport.abort()
            print(f"Envoy now has {site.read_envoy_mb('VmRSS')} MB")
        results = await load.stop()
        print(results)
        assert set(results) == {"v1"}
        assert (site.find_envoy_pid(), machines.containers(1)) == processes
        assert "envoy_refused" not in machines.agent_log(1)

    site.run(upgrade_and_go_back)

"""No name in mill's nftables rules can become a keyword, and a version replaces another's."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from reconciler.executor.builds.sandbox import build_firewall_rules
from reconciler.net.drill_isolation import load_drill_rules
from reconciler.net.host_uplink_and_routes import SlirpUplink, stop_slirp
from reconciler.net.netns import NodeNetworkLayout
from reconciler.net.network_namespace_setup import ensure_node_network, remove_all_namespaces
from reconciler.net.network_policy import ensure_network_policy
from reconciler.net.nftables import run_nft_transaction
from reconciler.net.preview_isolation import load_preview_rules
from reconciler.net.service_nat import ServiceNat, ensure_service_nat
from tests.machines.lab import OUTSIDE_ADDRESS
from tests.net.lab_network import (
    LabNetwork,
    bind_socket,
    connect_from,
    list_chains_with_rules,
    list_names,
    open_tcp_connection,
)
from tests.upgrade.versions import ROOT, extract_release

NAME_RE = re.compile(r"mill_\w+|mill-[0-9a-z]+")
MODULES_WITH_RULES = {
    "sandbox.py",
    "drill_isolation.py",
    "host_uplink_and_routes.py",
    "network_policy.py",
    "nftables.py",
    "preview_isolation.py",
    "service_nat.py",
}
VIP, WEB, API, OTHER = "10.97.0.1", "10.77.1.10", "10.77.2.10", "10.77.1.11"
AGENT_SCRIPT = """
import asyncio, subprocess
from reconciler.net import network_namespace_setup as setup
from reconciler.net.addresses import ClusterAddressPlan
from reconciler.net.netns import NodeNetworkLayout, TunnelOverlay
from reconciler.net.network_policy import ensure_network_policy
from reconciler.net.service_nat import ServiceNat, ensure_service_nat
async def main():
    layout = {layout!r}
    await setup.ensure_node_network(layout)
    subprocess.run(["nft", "list", "ruleset"])
    await setup.ensure_routes_to_peer_nodes(layout, {peers!r})
    await ensure_network_policy(layout, {networks!r})
    await ensure_service_nat(layout, ServiceNat({backends!r}))
asyncio.run(main())
"""
"""The steps of an agent's start, in their order. It prints the machine's rules after the first."""
GUARDS_SCRIPT = """
import asyncio
from reconciler.net.addresses import ClusterAddressPlan
from reconciler.net.drill_isolation import isolate_for_drill
from reconciler.net.netns import NodeNetworkLayout, TunnelOverlay
from reconciler.net.preview_isolation import isolate_preview_container
asyncio.run(isolate_for_drill({layout!r}, lambda: True))
asyncio.run(isolate_preview_container({layout!r}, "web-aaaaaa"))
"""
STRICT_NFT = r"""#!/bin/sh
[ "$*" = "-f -" ] || exec {nft} "$@"
sed -E 's/(^|[ @])(services|networks|previews|drill|tunnel|peers)( |$)/\1limit\3/g' | {nft} -f -
"""
"""An nft for which some of the former names are keywords."""


def run_version(network: LabNetwork, tree: Path, script: str, programs: Path = Path()) -> str:
    environment = ["env", "-C", str(tree), "sh", "-c", f'PATH={programs}:$PATH exec "$@"', "sh"]
    result = network.lab.run(1, [*environment, sys.executable, "-c", script])
    assert result.returncode == 0, result.stderr
    return result.stdout


def test_no_other_module_defines_nftables_objects() -> None:
    """A new module with rules belongs in the next test."""
    definition = re.compile(r'"(add|create) (table|chain|set|map|counter|quota|flowtable|ct) ')
    paths = (ROOT / "reconciler").rglob("*.py")
    assert {p.name for p in paths if definition.search(p.read_text())} == MODULES_WITH_RULES


@pytest.mark.slow
@pytest.mark.containers
def test_every_name_has_mills_prefix(lab_network: LabNetwork, tmp_path: Path) -> None:
    lab_network.set_up_nodes(1)
    machine = lab_network.nodes[1]
    dev = NodeNetworkLayout(lab_network.nodes[2].tag, "dev", 2)
    path = dev.node_netns_path

    async def load_all_rules() -> None:
        await ensure_node_network(dev)
        await SlirpUplink(dev, tmp_path / "log").ensure_running()
        await stop_slirp(dev)
        await ensure_service_nat(dev, ServiceNat({VIP: tuple(f"10.77.2.{n}" for n in range(20))}))
        await ensure_network_policy(dev, {"ip": (WEB,), "tunnel": (API,)})
        await load_preview_rules(dev)
        await load_drill_rules(dev)
        await run_nft_transaction(path, build_firewall_rules(()))

    try:
        lab_network.run_on(2, load_all_rules())
        names = list_names(path, lab_network.lab.machine(1).netns)
    finally:
        lab_network.run_on(2, remove_all_namespaces(dev.tag))
    assert {machine.nftables_table_name, "mill_build", "mill_outside"} < names
    assert [name for name in names if not NAME_RE.fullmatch(name)] == []


@pytest.mark.slow
@pytest.mark.containers
@pytest.mark.parametrize(
    "commit",
    ["922c2356", pytest.param("edd86a29", marks=pytest.mark.soak)],
    ids=["0.13.0", "0.12.0"],
)
def test_upgrade_keeps_connections_and_leaves_no_rule_of_the_old_version(
    lab_network: LabNetwork, tmp_path: Path, commit: str
) -> None:
    old = extract_release(tmp_path, commit)
    layout, machine = lab_network.nodes[1], lab_network.lab.machine(1).netns
    namespaces = machine, layout.node_netns_path
    peers = {2: lab_network.hosts[2]}
    (tmp_path / "nft").write_text(STRICT_NFT.format(nft=shutil.which("nft")))
    (tmp_path / "nft").chmod(0o755)

    def start_agent(tree: Path, backend: str, programs: Path = Path()) -> str:
        networks = {"shop": (WEB, API, VIP, backend)}
        script = AGENT_SCRIPT.format(
            layout=layout, peers=peers, networks=networks, backends={VIP: (backend,)}
        )
        return run_version(lab_network, tree, script, programs)

    if subprocess.run(["unshare", "--net", "nft", "add table ip tunnel"], check=False).returncode:
        pytest.skip("this nftables rejects the rules of the older versions")
    lab_network.set_up_nodes(2)
    lab_network.set_peers(2, 1)
    start_agent(old, API)
    web, api = lab_network.create_container(1), lab_network.create_container(2)
    other = lab_network.create_container(1, "other", OTHER)
    with (
        open_tcp_connection(web, api, API, via=VIP) as to_service,
        open_tcp_connection(web, lab_network.lab.machine(0).netns, OUTSIDE_ADDRESS) as to_outside,
        closing(bind_socket(other, OTHER, port=80)),
        closing(bind_socket(api, API, port=80)),
    ):
        for backend in (API, OTHER):
            first_rules = start_agent(ROOT, backend, tmp_path)
            assert to_service(b"open") == to_outside(b"open") == b"open"
            assert connect_from(web, VIP, 80)
            assert connect_from(web, OTHER, 80) == (backend == OTHER)
            assert lab_network.hosts[2] in first_rules, "the peer's packets were dropped"
            assert all(map(NAME_RE.fullmatch, list_names(*namespaces)))


@pytest.mark.slow
@pytest.mark.containers
def test_upgrade_replaces_the_guards_of_running_containers(
    lab_network: LabNetwork, tmp_path: Path
) -> None:
    lab_network.set_up_nodes(1)
    lab_network.create_container(1)
    layout = lab_network.nodes[1]
    old = extract_release(tmp_path, "922c2356")
    run_version(lab_network, old, GUARDS_SCRIPT.format(layout=layout))
    chains = list_chains_with_rules(layout.node_netns_path)
    lab_network.run_on(1, ensure_node_network(layout))
    assert list_chains_with_rules(layout.node_netns_path) == {f"mill_{name}" for name in chains}
    assert all(map(NAME_RE.fullmatch, list_names(layout.node_netns_path)))

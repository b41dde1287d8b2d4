"""Node and container network namespaces on a real kernel, with sockets in place of containers."""

import asyncio
import os
import socket
import subprocess
from collections.abc import AsyncIterator
from contextlib import closing
from pathlib import Path

import pytest

from reconciler.net import netns as network_command
from reconciler.net import network_namespace_setup
from reconciler.net.netns import NetworkSetupError, NodeNetworkLayout, create_socket_in_namespace

pytestmark = [pytest.mark.containers, pytest.mark.slow]

TIMEOUT_S = 20.0


@pytest.fixture
async def tag() -> AsyncIterator[str]:
    name = f"{os.getpid() & 0xFFFFFFFF:08x}"
    await network_namespace_setup.remove_all_namespaces(name)
    yield name
    await network_namespace_setup.remove_all_namespaces(name)


@pytest.fixture
async def nodes(tag: str) -> tuple[NodeNetworkLayout, NodeNetworkLayout]:
    layouts = (NodeNetworkLayout(tag, "node-1", 1, (2,)), NodeNetworkLayout(tag, "node-2", 2, (1,)))
    await asyncio.gather(
        *(network_namespace_setup.ensure_node_network(layout) for layout in layouts)
    )
    return layouts


def listen(netns: str, address: str, port: int) -> socket.socket:
    server = create_socket_in_namespace(netns, socket.AF_INET, socket.SOCK_STREAM)
    server.bind((address, port))
    server.listen()
    return server


def connect_from(netns: str, address: str, port: int, timeout_s: float = TIMEOUT_S) -> str:
    """Connect from `netns` and return the connection's source address."""
    with closing(create_socket_in_namespace(netns, socket.AF_INET, socket.SOCK_STREAM)) as client:
        client.settimeout(timeout_s)
        client.connect((address, port))
        return str(client.getsockname()[0])


def ip(*arguments: str) -> str:
    return subprocess.run(["ip", *arguments], capture_output=True, text=True, check=True).stdout


def touch(path: str) -> None:
    Path(path).touch()


def list_namespaces(tag: str) -> set[str]:
    return {path.name for path in Path("/run/netns").glob(f"mill-{tag}-*")}


def dump_host_state(tags: tuple[str, ...]) -> tuple[list[str], str]:
    """Return the state that a sweep must restore: tagged mounts, and the host's links, routes and
    rules.
    """
    mounts = [
        line.split()[4]
        for line in Path("/proc/self/mountinfo").read_text().splitlines()
        if any(tag in line for tag in tags)
    ]
    output = (
        ip(*args)
        for args in (["-br", "link"], ["-br", "addr"], ["route", "show", "table", "all"], ["rule"])
    )
    return sorted(mounts), "".join(output) + Path("/proc/sys/net/ipv4/ip_forward").read_text()


async def test_containers_on_two_nodes_connect_without_nat(
    nodes: tuple[NodeNetworkLayout, NodeNetworkLayout],
) -> None:
    first, second = nodes
    web = await network_namespace_setup.ensure_container_network(first, "web-aaaaaa", "10.77.1.10")
    api = await network_namespace_setup.ensure_container_network(second, "api-bbbbbb", "10.77.2.10")
    with closing(listen(api, "0.0.0.0", 80)) as server:
        assert connect_from(web, "10.77.2.10", 80) == "10.77.1.10"
        assert server.accept()[1][0] == "10.77.1.10"


async def test_node_reaches_allocations_on_all_nodes(
    nodes: tuple[NodeNetworkLayout, NodeNetworkLayout],
) -> None:
    first, second = nodes
    web = await network_namespace_setup.ensure_container_network(first, "web-aaaaaa", "10.77.1.10")
    with closing(listen(web, "0.0.0.0", 80)):
        assert connect_from(first.node_netns_path, "10.77.1.10", 80) == "10.77.1.1"
        assert connect_from(second.node_netns_path, "10.77.1.10", 80) == "172.31.77.2"


async def test_virtual_address_is_served_by_containers_local_node(
    nodes: tuple[NodeNetworkLayout, NodeNetworkLayout],
) -> None:
    for layout, address in zip(nodes, ("10.77.1.10", "10.77.2.10"), strict=True):
        netns = await network_namespace_setup.ensure_container_network(
            layout, "web-aaaaaa", address
        )
        with closing(listen(layout.node_netns_path, "10.97.3.4", 8080)) as server:
            assert connect_from(netns, "10.97.3.4", 8080) == address
            assert server.accept()[1][0] == address


async def test_repeated_setup_keeps_open_connections(
    nodes: tuple[NodeNetworkLayout, NodeNetworkLayout],
) -> None:
    first, second = nodes
    web = await network_namespace_setup.ensure_container_network(first, "web-aaaaaa", "10.77.1.10")
    api = await network_namespace_setup.ensure_container_network(second, "api-bbbbbb", "10.77.2.10")
    with (
        closing(listen(api, "0.0.0.0", 80)) as server,
        closing(create_socket_in_namespace(web, socket.AF_INET, socket.SOCK_STREAM)) as client,
    ):
        client.settimeout(TIMEOUT_S)
        client.connect(("10.77.2.10", 80))
        accepted = server.accept()[0]
        await asyncio.gather(
            *(network_namespace_setup.ensure_node_network(layout) for layout in nodes),
            *(
                network_namespace_setup.ensure_container_network(first, "web-aaaaaa", "10.77.1.10")
                for _ in range(3)
            ),
        )
        client.sendall(b"still here")
        assert accepted.recv(10) == b"still here"
        accepted.close()
    assert await network_namespace_setup.list_container_networks(first) == ["web-aaaaaa"]


async def test_node_is_unreachable_while_its_link_is_down(
    nodes: tuple[NodeNetworkLayout, NodeNetworkLayout],
) -> None:
    first, second = nodes
    web = await network_namespace_setup.ensure_container_network(first, "web-aaaaaa", "10.77.1.10")
    with closing(listen(web, "0.0.0.0", 80)):
        await network_namespace_setup.disconnect_from_dev_hub_bridge(first)
        with pytest.raises(OSError, match=r"timed out|No route"):
            connect_from(second.node_netns_path, "10.77.1.10", 80, timeout_s=0.3)
        assert connect_from(first.node_netns_path, "10.77.1.10", 80)
        await network_namespace_setup.ensure_node_network(first)
        assert connect_from(second.node_netns_path, "10.77.1.10", 80) == "172.31.77.2"


async def test_reused_address_is_reachable_immediately(
    nodes: tuple[NodeNetworkLayout, NodeNetworkLayout],
) -> None:
    first, second = nodes
    for alloc in ("web-aaaaaa", "web-bbbbbb", "web-cccccc"):
        netns = await network_namespace_setup.ensure_container_network(first, alloc, "10.77.1.10")
        with closing(listen(netns, "0.0.0.0", 80)):
            assert connect_from(second.node_netns_path, "10.77.1.10", 80)
        await network_namespace_setup.remove_container_network(first, alloc)
        await network_namespace_setup.remove_container_network(first, alloc)
    assert await network_namespace_setup.list_container_networks(first) == []


async def test_namespace_kept_alive_by_socket_does_not_block_its_replacement(
    nodes: tuple[NodeNetworkLayout, NodeNetworkLayout],
) -> None:
    first, _ = nodes
    netns = await network_namespace_setup.ensure_container_network(
        first, "web-aaaaaa", "10.77.1.10"
    )
    with closing(listen(netns, "0.0.0.0", 80)):
        ip("netns", "del", Path(netns).name)
        netns = await network_namespace_setup.ensure_container_network(
            first, "web-aaaaaa", "10.77.1.10"
        )
        with closing(listen(netns, "0.0.0.0", 81)):
            assert connect_from(first.node_netns_path, "10.77.1.10", 81)


async def test_empty_file_left_by_reboot_becomes_a_namespace(
    nodes: tuple[NodeNetworkLayout, NodeNetworkLayout],
) -> None:
    first, _ = nodes
    touch(first.container_netns_path("web-aaaaaa"))
    netns = await network_namespace_setup.ensure_container_network(
        first, "web-aaaaaa", "10.77.1.10"
    )
    with closing(listen(netns, "10.77.1.10", 80)):
        assert connect_from(first.node_netns_path, "10.77.1.10", 80)


async def test_route_to_removed_peer_is_deleted(
    nodes: tuple[NodeNetworkLayout, NodeNetworkLayout],
) -> None:
    first, _ = nodes
    await network_namespace_setup.ensure_node_network(
        NodeNetworkLayout(first.tag, first.node, 1, (3,))
    )
    output = ip("-n", first.node_netns, "route")
    assert "10.77.3.0/24 via 172.31.77.3" in output
    assert "10.77.2.0/24" not in output


async def test_remove_node_also_removes_its_containers(
    nodes: tuple[NodeNetworkLayout, NodeNetworkLayout],
) -> None:
    first, second = nodes
    await network_namespace_setup.ensure_container_network(first, "web-aaaaaa", "10.77.1.10")
    await network_namespace_setup.ensure_container_network(second, "api-bbbbbb", "10.77.2.10")
    await network_namespace_setup.remove_node_network(first)
    await network_namespace_setup.remove_node_network(first)
    assert list_namespaces(first.tag) == {
        first.hub_netns,
        second.node_netns,
        second.container_netns("api-bbbbbb"),
    }


async def test_sweep_removes_only_its_tag_and_restores_host(tag: str, tmp_path: Path) -> None:
    other = NodeNetworkLayout(f"{tag[1:]}x", "node-1", 1)
    try:
        await network_namespace_setup.ensure_container_network(
            await _set_up_node(other), "web-aaaaaa", "10.77.1.10"
        )
        before = dump_host_state((tag, other.tag))
        layout = await _set_up_node(NodeNetworkLayout(tag, "node-1", 1))
        netns = await network_namespace_setup.ensure_container_network(
            layout, "web-aaaaaa", "10.77.1.10"
        )
        pinned_path = tmp_path / f"mill-{tag}" / "host"
        await network_namespace_setup.bind_mount_host_namespace(pinned_path)
        with closing(listen(netns, "0.0.0.0", 80)):
            removed = await network_namespace_setup.remove_all_namespaces(tag)
        assert set(removed) == {
            layout.hub_netns,
            layout.node_netns,
            Path(netns).name,
            str(pinned_path),
        }
        assert dump_host_state((tag, other.tag)) == before
        assert list_namespaces(tag) == set()
        assert await network_namespace_setup.remove_all_namespaces(tag) == ()
        assert await network_namespace_setup.list_container_networks(other) == ["web-aaaaaa"]
    finally:
        await network_namespace_setup.remove_all_namespaces(other.tag)


async def _set_up_node(layout: NodeNetworkLayout) -> NodeNetworkLayout:
    await network_namespace_setup.ensure_node_network(layout)
    return layout


async def test_socket_in_pinned_host_namespace_is_reachable_from_host(tmp_path: Path) -> None:
    pinned_path = tmp_path / "host"
    try:
        await network_namespace_setup.bind_mount_host_namespace(pinned_path)
        await network_namespace_setup.bind_mount_host_namespace(pinned_path)
        with (
            closing(listen(str(pinned_path), "127.0.0.1", 0)) as server,
            closing(socket.create_connection(server.getsockname(), timeout=TIMEOUT_S)),
        ):
            assert server.accept()[1][0] == "127.0.0.1"
    finally:
        assert network_command.remove_namespace(pinned_path)
    assert not pinned_path.exists()


def test_socket_in_missing_namespace_fails_with_its_path() -> None:
    with pytest.raises(NetworkSetupError, match="No such file") as caught:
        create_socket_in_namespace("/run/netns/mill-none", socket.AF_INET, socket.SOCK_STREAM)
    assert caught.value.at == "/run/netns/mill-none"


async def test_failed_step_reports_command_and_namespace(tag: str) -> None:
    layout = NodeNetworkLayout(tag, "node-1", 1)
    await network_namespace_setup.ensure_dev_hub_bridge(layout)
    with pytest.raises(NetworkSetupError, match=f"link set {layout.hub_veth_name} down") as caught:
        await network_namespace_setup.disconnect_from_dev_hub_bridge(layout)
    assert caught.value.at == layout.hub_netns


async def test_ipv6_options_are_omitted_on_kernel_without_ipv6(
    tag: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Such a kernel rejects the whole command, which would leave the link down."""
    monkeypatch.setattr(network_command, "IPV6_PROC_PATH", tmp_path / "if_inet6")
    layout = NodeNetworkLayout(tag, "node-1", 1)
    await network_namespace_setup.ensure_node_network(layout)
    output = ip("-n", layout.node_netns, "-details", "link", "show", layout.bridge_name)
    assert "UP" in output
    assert "addrgenmode none" not in output
    await network_namespace_setup.ensure_container_network(layout, "web-1", "10.77.1.2")
    output = ip("-n", layout.container_netns("web-1"), "-details", "link", "show", "eth0")
    assert "UP" in output
    assert "addrgenmode none" not in output


async def test_container_link_is_set_up_and_removed_without_running_a_program(
    tag: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    layout = NodeNetworkLayout(tag, "node-1", 1)
    await network_namespace_setup.ensure_node_network(layout)
    ip("-n", layout.node_netns, "link", "set", layout.bridge_name, "mtu", "1400")
    with monkeypatch.context() as patch:
        patch.setenv("PATH", "")
        await network_namespace_setup.ensure_container_network(layout, "web-1", "10.77.1.2")
        await network_namespace_setup.ensure_container_network(layout, "web-2", "10.77.1.3")
        await network_namespace_setup.remove_container_network(layout, "web-2")
    inside = ("-n", layout.container_netns("web-1"))
    container_end = ip(*inside, "address", "show", "eth0")
    assert "mtu 1400" in container_end
    assert "link/ether 02:4d:0a:4d:01:02" in container_end
    assert "inet 10.77.1.2/24" in container_end
    assert "inet6" not in container_end
    assert "default via 10.77.1.1 dev eth0" in ip(*inside, "route")
    node_ends = ip("-n", layout.node_netns, "address", "show", "master", layout.bridge_name)
    assert layout.container_veth_name("web-1") in node_ends
    assert layout.container_veth_name("web-2") not in node_ends
    assert "mtu 1400" in node_ends
    assert "inet6" not in node_ends


async def test_link_created_by_version_0_6_is_kept_and_can_be_removed(tag: str) -> None:
    layout = NodeNetworkLayout(tag, "node-1", 1)
    await network_namespace_setup.ensure_node_network(layout)
    name, link = layout.container_netns("web-1"), layout.container_veth_name("web-1")
    ip("netns", "add", name)
    await network_command.run_ip_commands(
        name,
        f"link add eth0 address 02:4d:0a:4d:01:02 type veth peer name {link} "
        f"netns {layout.node_netns}",
        "link set lo up",
        "addr replace 10.77.1.2/24 dev eth0",
        "link set eth0 addrgenmode none up",
        "route replace default via 10.77.1.1",
    )
    await network_command.run_ip_commands(
        layout.node_netns, f"link set {link} addrgenmode none master {layout.bridge_name} up"
    )
    index = ip("-n", layout.node_netns, "link", "show", link).partition(":")[0]
    netns = await network_namespace_setup.ensure_container_network(layout, "web-1", "10.77.1.2")
    assert ip("-n", layout.node_netns, "link", "show", link).partition(":")[0] == index
    with closing(listen(netns, "0.0.0.0", 80)):
        assert connect_from(layout.node_netns_path, "10.77.1.2", 80)
        await network_namespace_setup.remove_container_network(layout, "web-1")
        assert link not in ip("-n", layout.node_netns, "link", "show")


async def test_missing_bridge_is_named_in_the_error(tag: str) -> None:
    layout = NodeNetworkLayout(tag, "node-1", 1)
    await network_namespace_setup.ensure_node_network(layout)
    ip("-n", layout.node_netns, "link", "del", layout.bridge_name)
    with pytest.raises(NetworkSetupError, match=f"bridge {layout.bridge_name}: No such device"):
        await network_namespace_setup.ensure_container_network(layout, "web-1", "10.77.1.2")

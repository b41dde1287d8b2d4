"""Names and addresses of a node's network."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from reconciler.net import network_namespace_setup
from reconciler.net.netns import NodeNetworkLayout, TunnelOverlay

TAGS = st.text("0123456789abcdef", min_size=8, max_size=8) | st.just("mill")
ALLOCS = st.from_regex(r"[a-z]([a-z0-9-]{0,50}[a-z0-9])?-[a-z0-9]{6}", fullmatch=True)


@pytest.mark.slow
@settings(deadline=None)
@given(tag=TAGS, number=st.integers(1, 253), alloc=ALLOCS.filter(lambda name: "--" not in name))
def test_interface_names_contain_tag_and_fit_length_limit(
    tag: str, number: int, alloc: str
) -> None:
    layout = NodeNetworkLayout(tag, f"node-{number}", number)
    for name in (
        layout.bridge_name,
        layout.hub_veth_name,
        layout.uplink_interface_name,
        layout.container_veth_name(alloc),
    ):
        assert tag in name
        assert len(name) <= 15
    for name in (layout.hub_netns, layout.node_netns, layout.container_netns(alloc)):
        assert name.startswith(f"mill-{tag}-")
        assert len(name) < 255


@settings(deadline=None)
@given(st.lists(st.integers(0, 36**6 - 1), min_size=2, max_size=253, unique=True))
def test_container_link_names_are_unique_on_a_full_node(numbers: list[int]) -> None:
    layout = NodeNetworkLayout("0123abcd", "node-1", 1)
    links = {layout.container_veth_name(f"web-{number:06}") for number in numbers}
    assert len(links) == len(numbers)


@pytest.mark.parametrize("tag", ["", "*", "../x", "UPPER", "123456789", "a-b"])
def test_invalid_tag_is_rejected(tag: str) -> None:
    with pytest.raises(ValueError, match="tag"):
        NodeNetworkLayout(tag, "node-1", 1)


@pytest.mark.parametrize("number", [0, 254, -1])
def test_node_number_out_of_range_is_rejected(number: int) -> None:
    with pytest.raises(ValueError, match="node number"):
        NodeNetworkLayout("0123abcd", "node-1", number)


@pytest.mark.parametrize("address", ["", "machine.example", "fd00::1", "10.0.0.0/8", "10.0.0.256"])
def test_underlay_without_ipv4_address_is_rejected(address: str) -> None:
    with pytest.raises(ValueError, match=r"[Ee]xpected|[Oo]ctet|empty|permitted"):
        TunnelOverlay(address)


@pytest.mark.parametrize("alloc", ["", "../etc", "a/b", "-x", "a b"])
def test_allocation_id_unsafe_as_file_name_is_rejected(alloc: str) -> None:
    with pytest.raises(ValueError, match="allocation"):
        NodeNetworkLayout("0123abcd", "node-1", 1).container_netns_path(alloc)


@pytest.mark.parametrize("address", ["10.77.2.5", "10.78.1.5", "::1"])
async def test_address_outside_node_subnet_is_rejected_without_side_effects(address: str) -> None:
    with pytest.raises(ValueError, match=r"10\.77\.1\.0/24"):
        await network_namespace_setup.ensure_container_network(
            NodeNetworkLayout("0123abcd", "node-1", 1), "web-aaaaaa", address
        )
    assert (
        await network_namespace_setup.list_container_networks(
            NodeNetworkLayout("0123abcd", "node-1", 1)
        )
        == []
    )

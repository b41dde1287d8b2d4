"""Rotation of the keys that encrypt traffic between nodes: one entry switches all nodes once each
has its key.
"""

from __future__ import annotations

import base64

from reconciler.fsm import commands as c
from reconciler.fsm.apply_nodes import hash_node_public_keys, node_public_key
from tests.fsm.machine import FsmDriver

PUBLIC_KEYS = [base64.b64encode(bytes([number] * 32)).decode() for number in range(4)]


def bootstrap_cluster(traffic: c.TrafficEncryption, nodes: int = 2) -> FsmDriver:
    machine = FsmDriver()
    for number in range(1, nodes + 1):
        machine.add_node(number)
    assert not machine.submit(c.InitCluster("mill-1", "init", "0" * 64, traffic=traffic))
    return machine


def encryption_state(machine: FsmDriver) -> tuple[int, int, bool]:
    return (
        machine.state.tunnel_key_generation,
        machine.state.next_tunnel_key_generation,
        machine.state.is_encryption_disabled,
    )


def test_initial_encryption_follows_init_command_and_defaults_to_off() -> None:
    assert [
        encryption_state(bootstrap_cluster(traffic)) for traffic in ("encrypted", "clear", "")
    ] == [(1, 1, False), (0, 0, True), (0, 0, False)]


def test_rotation_completes_once_all_nodes_have_keys_and_old_keys_are_dropped() -> None:
    machine = bootstrap_cluster("")
    assert "no rotation to key generation 1" in machine.submit(c.ActivateTunnelKeys(1))
    assert not machine.submit(c.BeginTunnelKeyRotation(1))
    assert not machine.submit(c.SetNodeTunnelKey("node-1", 1, PUBLIC_KEYS[0]))
    assert (
        machine.submit(c.ActivateTunnelKeys(1))
        == "cannot switch to the new WireGuard keys: node-2 has no new key yet"
    )
    assert hash_node_public_keys(machine.state, 1) == ""
    assert not machine.submit(c.SetNodeTunnelKey("node-2", 1, PUBLIC_KEYS[1]))
    first = hash_node_public_keys(machine.state, 1)
    assert not machine.submit(c.ActivateTunnelKeys(1))
    assert encryption_state(machine) == (1, 1, False)

    assert not machine.submit(c.BeginTunnelKeyRotation(2))
    assert "already" in machine.submit(c.BeginTunnelKeyRotation(3))
    for number in (1, 2):
        assert not machine.submit(c.SetNodeTunnelKey(f"node-{number}", 2, PUBLIC_KEYS[number + 1]))
    assert (
        hash_node_public_keys(machine.state, 1) == first
    )  # both generations are accepted until the switch
    assert not machine.submit(c.ActivateTunnelKeys(2))
    assert not machine.submit(c.SetNodeTunnelKey("node-1", 2, PUBLIC_KEYS[0]))
    assert machine.state.nodes["node-1"].keys == ((2, PUBLIC_KEYS[0]),)
    assert node_public_key(machine.state.nodes["node-2"], 2) == PUBLIC_KEYS[3]


def test_invalid_node_key_or_generation_is_rejected() -> None:
    machine = bootstrap_cluster("encrypted")
    for command in (
        c.SetNodeTunnelKey("node-9", 1, PUBLIC_KEYS[0]),
        c.SetNodeTunnelKey("node-1", 2, PUBLIC_KEYS[0]),
        c.SetNodeTunnelKey("node-1", 1, "remove"),
        c.SetNodeTunnelKey("node-1", 0, PUBLIC_KEYS[0]),
        c.BeginTunnelKeyRotation(3),
    ):
        before = machine.state.nodes
        assert machine.submit(command)
        assert machine.state.nodes == before


def test_keep_unencrypted_cancels_first_rotation_but_cannot_disable_encryption() -> None:
    machine = bootstrap_cluster("")
    assert not machine.submit(c.BeginTunnelKeyRotation(1))
    assert not machine.submit(c.KeepTrafficUnencrypted())
    assert encryption_state(machine) == (0, 0, True)
    assert machine.submit(c.KeepTrafficUnencrypted())
    assert not machine.submit(c.BeginTunnelKeyRotation(1))
    assert encryption_state(machine) == (0, 1, False)
    assert "already" in bootstrap_cluster("encrypted").submit(c.KeepTrafficUnencrypted())

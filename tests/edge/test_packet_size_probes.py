"""Full-size pings tell a narrow link from one that only loses packets."""

from __future__ import annotations

import random

from reconciler.edge.packet_size_probes import PacketSizeProbes


def simulate(seconds: int, limit: int, loss: float, peers: int = 1) -> tuple[list[int], int]:
    """Return the limits that were reported for the first peer, and the number of pings."""
    probes, rng, reported, sent = PacketSizeProbes(), random.Random(1), [], 0
    addresses = [f"peer-{number}" for number in range(peers)]
    for now in range(seconds):
        for address, size in list(probes.select_probes(addresses, addresses, 8920, now)):
            sent += 1
            if size <= limit and rng.random() >= loss:
                probes.record_reply(address, size)
        reported += filter(None, [probes.limits.get("peer-0")])
    return reported, sent


def test_narrow_link_is_reported_with_its_exact_size_within_half_a_minute() -> None:
    assert set(simulate(30, limit=1376, loss=0.0)[0]) == {1376}


def test_hour_of_heavy_packet_loss_reports_no_limit() -> None:
    assert simulate(3600, limit=9000, loss=0.5)[0] == []


def test_healthy_links_cost_no_more_among_twenty_nodes_than_among_four() -> None:
    assert simulate(600, 9000, 0.0, peers=19)[1] <= simulate(600, 9000, 0.0, peers=3)[1] + 1

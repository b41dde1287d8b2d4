"""Find links that carry small packets, but silently drop large ones. Pure.

Some VPNs and cloud networks do that. The kernel's path MTU then stays too high, and every large
response hangs.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator

import msgspec

MIN_PROBE_INTERVAL_S, PROBE_INTERVAL_PER_PEER_S = 5.0, 2.0
"""How often each peer gets a full-size ping. The total cost does not grow with the cluster."""
RETRY_INTERVAL_S = 1.0
MAX_LOST_PROBES = 20
"""Even a link that loses half of all round trips loses this many in a row only once in a million
times. This many probes also leave enough time to find the largest size that passes.
"""
SMALLEST_BYTES = 28
LARGEST_STEP_BYTES = 8192


class _PeerProbes(msgspec.Struct):
    due_at: float
    lost: int = 0
    """The full-size pings since the last reply to one, including the one in flight."""
    largest_bytes: int = SMALLEST_BYTES
    step_bytes: int = LARGEST_STEP_BYTES
    sent_at: float = float("-inf")


class PacketSizeProbes:
    """Decides which large pings to send, and what their replies show. Sizes are of IP packets."""

    def __init__(self) -> None:
        self._mtu = 0
        self._peers: dict[str, _PeerProbes] = {}

    @property
    def limits(self) -> dict[str, int]:
        """The largest size that passes, for each peer that full-size packets do not reach."""
        return {
            address: peer.largest_bytes
            for address, peer in self._peers.items()
            if peer.lost > MAX_LOST_PROBES and peer.largest_bytes > SMALLEST_BYTES
        }

    @property
    def suspects(self) -> list[str]:
        """The peers that have missed several full-size pings."""
        return [address for address, peer in self._peers.items() if peer.lost > 2]

    def select_probes(
        self, responsive: Collection[str], answered: Collection[str], mtu: int, now: float
    ) -> Iterator[tuple[str, int]]:
        """Yield the address and the size of each ping to send now.

        Only peers that have `answered` the last small ping get any, so that a broken link is not
        taken for a narrow one. Those that are no longer `responsive` are forgotten.
        """
        if mtu != self._mtu:
            self._mtu = mtu
            self._peers = {}
        interval_s = max(MIN_PROBE_INTERVAL_S, PROBE_INTERVAL_PER_PEER_S * len(responsive))
        if self._peers.keys() != set(responsive):
            self._peers = {
                address: self._peers.get(address)
                or _PeerProbes(now + interval_s * number / len(responsive))
                for number, address in enumerate(responsive)
            }
        for address, peer in self._peers.items():
            due_at = peer.sent_at + RETRY_INTERVAL_S if peer.lost else peer.due_at
            if now < due_at or address not in answered:
                continue
            yield address, mtu
            if peer.lost and (size := self._next_search_size(peer)):
                yield address, size
            peer.lost, peer.sent_at, peer.due_at = peer.lost + 1, now, now + interval_s

    def record_reply(self, address: str, size: int) -> None:
        """Record the reply to a ping of this size."""
        if (peer := self._peers.get(address)) is None:
            return
        if size >= self._mtu:
            self._peers[address] = _PeerProbes(peer.due_at)
        else:
            peer.largest_bytes = max(peer.largest_bytes, size)

    def _next_search_size(self, peer: _PeerProbes) -> int:
        """Return the next size of a binary search, or 0. It repeats, since a ping may be lost."""
        step = peer.step_bytes
        while step and peer.largest_bytes + step >= self._mtu:
            step //= 2
        peer.step_bytes = step // 2 or LARGEST_STEP_BYTES
        return peer.largest_bytes + step if step else 0

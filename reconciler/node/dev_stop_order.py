"""Pass the order of stops from exiting nodes to `mill dev`, which then stops their containers."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable
from pathlib import Path

import msgspec

from reconciler.fsm.state import State
from reconciler.node.config import NodeConfig
from reconciler.plan.alloc_stops import plan_alloc_stop_order

_FILE_NAME = "stop-order.json"


class _StopOrder(msgspec.Struct, frozen=True):
    index: int
    waves: list[dict[str, float]]


def save_stop_order(config: NodeConfig, state: State) -> None:
    """Save the whole cluster's order. If that fails, all containers stop together."""
    order = _StopOrder(state.index, plan_alloc_stop_order(state, *state.nodes))
    with contextlib.suppress(OSError):
        Path(config.run, _FILE_NAME).write_bytes(msgspec.json.encode(order))


def load_stop_order(configs: Iterable[NodeConfig]) -> list[dict[str, float]]:
    """Return the newest order that any of these nodes has saved."""
    orders = [_StopOrder(0, [])]
    for config in configs:
        with contextlib.suppress(OSError, msgspec.DecodeError):
            data = Path(config.run, _FILE_NAME).read_bytes()
            orders.append(msgspec.json.decode(data, type=_StopOrder))
    return max(orders, key=lambda order: order.index).waves

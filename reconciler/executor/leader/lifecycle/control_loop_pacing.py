"""Space out the passes of the loops that examine every allocation.

Each report from an agent could start a pass, and a larger cluster has both more reports and longer
passes. Pausing in proportion to its size keeps a loop's share of the processor constant.
"""

from __future__ import annotations

from reconciler.fsm.allocation_index import count_active_allocs, select_by_status
from reconciler.fsm.state import State
from reconciler.fsm.state_records import ENDED_STATUSES

MAX_EXAMINED_PER_S = 20_000
"""How many allocations a loop examines in a second: with 5,000, passes are 0.25 s apart."""
MIN_PAUSE_S = 0.002
"""A shorter pause would save less than its timer costs."""
MAX_PAUSE_S = 0.5


def delay_between_loop_iterations_s(state: State) -> float:
    """Return the shortest time between two passes over all allocations; 0 in a small cluster."""
    active_runs = len(state.runs) - len(select_by_status(state.runs, ENDED_STATUSES))
    pause_s = (count_active_allocs(state.allocations) + active_runs) / MAX_EXAMINED_PER_S
    return min(pause_s, MAX_PAUSE_S) if pause_s >= MIN_PAUSE_S else 0.0

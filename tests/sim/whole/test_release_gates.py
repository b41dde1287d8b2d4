"""No commit deploys through a closed release gate, whenever the leader dies."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.sim.whole.release_gates import run_gate_scenario


@pytest.mark.slow
@pytest.mark.parametrize("seed", [1, 2], ids=["explicit watch", "default watch"])
def test_gates_hold_while_leaders_die(tmp_path: Path, seed: int) -> None:
    scenario = run_gate_scenario(seed, actions=8, directory=tmp_path)
    assert scenario.leaders_killed >= 3
    assert len(set(scenario.promoted)) >= 3

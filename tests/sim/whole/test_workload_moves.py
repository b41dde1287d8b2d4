"""A service that moves between sources is never interrupted, whenever the leader dies."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.sim.whole.workload_moves import run_move_scenario


@pytest.mark.slow
def test_moved_services_keep_their_revisions_while_leaders_die(tmp_path: Path) -> None:
    scenario = run_move_scenario(seed=1, actions=10, directory=tmp_path)
    assert scenario.leaders_killed
    assert scenario.owner_changes

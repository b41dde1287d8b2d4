"""Seeds over many runs: what was run is known, and with which code."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.sim import soak
from tests.sim.soak import AT_ONCE, KINDS, ROOT, Soak, code_hash, main, next_turns


def test_a_later_run_goes_on_where_the_last_one_stopped(tmp_path: Path) -> None:
    state = tmp_path / "seeds.json"
    first = Soak(state, "old")
    first.add("log", 0, 10, [7])
    first.add("log", 10, 20, [])
    first.add("whole", 0, 10, [])
    later = Soak(state, "new")
    assert (later.next("log"), later.next("whole"), later.next("log, bad disks")) == (20, 10, 0)
    later.add("log", 20, 30, [])
    assert (later.count(), later.count(present=True), later.count(kind="log")) == (40, 10, 30)
    assert (later.failures(), later.failures(present=True)) == ([("log", 7)], [])
    assert [(r.first, r.end, r.code) for r in later.ranges] == [
        (0, 20, "old"), (0, 10, "old"), (20, 30, "new")]


def test_no_more_seeds_are_run_than_the_goal_asks_for(tmp_path: Path) -> None:
    turns = next_turns(Soak(tmp_path / "seeds.json", ""), AT_ONCE + 3)
    assert turns == [(0, 0, AT_ONCE), (1, 0, 3)]


def test_a_seed_that_fails_is_told_with_its_replay_and_ends_the_run_badly(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    def fails_at_one(seed: int) -> None:
        assert seed != 1, "broken"

    monkeypatch.setattr(soak, "KINDS", (soak.Kind("log", fails_at_one, "there --seeds"),))
    code = main(["--goal", "4", "--jobs", "1", "--state", str(tmp_path / "seeds.json")])
    told = capfd.readouterr().out
    assert code == 1
    assert "log seed 1 FAILED: AssertionError: broken" in told
    assert "replay: python -m there --seeds 1" in told
    assert "4 seeds, 4 of them with the present code" in told


def test_the_code_that_seeds_ran_is_that_of_both_simulations() -> None:
    assert len(KINDS) == 9
    assert code_hash(ROOT) == code_hash(ROOT)
    assert code_hash(ROOT / "reconciler") != code_hash(ROOT / "tests")

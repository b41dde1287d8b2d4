"""The soak runner records which seeds were run, and with which code."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.sim import soak
from tests.sim.soak import (
    ROOT,
    SEEDS_PER_BATCH,
    SIMULATIONS,
    SoakHistory,
    code_hash,
    main,
    next_batches,
)


def test_soak_resumes_where_last_run_stopped(tmp_path: Path) -> None:
    state = tmp_path / "seeds.json"
    first = SoakHistory(state, "old")
    first.add("log", 0, 10, [7])
    first.add("log", 10, 20, [])
    first.add("whole", 0, 10, [])
    second = SoakHistory(state, "new")
    assert (
        second.next_seed("log"),
        second.next_seed("whole"),
        second.next_seed("log, bad disks"),
    ) == (20, 10, 0)
    second.add("log", 20, 30, [])
    assert (second.count(), second.count(current_code=True), second.count(kind="log")) == (
        40,
        10,
        30,
    )
    assert (second.failures(), second.failures(current_code=True)) == ([("log", 7)], [])
    assert [(r.first, r.end, r.code) for r in second.ranges] == [
        (0, 20, "old"),
        (0, 10, "old"),
        (20, 30, "new"),
    ]


def test_soak_does_not_exceed_seed_goal(tmp_path: Path) -> None:
    batches = next_batches(SoakHistory(tmp_path / "seeds.json", ""), SEEDS_PER_BATCH + 3)
    assert batches == [(0, 0, SEEDS_PER_BATCH), (1, 0, 3)]


def test_seeds_of_other_code_are_not_repeated_and_do_not_count(tmp_path: Path) -> None:
    state = tmp_path / "seeds.json"
    SoakHistory(state, "old").add(soak.SIMULATIONS[0].name, 0, 500, [])
    batches = next_batches(SoakHistory(state, "new"), 210)
    assert sum(end - first for _, first, end in batches) == 210
    assert [first for number, first, _ in batches if number == 0] == [500, 510, 520]


@pytest.mark.slow
def test_failing_seed_prints_replay_command_and_exits_with_1(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture[str]
) -> None:
    def fails_at_one(seed: int) -> None:
        assert seed != 1, "broken"

    monkeypatch.setattr(
        soak, "SIMULATIONS", (soak.SimulationKind("log", fails_at_one, "there --seeds"),)
    )
    code = main(["--goal", "4", "--jobs", "1", "--state", str(tmp_path / "seeds.json")])
    output = capfd.readouterr().out
    assert code == 1
    assert "log seed 1 FAILED: AssertionError: broken" in output
    assert "replay: python -m there --seeds 1" in output
    assert "4 seeds, 4 of them with the current code" in output


@pytest.mark.slow
def test_code_hash_covers_both_simulations() -> None:
    assert len(SIMULATIONS) == 10
    assert code_hash(ROOT) == code_hash(ROOT)
    assert code_hash(ROOT / "reconciler") != code_hash(ROOT / "tests")

"""Each row of failures.md has a scenario, and each loop is in the scenario that breaks them all."""

from __future__ import annotations

from tests.failures import loops
from tests.failures.rows import find_scenarios, list_rows


def test_every_row_has_a_scenario_and_every_scenario_a_row() -> None:
    rows, scenarios = list_rows(), find_scenarios()
    assert len(set(rows)) == len(rows) > 40
    assert [row for row in rows if row not in scenarios] == [], "add a test with @covers(ROW)"
    assert {row: tests for row, tests in scenarios.items() if row not in rows} == {}


def test_every_loop_is_listed_for_fault_injection() -> None:
    listed = [*loops.ITEM_KINDS, *loops.WITH_RARE_ITEMS, *loops.WITHOUT_ITEMS]
    assert sorted(listed) == sorted(loops.find_loops()), "update tests/failures/loops.py"

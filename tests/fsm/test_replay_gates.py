"""Old logs replay to the same state, although some effects depend on the nodes' formats.

Each call of `State.replays_with_format` has two files in `golden/gates/`. Their logs differ only in
the format of a dead node, which is just below the gate in one and at the gate in the other. Release
0.21.0 computed the expected states. Never regenerate them.
"""

from __future__ import annotations

import json
from collections import Counter
from pathlib import Path
from typing import Any

import msgspec
import pytest

import reconciler
from reconciler.fsm.apply_nodes import all_nodes_support_encryption
from reconciler.fsm.state import State
from reconciler.ledger.replicated_state import StateMachine
from tests.fsm.golden_entries import GOLDEN_DIR

pytestmark = pytest.mark.stored_data
GATES_DIR = GOLDEN_DIR / "gates"
RECORDINGS = sorted(GATES_DIR.glob("*.json"))
SOURCE_DIR = Path(reconciler.__file__).parent


def replay(recording: Path) -> State:
    machine = StateMachine()
    for index, line in enumerate(json.loads(recording.read_text())["log"], 1):
        machine.apply(index, bytes.fromhex(line.split()[1]))
    return machine.state


def to_json(state: State) -> dict[str, Any]:
    return json.loads(msgspec.json.encode(state))


def find_calls(method: str) -> Counter[Path]:
    """Count the calls of a method of `State` in each source file."""
    return +Counter(
        {
            path.relative_to(SOURCE_DIR): path.read_text().count(f".{method}(")
            for path in SOURCE_DIR.rglob("*.py")
        }
    )


@pytest.mark.parametrize("recording", RECORDINGS, ids=lambda file: file.stem)
def test_old_log_replays_to_its_recorded_state(recording: Path) -> None:
    expected = json.loads(recording.read_text())["state"]
    assert to_json(replay(recording)) == expected


@pytest.mark.parametrize(("data_format", "expected"), [(2, False), (3, True)])
def test_node_without_encryption_still_counts(data_format: int, expected: bool) -> None:
    state = replay(GATES_DIR / f"encryption-{data_format}.json")
    assert all_nodes_support_encryption(state) == expected


def test_every_gate_is_in_the_state_machine_and_has_its_two_logs() -> None:
    calls = find_calls("replays_with_format")
    assert {path.parts[0] for path in calls} == {"fsm"}
    assert len(RECORDINGS) == 2 * calls.total()


def test_state_machine_does_not_depend_on_the_oldest_supported_version() -> None:
    assert [path for path in find_calls("all_nodes_support_format") if path.parts[0] == "fsm"] == []

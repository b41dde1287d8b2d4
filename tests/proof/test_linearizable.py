"""Histories that the linearizability checker must accept or reject."""

from __future__ import annotations

import itertools
import random
from collections.abc import Sequence
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec.structs import replace

from tests.proof.history import Operation, OperationKind, load_history, save_history
from tests.proof.linearizable import (
    Register,
    SearchLimitError,
    SequentialModel,
    VersionedRegister,
    check_index_order,
    check_linearizable,
)


def write(value: str, invoked: float, returned: float | None, version: int = 0) -> Operation:
    return Operation(
        key="k", kind="write", value=value, invoked=invoked, returned=returned, version=version
    )


def read(value: str, invoked: float, returned: float | None, version: int = 0) -> Operation:
    return Operation(
        key="k", kind="read", value=value, invoked=invoked, returned=returned, version=version
    )


LINEARIZABLE_HISTORIES: dict[str, list[Operation]] = {
    "nothing happened": [],
    "a read of what was never written is absent": [read("", 0, 1)],
    "one after the other": [write("a", 0, 1), read("a", 2, 3), write("b", 4, 5), read("b", 6, 7)],
    "a read beside a write sees the old or the new": [
        write("a", 0, 1),
        write("b", 2, 9),
        read("b", 3, 4),
        read("b", 5, 6),
    ],
    "the old is seen until the new was": [
        write("a", 0, 1),
        write("b", 2, 9),
        read("a", 3, 4),
        read("b", 5, 6),
    ],
    "writes side by side in either order": [
        write("a", 0, 5),
        write("b", 1, 4),
        read("a", 6, 7),
        read("a", 8, 9),
    ],
    "an open write takes effect late": [
        write("a", 0, 1),
        write("b", 2, None),
        read("a", 3, 4),
        read("b", 50, 51),
    ],
    "an open write never takes effect": [write("a", 0, 1), write("b", 2, None), read("a", 50, 51)],
    "an open read says nothing": [write("a", 0, 1), read("zzz", 2, None)],
    "what touches at one instant is concurrent": [write("a", 0, 1), read("", 1, 2)],
}
INVALID_HISTORIES: dict[str, list[Operation]] = {
    "a read of what nobody wrote": [read("a", 0, 1)],
    "a stale read": [write("a", 0, 1), write("b", 2, 3), read("a", 4, 5)],
    "a lost write": [write("a", 0, 1), read("", 2, 3)],
    "the new is seen, then the old again": [
        write("a", 0, 1),
        write("b", 2, 9),
        read("b", 3, 4),
        read("a", 5, 6),
    ],
    "two readers see two orders": [
        write("a", 0, 5),
        write("b", 1, 4),
        read("a", 6, 7),
        read("b", 8, 9),
    ],
    "a write is read before it was asked for": [read("a", 0, 1), write("a", 2, None)],
    "an open write comes and goes": [
        write("a", 0, 1),
        write("b", 2, None),
        read("b", 3, 4),
        read("a", 5, 6),
    ],
}


@pytest.mark.parametrize("name", LINEARIZABLE_HISTORIES)
def test_linearizable_history_is_accepted(name: str) -> None:
    assert check_linearizable(LINEARIZABLE_HISTORIES[name], Register()).ok


@pytest.mark.parametrize("name", INVALID_HISTORIES)
def test_non_linearizable_history_is_rejected(name: str) -> None:
    verdict = check_linearizable(INVALID_HISTORIES[name], Register())
    assert not verdict.ok
    assert verdict.key == "k"
    assert verdict.stuck


def test_versions_reveal_duplicated_and_lost_writes() -> None:
    twice = [write("a", 0, 1, 1), read("a", 2, 3, 2)]
    assert check_linearizable(twice, Register()).ok
    assert not check_linearizable(twice, VersionedRegister()).ok
    lost = [write("a", 0, 5, 1), write("b", 0, 5, 1), read("b", 6, 7, 1)]
    assert check_linearizable(lost, Register()).ok
    assert not check_linearizable(lost, VersionedRegister()).ok


def test_open_write_can_fill_unacknowledged_version() -> None:
    history = [write("a", 0, 1, 1), write("b", 2, None), write("c", 3, 4, 3), read("c", 5, 6, 3)]
    assert check_linearizable(history, VersionedRegister()).ok
    history[1] = write("b", 4.5, None)  # now it starts too late to fill the gap
    assert not check_linearizable(history, VersionedRegister()).ok


def test_keys_are_checked_separately_and_failing_key_is_reported() -> None:
    other = [replace(op, key="other") for op in INVALID_HISTORIES["a stale read"]]
    verdict = check_linearizable(
        [*LINEARIZABLE_HISTORIES["one after the other"], *other], Register()
    )
    assert verdict.key == "other"
    assert "other a" in str(verdict)


def test_value_written_twice_is_an_error() -> None:
    with pytest.raises(ValueError, match="written twice"):
        check_linearizable([write("a", 0, 1), write("a", 2, 3)], Register())


def test_search_beyond_limit_raises_instead_of_deciding() -> None:
    many = [write(str(n), 0, 100) for n in range(20)]
    with pytest.raises(SearchLimitError):
        check_linearizable([*many, read("never", 101, 102)], Register(), limit=1000)


def test_fifty_open_writes_stay_within_search_limit() -> None:
    opened = [write(f"open-{n}", n, None) for n in range(50)]
    acked = [write(f"{n}", 100 + n, 100.5 + n, 25 + n) for n in range(100)]
    history = [*opened, *acked, read("99", 300, 301, 124)]
    assert check_linearizable(history, VersionedRegister(), limit=20_000).ok


@st.composite
def arbitrary_history(draw: st.DrawFn, max_operations: int = 5) -> list[Operation]:
    """Draw a short history with arbitrary times and results."""
    values = ["", *(f"w{n}" for n in range(max_operations))]
    operations = []
    for number in range(draw(st.integers(1, max_operations))):
        kind: OperationKind = draw(st.sampled_from(("read", "write")))
        invoked = draw(st.integers(0, 8))
        returned = draw(st.none() | st.integers(invoked, 9))
        value = f"w{number}" if kind == "write" else draw(st.sampled_from(values))
        version = 0 if returned is None else draw(st.integers(0, 3))
        operations.append(
            Operation(
                key="k", kind=kind, value=value, invoked=invoked, returned=returned, version=version
            )
        )
    return operations


def is_linearizable_by_brute_force(
    history: Sequence[Operation], model: SequentialModel[tuple[int, str]]
) -> bool:
    """Check linearizability by its definition: try every order of the completed operations and any
    open ones.
    """
    open_ = [op for op in history if op.returned is None]
    completed = [op for op in history if op.returned is not None]
    for count in range(len(open_) + 1):
        for subset in itertools.combinations(open_, count):
            if any(
                _is_valid_order(order, model)
                for order in itertools.permutations([*completed, *subset])
            ):
                return True
    return False


def _is_valid_order(order: Sequence[Operation], model: SequentialModel[tuple[int, str]]) -> bool:
    for position, current in enumerate(order):
        if any(
            o.returned is not None and o.returned < current.invoked for o in order[position + 1 :]
        ):
            return False
    state = model.initial
    for current in order:
        if current.kind == "read" and current.returned is None:
            continue
        new = model.step(state, current)
        if new is None:
            return False
        state = new
    return True


@pytest.mark.slow
@settings(max_examples=400, deadline=None)
@given(arbitrary_history())
def test_search_agrees_with_brute_force(history: list[Operation]) -> None:
    model = VersionedRegister()
    assert check_linearizable(history, model).ok is is_linearizable_by_brute_force(history, model)


class RegisterSimulator:
    """Simulates concurrent clients of one register. `fault` is a write's number and the fault to
    apply to it.
    """

    def __init__(self, seed: int, clients: int, open_share: float) -> None:
        self.random = random.Random(seed)
        self.open_share, self.clients = open_share, clients
        self.now, self.version, self.value, self.writes = 0.0, 0, "", 0
        self.history: list[Operation] = []
        self.delayed: list[Operation] = []
        self.fault: tuple[int, str] = (0, "")

    def run(self, steps: int) -> list[Operation]:
        invoked: dict[int, Operation] = {}
        applied: dict[int, Operation] = {}
        for _ in range(steps):
            self.now += 1
            client = self.random.randrange(self.clients)
            if self.delayed and self.random.random() < 0.1:
                self._apply(self.delayed.pop(self.random.randrange(len(self.delayed))))
            if client in applied:
                self._complete(applied.pop(client))
            elif client in invoked:
                operation = invoked.pop(client)
                if self.random.random() < self.open_share:
                    self.history.append(operation)
                    self.delayed.append(operation)
                else:
                    applied[client] = self._apply(operation)
            else:
                invoked[client] = self._invoke(client)
        for operation in [*applied.values(), *(self._apply(op) for op in invoked.values())]:
            self._complete(operation)
        self._complete(self._apply(read("", self.now + 1, None)))
        return self.history

    def _invoke(self, client: int) -> Operation:
        if self.random.random() < 0.5:
            return replace(read("", self.now, None), client=str(client))
        return replace(write(f"{client}-{self.now:g}", self.now, None), client=str(client))

    def _apply(self, operation: Operation) -> Operation:
        if operation.kind == "read":
            return replace(operation, value=self.value, version=self.version)
        self.writes += 1
        number, fault = self.fault
        reported_version = self.version + 1
        if number != self.writes or fault != "lost":
            self.version, self.value = reported_version, operation.value
        if number == self.writes and fault == "twice":
            self.version += 1
        return replace(operation, version=reported_version)

    def _complete(self, operation: Operation) -> None:
        self.now += 1
        self.history.append(replace(operation, returned=self.now))


seeds = st.integers(0, 2**32)


@pytest.mark.slow
@settings(max_examples=150, deadline=None)
@given(seeds, st.integers(1, 6), st.sampled_from((0.0, 0.1, 0.4)), st.integers(0, 200))
def test_history_of_single_register_is_accepted(
    seed: int, clients: int, open_share: float, steps: int
) -> None:
    history = RegisterSimulator(seed, clients, open_share).run(steps)
    assert check_linearizable(history, VersionedRegister()).ok
    assert check_linearizable(history, Register()).ok


@pytest.mark.slow
@settings(max_examples=150, deadline=None)
@given(seeds, st.integers(1, 6), st.sampled_from(("lost", "twice")), st.integers(1, 8))
def test_lost_or_duplicated_write_is_rejected(
    seed: int, clients: int, fault: str, number: int
) -> None:
    simulator = RegisterSimulator(seed, clients, 0.0)
    simulator.fault = (number, fault)
    history = simulator.run(120)
    assert simulator.writes >= number
    assert not check_linearizable(history, VersionedRegister()).ok


@pytest.mark.slow
@settings(max_examples=150, deadline=None)
@given(seeds, st.integers(1, 6), st.sampled_from((0.0, 0.3)))
def test_stale_read_is_rejected(seed: int, clients: int, open_share: float) -> None:
    history = RegisterSimulator(seed, clients, open_share).run(120)
    writes = [op for op in history if op.kind == "write" and op.returned is not None]
    last = max(writes, key=lambda op: op.version)
    assert last.returned is not None
    end_time = max(op.returned or op.invoked for op in history)
    older = next((w for w in writes if w.version < last.version), None)
    stale = read(
        "" if older is None else older.value,
        end_time + 1,
        end_time + 2,
        0 if older is None else older.version,
    )
    assert not check_linearizable([*history, stale], VersionedRegister()).ok
    assert not check_linearizable([*history, stale], Register()).ok


def test_log_index_must_not_decrease_across_keys() -> None:
    first = Operation(key="a", kind="write", value="1", invoked=0, returned=1, index=7)
    second = Operation(key="b", kind="read", invoked=2, returned=3, index=7)
    assert check_index_order([first, second]).ok
    assert not check_index_order([first, replace(second, index=6)]).ok
    assert check_index_order([first, replace(second, index=6, invoked=0.5)]).ok
    assert not check_index_order([first, replace(second, kind="write")]).ok
    assert not check_index_order([first, replace(second, kind="write", invoked=0.5)]).ok


def test_history_round_trips_through_file(tmp_path: Path) -> None:
    history = RegisterSimulator(1, 3, 0.2).run(60)
    save_history(tmp_path / "there" / "history.jsonl", history)
    assert load_history(tmp_path / "there" / "history.jsonl") == history

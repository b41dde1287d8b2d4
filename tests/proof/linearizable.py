"""A linearizability checker: could a single copy of the data have produced this history?

It uses Wing and Gong's search ("Testing and Verifying Concurrent Objects", 1993) with Lowe's
memoization of configurations ("Testing for Linearizability", 2017). Keys are checked separately,
since a history is linearizable if each key's history is (Herlihy and Wing 1990, locality; Horn and
Kroening, "Faster Linearizability Checking via P-Compositionality", 2015).

An operation without a response may take effect at any time after it was invoked, or never.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable, Iterable, Sequence
from dataclasses import dataclass
from typing import Protocol

from msgspec.structs import replace

from tests.proof.history import Operation

MAX_CONFIGURATIONS = 2_000_000  # a few hundred MB; beyond that the search gives up


class SequentialModel[S: Hashable](Protocol):
    """The sequential specification of one object."""

    @property
    def initial(self) -> S:
        """The state before the first operation."""
        ...

    def step(self, state: S, operation: Operation) -> S | None:
        """Return the state after `operation`, or None if its result is impossible in `state`."""
        ...


class Register:
    """The model of a read/write register."""

    initial = ""

    def step(self, state: str, operation: Operation) -> str | None:
        """Apply a write, or check that a read returns the last value written."""
        if operation.kind == "write":
            return operation.value
        return state if operation.value == state else None


class VersionedRegister:
    """The model of a register whose responses include the number of writes so far.

    The version reveals a lost or duplicated write even if the value does not.
    """

    initial = (0, "")

    def step(self, state: tuple[int, str], operation: Operation) -> tuple[int, str] | None:
        """Increment the version on a write, or check a read's version and value."""
        version, value = state
        if operation.kind == "write":
            if operation.version not in (0, version + 1):
                return None
            return (version + 1, operation.value)
        if (operation.version, operation.value) != (version, value):
            return None
        return state


class SearchLimitError(Exception):
    """The search hit its limit, so the history may or may not be linearizable."""


@dataclass(frozen=True)
class LinearizabilityResult:
    """The result of a check. On failure it has the key and the operations at which the search got
    stuck.
    """

    ok: bool
    key: str = ""
    stuck: tuple[Operation, ...] = ()
    placed: int = 0

    def __str__(self) -> str:
        if self.ok:
            return "linearizable"
        lines = "\n  ".join(str(op) for op in self.stuck)
        return (
            f"not linearizable: {self.key}: after {self.placed} operations none of these can "
            f"come next, or no order of them works:\n  {lines}"
        )


def check_linearizable[S: Hashable](
    history: Iterable[Operation], model: SequentialModel[S], limit: int = MAX_CONFIGURATIONS
) -> LinearizabilityResult:
    """Check each key, and return the first failure or else success. Raises SearchLimitError.

    Raises ValueError if a value is written to a key twice, because a read must identify its write.
    """
    keys: dict[str, list[Operation]] = defaultdict(list)
    for operation in history:
        keys[operation.key].append(operation)
    for key in sorted(keys):
        verdict = _Search(_resolve_open_operations(key, keys[key]), model, limit).run(key)
        if not verdict.ok:
            return verdict
    return LinearizabilityResult(True)


def check_index_order(history: Iterable[Operation]) -> LinearizabilityResult:
    """Check that log indexes respect real-time order across all keys.

    After a response with index i, a write must have a greater index and a read at least i. No two
    writes share an index.
    """
    completed = [op for op in history if op.returned is not None and op.index]
    by_return = sorted(completed, key=lambda op: op.returned or 0.0)
    position, newest = 0, None
    writers: dict[int, Operation] = {}
    for operation in sorted(completed, key=lambda op: op.invoked):
        while (
            position < len(by_return) and (by_return[position].returned or 0.0) < operation.invoked
        ):
            if newest is None or by_return[position].index > newest.index:
                newest = by_return[position]
            position += 1
        min_index = 0 if newest is None else newest.index + (operation.kind == "write")
        if newest is not None and operation.index < min_index:
            return LinearizabilityResult(False, operation.key, (newest, operation))
        if operation.kind == "write":
            other = writers.setdefault(operation.index, operation)
            if other is not operation:
                return LinearizabilityResult(False, operation.key, (other, operation))
    return LinearizabilityResult(True)


def _resolve_open_operations(key: str, operations: list[Operation]) -> list[Operation]:
    """Drop open reads, and complete the open writes whose value was read.

    Such a write took effect before the first of those reads returned, with the version that it
    reported.
    """
    values = [op.value for op in operations if op.kind == "write"]
    if len(set(values)) != len(values):
        raise ValueError(f"{key}: a value was written twice, so reads do not name their write")
    seen: dict[str, Operation] = {}
    for op in operations:
        if op.kind == "read" and op.returned is not None:
            first = seen.setdefault(op.value, op)
            if first.returned is not None and op.returned < first.returned:
                seen[op.value] = op
    resolved = []
    for op in operations:
        if op.returned is None and op.kind == "read":
            continue
        if op.returned is None and op.value in seen:
            reader = seen[op.value]
            assert reader.returned is not None
            end = max(
                reader.returned, op.invoked
            )  # a read before the write must still fail the check
            resolved.append(replace(op, returned=end, version=reader.version))
        else:
            resolved.append(op)
    return resolved


class _Search[S: Hashable]:
    """The linearization search for one key.

    Calls and returns form a doubly linked list in time order. Placing a call unlinks it and its
    return; backtracking relinks them.
    """

    def __init__(
        self, operations: Sequence[Operation], model: SequentialModel[S], limit: int
    ) -> None:
        self._model, self._limit = model, limit
        self._operations = sorted(operations, key=lambda op: op.invoked)
        # At equal times calls sort first, which treats the operations as concurrent and is more
        # lenient.
        events = sorted(
            [(op.invoked, 0, i) for i, op in enumerate(self._operations)]
            + [
                (op.returned, 1, i)
                for i, op in enumerate(self._operations)
                if op.returned is not None
            ]
        )
        self._is_return = [False, *(kind == 1 for _, kind, _ in events), True]
        self._operation_of = [-1, *(i for _, _, i in events), -1]
        self._end = len(events) + 1
        self._next = list(range(1, self._end + 2))
        self._previous = list(range(-1, self._end))
        self._return_of = {
            i: position
            for position, i in enumerate(self._operation_of)
            if self._is_return[position] and i >= 0
        }
        self._previous_open = self._chain_open_writes()

    def run(self, key: str) -> LinearizabilityResult:
        """Search depth first, trying the earliest call first."""
        state, mask, remaining = self._model.initial, 0, len(self._return_of)
        visited, stack = {(mask, state)}, list[tuple[int, int, S]]()
        entry, best = self._next[0], LinearizabilityResult(False, key, self._candidates(0), 0)
        while remaining:
            if self._is_return[entry]:  # its operation should already have been placed
                if len(stack) >= best.placed:
                    best = LinearizabilityResult(
                        False, key, self._candidates(self._operation_of[entry]), len(stack)
                    )
                if not stack:
                    return best
                entry, mask, state = stack.pop()
                remaining += self._relink(entry)
                entry = self._next[entry]
                continue
            i = self._operation_of[entry]
            new = self._step(i, mask, state)
            if new is None or (mask | 1 << i, new) in visited:
                entry = self._next[entry]
                continue
            visited.add((mask | 1 << i, new))
            if len(visited) > self._limit:
                raise SearchLimitError(f"{key}: over {self._limit} configurations")
            stack.append((entry, mask, state))
            remaining -= self._unlink(entry)
            mask, state, entry = mask | 1 << i, new, self._next[0]
        return LinearizabilityResult(True)

    def _step(self, i: int, mask: int, state: S) -> S | None:
        other = self._previous_open.get(i)
        if other is not None and not mask >> other & 1:
            return None
        return self._model.step(state, self._operations[i])

    def _chain_open_writes(self) -> dict[int, int]:
        """Map each open write to the previous one, which must be placed first.

        Open writes that were never read differ only in their start time, so if any valid order uses
        some of them, one uses the earliest.
        """
        open_ = [i for i, op in enumerate(self._operations) if op.returned is None]
        return dict(zip(open_[1:], open_, strict=False))

    def _unlink(self, entry: int) -> int:
        """Unlink a call and its return. Return 1 if it has a return, and otherwise 0."""
        return_entry = self._return_of.get(self._operation_of[entry])
        for position in (entry,) if return_entry is None else (entry, return_entry):
            self._next[self._previous[position]] = self._next[position]
            self._previous[self._next[position]] = self._previous[position]
        return return_entry is not None

    def _relink(self, entry: int) -> int:
        return_entry = self._return_of.get(self._operation_of[entry])
        for position in (entry,) if return_entry is None else (return_entry, entry):
            self._next[self._previous[position]] = position
            self._previous[self._next[position]] = position
        return return_entry is not None

    def _candidates(self, last: int) -> tuple[Operation, ...]:
        """Return the calls that could be placed next, up to the first pending return."""
        candidates, position = [], self._next[0]
        while position != self._end and not self._is_return[position]:
            candidates.append(self._operations[self._operation_of[position]])
            position = self._next[position]
        return tuple(candidates) or (self._operations[last],) if self._operations else ()

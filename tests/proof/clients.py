"""Concurrent clients that read and write secrets through all nodes and record the history."""

from __future__ import annotations

import asyncio
import random
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field

from msgspec.structs import replace

from tests.proof.api_connection import (
    JsonResponse,
    LabApiAddress,
    LabApiConnection,
    NoResponseError,
    RequestNotSentError,
)
from tests.proof.history import Operation, OperationKind

MAX_THINK_TIME_S = 0.04  # between a client's operations; keeps the history short enough to read
PAUSE_AFTER_FAILURE_S = (
    0.25  # so that a minute without a leader does not leave a thousand open writes
)
TIMEOUT_S = 1.5
NOT_APPLIED_STATUSES = frozenset(
    {409, 429}
)  # by the API contract, only these guarantee that nothing was applied


@dataclass
class HistoryRecorder:
    """The growing history, and request counts by outcome.

    `unexpected` lists responses that should be impossible, which indicate a bug in the API or in
    this test.
    """

    operations: list[Operation] = field(default_factory=list)
    outcomes: Counter[str] = field(default_factory=Counter)
    unexpected: list[str] = field(default_factory=list)
    _changed: asyncio.Event = field(default_factory=asyncio.Event)

    def add(self, operation: Operation) -> None:
        """Record an operation that has completed or whose outcome will remain unknown."""
        self.operations.append(operation)
        self.outcomes["open" if operation.returned is None else f"{operation.kind} ok"] += 1
        self._changed.set()
        self._changed = asyncio.Event()

    async def wait_until(
        self, predicate: Callable[[], bool], timeout_s: float, description: str
    ) -> None:
        """Wait until `predicate` is true, checking after each recorded operation."""
        try:
            async with asyncio.timeout(timeout_s):
                while not predicate():
                    await self._changed.wait()
        except TimeoutError as error:
            raise TimeoutError(f"not within {timeout_s:g} s: {description}") from error

    async def wait_for_writes(self, count: int, timeout_s: float) -> None:
        """Wait until `count` writes that started after this call are acknowledged."""
        since, first = time.monotonic(), len(self.operations)

        def has_enough() -> bool:
            fresh = (o for o in self.operations[first:] if o.kind == "write" and o.returned)
            return sum(o.invoked >= since for o in fresh) >= count

        await self.wait_until(has_enough, timeout_s, f"{count} more acknowledged writes")


async def run_operation(
    connection: LabApiConnection,
    kind: OperationKind,
    key: str,
    value: str,
    client: str,
    node: str,
    record: HistoryRecorder,
    timeout_s: float = TIMEOUT_S,
) -> JsonResponse | None:
    """Run and record one operation. Return the response, or None if there was none."""
    invoked = time.monotonic()
    operation = Operation(
        key=key, kind=kind, value=value, invoked=invoked, client=client, node=node
    )
    path = f"/v1/secrets/{key}"
    try:
        if kind == "write":
            response = await connection.call("PUT", path, {"value": value}, timeout_s)
        else:
            response = await connection.call("GET", path, None, timeout_s)
    except RequestNotSentError:
        record.outcomes["not sent"] += 1
        return None
    except (NoResponseError, asyncio.CancelledError) as error:
        record.add(operation)
        if isinstance(error, asyncio.CancelledError):
            raise
        return None
    returned = time.monotonic()
    _record_response(record, operation, returned, response)
    return response


def _record_response(
    record: HistoryRecorder, operation: Operation, returned: float, response: JsonResponse
) -> None:
    status, body = response.status, response.body
    index, version = _int_field(body, "index"), _int_field(body, "version")
    if status == 200 and operation.kind == "write":
        record.add(replace(operation, returned=returned, index=index, version=version))
    elif status == 200 and not body.get("stale"):
        record.add(
            replace(
                operation, returned=returned, index=index, version=version, value=str(body["value"])
            )
        )
    elif status == 404 and operation.kind == "read":
        record.add(replace(operation, returned=returned))
    elif status >= 500:
        record.add(operation)
        record.outcomes[f"status {status}"] += 1
    elif status in NOT_APPLIED_STATUSES:
        record.outcomes[f"status {status}"] += 1
    else:
        record.add(operation)
        record.unexpected.append(f"{operation}: {status} {body}")


def _int_field(body: dict[str, object], name: str) -> int:
    value = body.get(name, 0)
    return value if isinstance(value, int) else 0


@dataclass
class ClientSwarm:
    """`count` clients that operate on `keys`, each with a connection to every node."""

    addresses: dict[str, LabApiAddress]
    keys: tuple[str, ...]
    record: HistoryRecorder
    seed: int
    count: int = 16

    async def run(self) -> None:
        """Run the clients until cancelled. Operations in flight are then recorded as open."""
        async with asyncio.TaskGroup() as group:
            for number in range(self.count):
                group.create_task(self._run_client(number))

    async def _run_client(self, number: int) -> None:
        rng = random.Random(f"{self.seed} {number}")
        connections = {name: LabApiConnection(address) for name, address in self.addresses.items()}
        write_count = 0
        try:
            while True:
                name, key = rng.choice(sorted(connections)), rng.choice(self.keys)
                kind: OperationKind = rng.choice(("read", "write"))
                write_count += kind == "write"
                value = f"c{number}-{write_count}" if kind == "write" else ""
                response = await run_operation(
                    connections[name], kind, key, value, f"c{number}", name, self.record
                )
                failed = response is None or response.status >= 500
                await asyncio.sleep(
                    PAUSE_AFTER_FAILURE_S if failed else rng.uniform(0, MAX_THINK_TIME_S)
                )
        finally:
            for connection in connections.values():
                connection.close()

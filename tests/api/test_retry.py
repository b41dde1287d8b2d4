"""Tests for which requests are retried after a leader change, and which never are."""

from __future__ import annotations

import contextlib

import msgspec
import pytest
from starlette.responses import Response

from reconciler.api.server import app as retry
from reconciler.api.server.app import LeaderChangedError, retry_until_leader_accepts
from reconciler.api.server.error_responses import NoLeaderError, build_error_response
from reconciler.errors import MillError
from reconciler.fsm import commands as c
from reconciler.ledger.replicated_state import Ledger
from reconciler.raft.errors import NotLeaderError, OutcomeUnknownError
from tests.support.fake_replica import MemoryReplica, memory_ledger


class FailingReplica(MemoryReplica):
    """A replica whose proposals raise the queued `errors` and succeed once none remain."""

    errors: list[MillError]

    async def propose(self, command: bytes, timeout_s: float = 10.0) -> tuple[int, object]:
        if self.errors:
            raise self.errors.pop()
        return await super().propose(command, timeout_s)


def make_failing_ledger(*errors: MillError) -> tuple[Ledger, FailingReplica]:
    ledger, replica = memory_ledger()
    replica.__class__ = FailingReplica
    assert isinstance(replica, FailingReplica)
    replica.errors = list(errors)
    return ledger, replica


SET_SECRET_COMMAND = c.SetSecret("s", b"0" * 12, b"x")
SPEC_CHUNK_COMMAND = c.StoreSpec("hash", 0, 2, b"x")


async def test_request_that_wrote_nothing_is_retried() -> None:
    ledger, replica = make_failing_ledger(NotLeaderError("node-2"), NotLeaderError())

    async def handler() -> Response:
        await ledger.propose_command(SET_SECRET_COMMAND)
        return Response("done")

    assert (await retry_until_leader_accepts(handler, retry_here=True)).body == b"done"
    assert len(replica.entries) == 1


async def test_request_with_unknown_outcome_is_never_retried() -> None:
    ledger, _ = make_failing_ledger(OutcomeUnknownError("deposed"))
    calls = 0

    async def handler() -> Response:
        nonlocal calls
        calls += 1
        await ledger.propose_command(SET_SECRET_COMMAND)
        return Response("done")

    with pytest.raises(OutcomeUnknownError):
        await retry_until_leader_accepts(handler, retry_here=True)
    assert calls == 1


@pytest.mark.parametrize("alone", [True, False])
@pytest.mark.parametrize("first", [None, OutcomeUnknownError("deposed")])
async def test_request_that_already_wrote_is_not_retried_locally_or_by_the_forwarder(
    alone: bool, first: MillError | None
) -> None:
    """Simulate a handler that writes and then reads after leadership has been lost."""
    ledger, replica = make_failing_ledger(*([first] if first else []))

    async def handler() -> Response:
        with contextlib.suppress(OutcomeUnknownError):
            await ledger.propose_command(SET_SECRET_COMMAND)
        raise NotLeaderError

    with pytest.raises(LeaderChangedError, match="SetSecret") as caught:
        await retry_until_leader_accepts(handler, retry_here=alone)
    assert not retry.is_no_leader_response(build_error_response(caught.value))
    assert len(replica.entries) == (0 if first else 1)


async def test_request_that_only_stored_spec_chunks_is_retried() -> None:
    ledger, replica = make_failing_ledger()
    errors: list[MillError] = [NotLeaderError()]

    async def handler() -> Response:
        await ledger.propose_command(SPEC_CHUNK_COMMAND)
        if errors:
            raise errors.pop()
        return Response("done")

    assert (await retry_until_leader_accepts(handler, retry_here=True)).body == b"done"
    assert len(replica.entries) == 2


@pytest.mark.parametrize(
    ("error", "calls"),
    [
        (NotLeaderError(), 2),
        (NoLeaderError("no leader right now"), 2),
        (OutcomeUnknownError("deposed"), 1),
        (LeaderChangedError("it went"), 1),
    ],
)
async def test_forwarded_error_is_retried_depending_on_its_problem_type(
    error: MillError, calls: int
) -> None:
    attempts = 0

    async def handler() -> Response:
        nonlocal attempts
        attempts += 1
        return build_error_response(error) if attempts == 1 else Response("done")

    response = await retry_until_leader_accepts(handler, retry_here=True)
    assert attempts == calls
    assert (response.body == b"done") is (calls == 2)


async def test_retries_time_out_if_there_is_no_leader(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(retry, "LEADER_RETRY_TIMEOUT_S", 0.2)

    async def handler() -> Response:
        raise NotLeaderError

    with pytest.raises(NotLeaderError):
        await retry_until_leader_accepts(handler, retry_here=True)


def test_only_valid_problem_responses_count_as_unwritten() -> None:
    assert not retry.is_no_leader_response(Response(b"not json", 503))
    assert not retry.is_no_leader_response(Response(msgspec.json.encode({"type": 7}), 503))
    assert not retry.is_no_leader_response(
        Response(msgspec.json.encode({"type": "urn:mill:problem:no-leader"}), 200)
    )

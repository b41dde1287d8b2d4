"""The work of a single write through the API, counted instead of timed. See `bench.log`."""

from __future__ import annotations

import sys
from collections import Counter
from pathlib import Path
from types import FrameType

import httpx

import reconciler
from reconciler.fsm.secret_versions import RETAINED_SECRET_VERSIONS

MAX_CALLS_PER_WRITE = 200
"""Calls of mill's own functions, from parsing the request to applying its entry."""
WRITES = 10


async def test_write_through_the_api_stays_within_its_budget_of_calls(
    api: httpx.AsyncClient,
) -> None:
    package = str(Path(reconciler.__file__).parent)
    calls: Counter[str] = Counter()

    def count_call(frame: FrameType, event: str, _arg: object) -> None:
        if event == "call" and frame.f_code.co_filename.startswith(package):
            calls[frame.f_code.co_qualname] += 1

    async def write(count: int) -> None:
        for _ in range(count):
            response = await api.put("/v1/secrets/token", json={"value": "v" * 200})
            assert response.status_code == 200

    await write(RETAINED_SECRET_VERSIONS + 1)
    previous = sys.getprofile()
    sys.setprofile(count_call)
    try:
        await write(WRITES)
    finally:
        sys.setprofile(previous)
    assert calls["set_secret"] >= WRITES
    assert calls.total() / WRITES <= MAX_CALLS_PER_WRITE, calls.most_common(10)

"""Clients that wait for an unknown commit delay no deploy, and cause few fetches."""

from __future__ import annotations

import asyncio
import threading

import pytest

from tests.git.git_fixtures import GitServer, GitWorkTree
from tests.git.leader_harness import LeaderHarness

pytestmark = pytest.mark.slow

UNKNOWN = "1" * 40


async def test_hanging_lookup_delays_no_deploy_and_is_shared_and_remembered(
    leader: LeaderHarness, repository: GitWorkTree, server: GitServer
) -> None:
    live = repository.commit({"web.mill": "v1"})
    await leader.add_source(server.url(repository))
    await leader.wait_for_status("synced", live)
    has_arrived = threading.Event()
    may_respond = threading.Event()
    fetches = []

    def hold_fetch(_login: str, body: bytes) -> None:
        if UNKNOWN.encode() in body:
            fetches.append(body)
            has_arrived.set()
            may_respond.wait()

    server.refuse = hold_fetch
    find = leader.sources.requests.find_ancestor
    impatient, patient = (asyncio.create_task(find("app", UNKNOWN, live)) for _ in range(2))
    try:
        assert await asyncio.to_thread(has_arrived.wait, 60)
        impatient.cancel()
        await leader.wait_for_status("synced", repository.commit({"web.mill": "v2"}))
        assert len(fetches) == 1
    finally:
        may_respond.set()
    assert await patient == ""
    fetches.clear()
    assert await find("app", UNKNOWN, live) == ""
    assert not fetches


async def test_outage_is_not_remembered(
    leader: LeaderHarness, repository: GitWorkTree, server: GitServer
) -> None:
    first, _, live = (repository.commit({"web.mill": text}) for text in "abc")
    await leader.add_source(server.url(repository))
    await leader.wait_for_status("synced", live)
    server.refuse = lambda *_: (502, b"down")
    assert await leader.sources.requests.find_ancestor("app", first[:7], live) is None
    server.refuse = lambda *_: None
    assert await leader.sources.requests.find_ancestor("app", first[:7], live) == first

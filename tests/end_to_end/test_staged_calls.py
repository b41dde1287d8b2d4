"""Whom the containers of a deploy call before its switch, on a real cluster."""

from __future__ import annotations

import pytest

from tests.end_to_end.conftest import EndToEndCluster
from tests.end_to_end.two_tiers import build_manifest

pytestmark = [pytest.mark.containers, pytest.mark.timeout(300), pytest.mark.slow]


async def test_new_server_calls_its_own_release_but_a_worker_the_live_one(
    cluster: EndToEndCluster,
) -> None:
    assert (await cluster.deploy(build_manifest(is_new=False)))[-1][0] == "done"
    assert (await cluster.deploy(build_manifest(is_new=True, web="")))[-1][0] == "failed"
    assert (await cluster.deploy(build_manifest(is_new=True)))[-1][0] == "done"

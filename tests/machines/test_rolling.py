"""Two machines of the first release become machines of this one, and encrypt: nobody notices."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.machines.cluster import ROOT, Form
from tests.machines.rolling import deploy, formed, order, upgrade, used
from tests.upgrade.versions import released

pytestmark = [pytest.mark.containers, pytest.mark.timeout(600)]


def test_a_rolling_upgrade_fails_no_request_and_loses_nothing(
    form: Form, tmp_path_factory: pytest.TempPathFactory
) -> None:
    former: Path = released(tmp_path_factory.mktemp("release"))
    here = form(2)
    formed(here, 2, former)
    with used(here, 2):
        follower, leader = order(here, 2)
        upgrade(here, follower, ROOT)
        deploy(here, follower, 1)
        upgrade(here, leader, ROOT)
        # From here on nodes can have keys: they change over from tunnels in clear, then again.
        here.mill(leader, "encrypt")
        here.until(lambda: here.seen(leader, "status")["encryption"]["encrypted"])
        deploy(here, leader, 2)
        here.mill(follower, "encrypt")
        deploy(here, follower, 3)
    assert here.seen(leader, "status")["encryption"]["generation"] == 2
    assert {row["version"] for row in here.nodes().values()} != {""}

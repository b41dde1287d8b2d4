"""In a cluster of two versions, a release calls itself on the upgraded nodes."""

from __future__ import annotations

import pytest

from tests.end_to_end.two_tiers import build_manifest
from tests.machines.cluster import ROOT
from tests.machines.rolling import replace_agent
from tests.upgrade.versions import LAST_RELEASE_COMMIT, extract_release

pytestmark = [pytest.mark.containers, pytest.mark.soak, pytest.mark.timeout(900)]


def test_upgraded_node_calls_a_new_backend_on_any_node(make_machines, tmp_path):
    old = extract_release(tmp_path / "release", LAST_RELEASE_COMMIT)
    machines = make_machines(2)
    machines.trees.update({1: old, 2: old})
    machines.form_cluster(2)
    for trees in ({2: ROOT}, {1: ROOT, 2: old}):
        for node, tree in trees.items():
            replace_agent(machines, node, tree)
            machines.wait_until(lambda: machines.api(2, "/v1/nodes")[1] == 200)
        assert machines.leader() == 1
        upgraded = next(iter(trees))
        web = f'port = 3000; nodes = ["node-{upgraded}"]'
        api = f'nodes = ["node-{3 - upgraded}"]'
        for is_new in (False, True):
            machines.deploy_successfully(1, build_manifest(is_new=is_new, web=web, api=api))
        # The other node serves its callers as before, also after the way back.
        web = f'port = 3000; nodes = ["node-{3 - upgraded}"]'
        machines.deploy_successfully(1, build_manifest(is_new=True, web=web, api=api))

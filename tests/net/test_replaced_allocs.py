"""Which containers of a node lose their connections after a switch."""

from __future__ import annotations

import pytest

from reconciler.edge.replaced_connections import ReplacedConnectionCloser
from reconciler.net.netns import NodeNetworkLayout
from tests.plan.watched_release import ALLOCS, DEPLOY, edit_release


@pytest.mark.parametrize(("rollback", "replaced"), [("", [ALLOCS["standby"]]), (DEPLOY, [])])
def test_standby_keeps_its_connections_only_if_it_is_about_to_take_over(rollback, replaced):
    closer = ReplacedConnectionCloser(NodeNetworkLayout("t", "node-1", 1))
    closer.update(edit_release({"standby.standby_for": rollback}))
    assert list(closer._find_replaced_allocs()) == replaced

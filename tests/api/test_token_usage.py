"""A token's last use is recorded, at a cost of at most one log entry per hour."""

from __future__ import annotations

from reconciler.api.server.token_usage import TOKEN_USE_RESOLUTION_MS, TokenUsageTracker
from reconciler.fsm import commands as c
from reconciler.fsm.state_records import Token
from tests.plan.cluster import PlanningCluster


def test_token_use_is_recorded_at_most_once_an_hour() -> None:
    cluster, uses = PlanningCluster(), TokenUsageTracker()
    cluster.submit(c.CreateToken(Token(id="t-1", sha256="0" * 64)))
    uses.record_use("t-1")
    uses.record_use("gone")
    now_ms = cluster.state.time_ms + TOKEN_USE_RESOLUTION_MS
    assert uses.pop_recently_used_token_ids(cluster.state, now_ms) == ("t-1",)
    cluster.submit(c.RecordTokenUse(("t-1", "gone")))
    used_ms = cluster.state.tokens["t-1"].used_ms
    assert used_ms == cluster.state.time_ms > 0
    uses.record_use("t-1")
    assert (
        uses.pop_recently_used_token_ids(cluster.state, used_ms + TOKEN_USE_RESOLUTION_MS - 1) == ()
    )
    uses.record_use("t-1")
    assert uses.pop_recently_used_token_ids(cluster.state, used_ms + TOKEN_USE_RESOLUTION_MS) == (
        "t-1",
    )
    assert (
        uses.pop_recently_used_token_ids(cluster.state, used_ms + 2 * TOKEN_USE_RESOLUTION_MS) == ()
    )

"""Name the state of a watch, and choose its next step. Pure.

The leader gathers the facts, takes the step, and begins again, so any leader can continue a watch.
"""

from __future__ import annotations

from typing import Literal

import msgspec

from reconciler.fsm.state import State
from reconciler.fsm.state_records import Deploy, DeployFailure
from reconciler.plan.releases.watch_scope import list_watched_services
from reconciler.plan.watch.handover import list_deploys_in_way_of_revert
from reconciler.plan.watch.reopening import can_widen_revert, is_heir_decided
from reconciler.plan.watch.revert_plan import RevertPlan

type WatchState = Literal[
    "handed_over", "ended", "observed", "prolonged", "in_doubt", "no_better", "proven", "outdated",
    "blocked", "inherited", "node_fault", "irreversible", "recovered", "failed", "starting",
    "unconfirmed", "confirmed",
]  # fmt: skip
type WatchStep = Literal[
    "reopen", "wait", "extend", "interrupt", "record_pass", "withdraw", "clear_way", "widen",
    "keep_new", "record_failure", "start_old", "confirm", "switch_back",
]  # fmt: skip

_STEPS: dict[WatchState, tuple[WatchStep, WatchStep]] = {
    # The state, its step, and its step once it has lasted too long.
    "handed_over": ("wait", "wait"),  # its heir runs or is watched
    "ended": ("reopen", "reopen"),  # its heir has failed, has no watch, or has taken over
    "observed": ("wait", "interrupt"),  # no service has lasted its period yet
    "prolonged": ("extend", "interrupt"),  # a period has begun again
    "in_doubt": ("wait", "interrupt"),  # the last checks have not passed
    "no_better": ("interrupt", "interrupt"),  # it fails requests, as the old version did
    "proven": ("record_pass", "record_pass"),
    "outdated": ("withdraw", "withdraw"),  # a deploy has replaced the version that failed
    "blocked": ("clear_way", "clear_way"),  # a running deploy is in the way of the revert
    "inherited": ("widen", "widen"),  # an earlier deploy has started the version that failed
    "node_fault": ("wait", "keep_new"),  # only a node's fault leaves the old version without room
    "irreversible": ("keep_new", "keep_new"),  # the old version is gone, or is no better
    "recovered": ("withdraw", "withdraw"),
    "failed": ("record_failure", "record_failure"),  # the revert must be prepared
    "starting": ("start_old", "start_old"),
    "unconfirmed": ("confirm", "confirm"),
    "confirmed": ("switch_back", "switch_back"),
}


class WatchFacts(msgspec.Struct, frozen=True, kw_only=True):
    """What the leader knows about a watch beyond the state.

    `end_ms` is when all services can pass, or None, and `is_over` that this time has come. The
    services in `checked` have lasted their periods, and `doubt` says why their last checks do not
    let them pass. `revert` is the plan for a `failure`.
    """

    end_ms: int | None = None
    is_over: bool = False
    checked: tuple[str, ...] = ()
    doubt: str = ""
    has_excess_errors: bool = False
    failure: DeployFailure | None = None
    revert: RevertPlan | None = None
    is_starting: bool = False
    needs_confirmation: bool = False
    has_recovered: bool = False


def name_watch_state(state: State, deploy: Deploy, facts: WatchFacts) -> WatchState:
    """Return the state of a watch that is open, or that may reopen."""
    if not deploy.watch_until_ms:
        return "ended" if is_heir_decided(state, deploy) else "handed_over"
    if facts.failure is not None:
        return _name_failed_state(state, deploy, facts.failure.service, facts)
    if not (facts.is_over or facts.checked):
        return "prolonged" if (facts.end_ms or 0) > deploy.watch_until_ms else "observed"
    if facts.doubt:
        return "in_doubt"
    return "no_better" if facts.has_excess_errors else "proven"


def _name_failed_state(state: State, deploy: Deploy, service: str, facts: WatchFacts) -> WatchState:
    if service not in list_watched_services(state, deploy):
        return "outdated"
    if list_deploys_in_way_of_revert(state, deploy):
        return "blocked"
    if can_widen_revert(state, deploy, service):
        return "inherited"
    if facts.revert is None or facts.revert.obstacle:
        return "node_fault" if facts.revert and facts.revert.is_node_fault else "irreversible"
    if facts.has_recovered:
        return "recovered"
    if not (facts.is_starting or facts.needs_confirmation):
        return "confirmed"
    if not deploy.pending_revert:
        return "failed"
    return "starting" if facts.is_starting else "unconfirmed"


def choose_next_step(watch_state: WatchState, *, is_overdue: bool) -> WatchStep:
    return _STEPS[watch_state][is_overdue]

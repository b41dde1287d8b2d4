"""Advise `mill git release` to a person wherever it works. Pure.

Obstacles and stored texts keep `approve`, `resume` and `sync --retry`, which need no terminal.
"""

from __future__ import annotations

import re

from reconciler.fsm.apply_release_gates import find_gate_verdict_of_waiting_commit
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Source
from reconciler.plan.releases.history import find_release_history
from reconciler.plan.releases.hotfixes import list_hotfixed_workloads
from reconciler.plan.releases.promotion import find_promotable_commits

RELEASED_KINDS = frozenset({"approval", "hold", "failed", "cancelled", "repeat"})
"""The obstacles that a release frees. Any other makes it fail."""


def find_release_command(state: State, source: Source) -> str:
    """Return the command that releases a source's head, or "" if it might be refused now.

    If only an approval is missing, the command names the commit, and so needs no terminal. A commit
    is not planned before its gates open, so it may still undo a hotfix, or need a retry for a
    secret that was rolled back.
    """
    waiting = find_gate_verdict_of_waiting_commit(source)
    kinds: set[str] = {item.kind for item in source.obstacles}
    if source.hold:
        kinds.discard("busy")  # a hold that overtakes a commit's admission is recorded as that
    if waiting:
        kinds.update(gate.gate for gate in waiting.states if not gate.is_open)
    if source.is_suspended or kinds - RELEASED_KINDS or _are_gates_unknown(state, source):
        return ""
    if "approval" in kinds and list_hotfixed_workloads(state, source.name):
        return ""
    may_need_retry = find_release_history(state, source.name).rolled_back_secrets
    if kinds == {"approval"} and source.hold is None and not may_need_retry:
        return f"mill git release {source.name} --commit {source.head[:7]}"
    return f"mill git release {source.name}"


def _are_gates_unknown(state: State, source: Source) -> bool:
    """Return True if the last poll has not read a gate that may be closed for the next commit."""
    verdict = source.gate_progress.verdict
    is_read = verdict is not None and verdict.commit == source.head
    if source.hold and verdict and is_read and verdict.branch_head not in ("", source.head):
        return True  # only the branch's head can end a hold, and the gates chose an earlier commit
    is_stale = not is_read or source.status == "failing" or source.head in source.quarantined
    if not (is_stale and source.gates):
        return False
    stage = source.gates.after
    passed = find_promotable_commits(state, stage, state.time_ms).commits if stage else None
    return bool(source.gates.window) or (passed is not None and source.head not in passed)


def advise_release(state: State, source: Source, text: str) -> str:
    """Return a text with `mill git release` instead of each command that it can replace now."""
    if "mill git " not in text or not (command := find_release_command(state, source)):
        return text
    name = re.escape(source.name)
    # The advice for an approval stays tied to its commit.
    replaced = (
        rf"approve {name} --commit \w+"
        if "--commit" in command
        else rf"resume {name}|sync {name} --retry"
    )
    return re.sub(rf"mill git (?:{replaced})(?![\w-]| --)", command, text)


def advise_release_after_push(state: State, source: Source, text: str) -> str:
    """Like `advise_release`, but also name the release that follows the commit's stage or checks.

    A commit that was just pushed has not passed those yet. Only an approval can precede a window.
    """
    text = advise_release(state, source, text)
    if source.gates is None or source.gates.window or source.hold:
        return text
    return text.replace("(mill git approve ", "(afterwards, run: mill git release ")


def describe_end_of_hold(state: State, source: Source, *, after_fix: bool = False) -> str:
    """Return the verb phrase for ending a source's hold, now or once a fix has been pushed."""
    if find_release_command(state, source) or (after_fix and not source.is_suspended):
        return f"deploy with mill git release {source.name}{describe_who_may_end_hold(source)}"
    return "resume the source"


def describe_who_may_end_hold(source: Source) -> str:
    """Return the clause to append to a command that ends a hold, or "" unless it is restricted."""
    if source.gates and source.gates.protected:
        return ", which needs an admin or a user in --approvers"
    return ""

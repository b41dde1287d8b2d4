"""Hosted git repositories in the state machine: refs and replica placement."""

from __future__ import annotations

import pytest

from reconciler.executor.storage.image_and_repository_replication import (
    plan_replica_placement,
    rank_nodes_for_repository_replica,
)
from reconciler.fsm import commands as c
from reconciler.fsm.apply import apply
from reconciler.fsm.apply_helpers import CommandRejectedError
from reconciler.fsm.codec import LogEntry
from reconciler.fsm.state import State
from reconciler.fsm.state_records import RefUpdate, Source
from reconciler.versioned_structs import FORMAT

FIRST_COMMIT, SECOND_COMMIT = "1" * 40, "2" * 40


def apply_all(*commands: c.AnyCommand, state: State | None = None) -> State:
    state = state or State()
    for command in commands:
        state, rejection = apply(state, state.index + 1, LogEntry(1_000, command))
        assert rejection is None, rejection
    return state


def expect_rejection(state: State, command: c.AnyCommand) -> str:
    new_state, rejection = apply(state, state.index + 1, LogEntry(1_000, command))
    assert isinstance(rejection, CommandRejectedError)
    assert new_state.repositories == state.repositories
    return rejection.reason


def make_push_command(
    *moves: tuple[str, str, str], created_index: int = 1
) -> c.RecordGitRefUpdates:
    return c.RecordGitRefUpdates(
        repository="app",
        made=created_index,
        nodes=("node-1", "node-2"),
        by="ada",
        moves=tuple(RefUpdate(f"refs/heads/{ref}", old, new) for ref, old, new in moves),
    )


def test_only_one_of_two_concurrent_pushes_wins() -> None:
    state = apply_all(
        c.CreateHostedRepository("app", "main"), make_push_command(("main", "", FIRST_COMMIT))
    )
    assert "fetch first: main was updated" in expect_rejection(
        state, make_push_command(("main", "", SECOND_COMMIT))
    )
    # A push is atomic.
    expect_rejection(
        state,
        make_push_command(("other", "", SECOND_COMMIT), ("main", SECOND_COMMIT, FIRST_COMMIT)),
    )
    state = apply_all(make_push_command(("main", FIRST_COMMIT, SECOND_COMMIT)), state=state)
    assert state.repositories["app"].resolve_ref("refs/heads/main") == SECOND_COMMIT


@pytest.mark.parametrize(("existing", "new"), [("a", "a/b"), ("a/b", "a"), ("a/b/c", "a")])
def test_branch_nested_below_another_branch_is_rejected(existing: str, new: str) -> None:
    state = apply_all(
        c.CreateHostedRepository("app", "main"), make_push_command((existing, "", FIRST_COMMIT))
    )
    assert "a and a/... cannot both exist" in expect_rejection(
        state, make_push_command((new, "", FIRST_COMMIT))
    )
    state = apply_all(
        make_push_command((existing, FIRST_COMMIT, ""), (new, "", FIRST_COMMIT)), state=state
    )
    assert [ref.name for ref in state.repositories["app"].refs] == [f"refs/heads/{new}"]


def test_late_push_to_recreated_repository_is_rejected() -> None:
    state = apply_all(
        c.CreateHostedRepository("app", "main"),
        c.DeleteHostedRepository("app"),
        c.CreateHostedRepository("app", "main"),
    )
    assert "no longer exists" in expect_rejection(
        state, make_push_command(("main", "", FIRST_COMMIT), created_index=1)
    )
    apply_all(make_push_command(("main", "", FIRST_COMMIT), created_index=3), state=state)


def test_repository_can_be_removed_only_after_its_last_source() -> None:
    source = Source(name="app", url="mill://app")
    state = apply_all(c.CreateHostedRepository("app", "main"), c.PutSource(source))
    assert state.repositories["app"].unfollowed_ms == 0
    expect_rejection(state, c.DeleteHostedRepository("app"))
    state = apply_all(c.RemoveSource("app"), state=state)
    assert state.repositories["app"].unfollowed_ms == 1_000
    assert not apply_all(c.DeleteHostedRepository("app"), state=state).repositories


def test_repository_copy_on_draining_node_is_replaced_before_removal() -> None:
    nodes = [
        c.RegisterNode(
            name=f"node-{number}",
            number=number,
            api="a:1",
            agent="a:2",
            cpu_milli=1000,
            memory_bytes=1 << 30,
            format=FORMAT,
        )
        for number in (1, 2, 3)
    ]
    state = apply_all(
        *nodes,
        c.CreateHostedRepository("app", "main"),
        make_push_command(("main", "", FIRST_COMMIT), created_index=4),
    )
    repository = state.repositories["app"]

    def next_placement(state: State) -> tuple[tuple[str, ...], str]:
        return plan_replica_placement(
            state, repository.nodes, rank_nodes_for_repository_replica(state, repository.nodes)
        )

    assert next_placement(state) == (("node-1", "node-2"), "")
    state = apply_all(c.DrainNode("node-2"), state=state)
    assert next_placement(state) == (("node-1", "node-2"), "node-3")
    placement = c.SetRepositoryNodes(
        name="app", refs=repository.refs, nodes=("node-1", "node-3"), was=repository.nodes
    )
    state = apply_all(placement, state=state)
    assert "changed by a concurrent push" in expect_rejection(state, placement)

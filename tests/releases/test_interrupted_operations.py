"""An operation fails with a reason if its source, its server or a node cannot complete it."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from pathlib import Path

import pytest

from reconciler.errors import MillError, NotFound
from reconciler.fsm import commands as c
from reconciler.fsm.state_records import DeployFailure, DeployTrigger
from reconciler.node.node_server import NodeServer
from tests.releases.ordinary_stack import Stack, running_stack
from tests.releases.small_stack import FORGE, SMALL_STACK, push

pytestmark = pytest.mark.slow


@pytest.fixture
def stack(tmp_path: Path) -> Iterator[Stack]:
    with running_stack(tmp_path, files=SMALL_STACK) as stack:
        yield stack


def get_leader(stack: Stack) -> NodeServer:
    return stack.cluster.processes[stack.cluster.log.leader].node


def test_source_stays_if_the_removal_of_its_services_fails(stack: Stack) -> None:
    ledger = get_leader(stack).ledger

    async def fail_next_deploy() -> None:
        state = await ledger.wait_until(lambda state: bool(state.running_deploys()))
        (deploy,) = state.running_deploys()
        await ledger.propose_command(c.RollBackDeploy(deploy.id, DeployFailure(reason="timeout")))

    stack.cluster.loop.start_in(None, fail_next_deploy())
    result = stack.run("mill git remove prod --prune")
    assert "cannot remove the services of source prod: timeout" in result.stderr
    assert not ledger.state.sources["prod"].is_suspended
    assert stack.is_serving("web", "v1")


def test_release_is_refused_if_the_source_is_suspended_while_it_plans(stack: Stack) -> None:
    ledger = get_leader(stack).ledger

    async def suspend_during_plan() -> None:
        await asyncio.sleep(5)  # virtual time, in which the plan waits for the registry
        await ledger.propose_command(c.RecordSourcePoll(name="prod", status="suspended"))

    stack.reader.read("mill git gate prod --approval")
    commit = stack.push("v2", "blog")
    stack.settle()
    stack.registry.fault = "slow"
    stack.cluster.loop.start_in(None, suspend_during_plan())
    response = stack.reader.post(f"/v1/sources/prod/release?commit={commit}&approve=true")
    assert "prod is suspended; nothing was changed" in response.text
    assert "approval" in [item["kind"] for item in stack.show()["obstacles"]]


def test_release_is_refused_by_a_pending_check(stack: Stack) -> None:
    for command in (*FORGE, "git gate prod --checks test"):
        stack.reader.read(f"mill {command}")
    push(stack)
    release = f"mill git release prod --commit {stack.git('rev-parse', 'HEAD')}"
    assert "--now skips every gate" in stack.reader.run(release).stderr


def test_wait_fails_if_the_watch_outlasts_its_timeout(stack: Stack) -> None:
    stack.push("v2", "app")
    stack.wait_until(lambda: stack.is_serving("web", "v2") and stack.cluster.is_idle, "v2 serves")
    result = stack.reader.run("mill git wait prod --watch --timeout 1s")
    assert result.code != 0
    assert "is still being watched after 1s" in result.stderr


def test_build_context_of_a_removed_source_is_not_read(stack: Stack) -> None:
    origin = DeployTrigger(kind="git", source="removed")
    with pytest.raises(NotFound, match="git source removed no longer exists"):
        get_leader(stack).leadership._stream_build_context(origin, "app", b"")


def test_node_stops_with_an_error_if_its_raft_log_fails(stack: Stack) -> None:
    node = get_leader(stack)
    node.replica.fatal = stack.cluster.loop.create_future()
    node.replica.fatal.set_exception(MillError("invalid checksum", hint="replace the disk"))
    with pytest.raises(MillError, match="Raft log of node-1 has failed: invalid checksum") as error:
        stack.cluster.loop.run(node._wait_until_stopped(asyncio.Event()))
    assert error.value.hint == "replace the disk"
    assert "log_failed" in stack.cluster.loop.errors.pop()

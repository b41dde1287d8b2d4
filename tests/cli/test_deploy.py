"""End-to-end tests of `mill deploy` and related commands against the real API."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import pty
import re
import signal
from collections.abc import AsyncIterator

import httpx
import pytest

from reconciler.executor.requests import DeployRequest
from reconciler.fsm.commands import RollBackDeploy
from reconciler.fsm.state_records import DeployFailure, DeployTrigger, ServiceChange
from reconciler.language.spec import Route
from tests.api.cluster import WAIT_TIMEOUT_S, ApiTestCluster, complete_deploy
from tests.cli.conftest import CliRunner
from tests.cli.fake_executor import complete_deploy as to_the_end
from tests.cli.fake_executor import fail_deploy, finish_rollback, wait_for_new_deploy
from tests.cli.mill_process import DEPLOY_FAILURE, spawn_mill


@contextlib.asynccontextmanager
async def run_on_terminal(
    mill: CliRunner, *arguments: str, user_input: bytes = b"", code: int = 0
) -> AsyncIterator[list[str]]:
    """Run mill on a pseudo-terminal. Yields a list that, on exit, holds the lines left on the
    screen.
    """
    master_fd, slave_fd = pty.openpty()
    captured, lines = bytearray(), list[str]()

    def read_output() -> None:
        with contextlib.suppress(OSError):
            captured.extend(os.read(master_fd, 65536))

    loop = asyncio.get_running_loop()
    loop.add_reader(master_fd, read_output)
    try:
        os.write(master_fd, user_input)
        streams = {"stdout": slave_fd, **({"stdin": slave_fd} if user_input else {})}
        async with (
            asyncio.timeout(WAIT_TIMEOUT_S),
            spawn_mill(mill, *arguments, **streams) as child,
        ):
            yield lines
            assert await child.wait() == code
            os.write(slave_fd, b"THE END")  # a sentinel: once it is read, so is all earlier output
            while b"THE END" not in captured:
                await asyncio.sleep(0.01)
    finally:
        loop.remove_reader(master_fd)
        os.close(master_fd)
        os.close(slave_fd)
    plain = re.sub(rb"\x1b\[[0-9;?]*[A-Za-z]", b"", bytes(captured)).decode()
    screen_lines = [line.rstrip() for line in re.split(r"[\r\n]+", plain)]
    lines += [line for line in screen_lines if line.startswith("  ") and "\u2501" not in line]


async def test_deploy_prints_transcripts_for_create_update_and_no_changes(
    mill: CliRunner, cluster: ApiTestCluster
) -> None:
    node = cluster.nodes[0]
    mill.write("mill.mill", "service web\nservice api\n")
    first = asyncio.create_task(mill.run_async("deploy"))
    await to_the_end(node, await wait_for_new_deploy(cluster))
    assert (await first).lines == [
        "  pulling images...",
        "  web: scheduled on node-1",
        "  api: scheduled on node-1",
        "  api: healthy (1.2s)",
        "  web: healthy (1.2s)",
        "  deployed (0.0s)",
    ]
    second = asyncio.create_task(mill.run_async("deploy"))
    await to_the_end(node, await wait_for_new_deploy(cluster, 1))
    result = await second
    assert (result.code, result.err) == (0, "")
    assert result.lines[-3:] == [
        "  web: old instance stopped",
        "  api: old instance stopped",
        "  deployed (0.0s)",
    ]
    restarted = await mill.run_async("restart", "web", "api")
    assert (restarted.code, restarted.out) == (0, "  no changes\n")
    assert node.deploys.service_requests[-1][:3] == ("restart", "api", "web")


async def test_deploy_reports_a_blocking_deploy_and_fails_with_no_wait(
    mill: CliRunner, cluster: ApiTestCluster
) -> None:
    node = cluster.nodes[0]
    mill.write("mill.mill", "service web\n")
    blocking_deploy = await node.deploys.start(DeployRequest(files={"a.mill": b"service web"}))
    node.deploys.blocking_deploy = blocking_deploy
    rejected = await mill.run_async("deploy", "--no-wait")
    assert (rejected.code, rejected.out) == (6, "")
    assert f"deploy {blocking_deploy} is running" in rejected.err
    waiting = asyncio.create_task(mill.run_async("deploy", "--detach"))
    assert await node.deploys.queue.get() == "joined"
    await to_the_end(node, blocking_deploy)
    detached = await waiting
    assert detached.err == f"  waiting for {blocking_deploy}: it has service web\n"
    assert "started; follow it" in detached.out
    await to_the_end(node, node.state.active_deploy)
    assert (await mill.run_async("scale", "web=2")).lines == [
        f"  waiting for {blocking_deploy}: it has service web",
        "  no changes",
    ]


async def test_deploy_show_prints_the_last_lines_of_a_container_that_exited(
    mill: CliRunner, cluster: ApiTestCluster
) -> None:
    node = cluster.nodes[0]
    deploy_id = await node.deploys.start(DeployRequest(files={"a.mill": b"service web"}))
    failure = DeployFailure(reason="exited with code 1", service="web", logs=("no DATABASE_URL",))
    await node.ledger.propose_command(RollBackDeploy(deploy_id, failure))
    assert (await mill.run_async("deploy-show", deploy_id)).lines[-1] == "    no DATABASE_URL"


async def test_followed_deploy_labels_a_removed_service_from_the_deploy_record(
    mill: CliRunner, cluster: ApiTestCluster
) -> None:
    node = cluster.nodes[0]
    await complete_deploy(cluster, "service web")
    removal = ServiceChange(service="web", action="remove", from_revision=1)
    deploy_id = await node.deploys.propose_deploy((removal,), DeployTrigger())
    following = asyncio.create_task(mill.run_async("deploy-show", deploy_id, "-f"))
    await to_the_end(node, deploy_id)
    result = await following
    assert (result.code, result.lines) == (
        0,
        ["  pulling images...", "  web: removed", "  deployed (0.0s)"],
    )


async def test_failed_deploy_is_exit_code_1_and_prints_no_control_characters(
    mill: CliRunner, cluster: ApiTestCluster
) -> None:
    mill.write("mill.mill", "service web\n")
    command_task = asyncio.create_task(mill.run_async("deploy"))
    await fail_deploy(cluster.nodes[0], await wait_for_new_deploy(cluster), DEPLOY_FAILURE)
    result = await command_task
    assert result.code == 1
    assert result.lines[2:] == [
        "  web: failed: web-x exited with code 3",
        "  rolling back...",
        "  rolled back (0.0s): nothing changed",
    ]
    assert result.err.splitlines() == ["    \\x1b[31mred\\x1b[0m", "            indented"]


async def test_quiet_deploy_prints_only_failures(mill: CliRunner, cluster: ApiTestCluster) -> None:
    mill.write("mill.mill", "service web\n")
    good = asyncio.create_task(mill.run_async("deploy", "-q"))
    await to_the_end(cluster.nodes[0], await wait_for_new_deploy(cluster))
    assert (await good).out == ""
    bad = asyncio.create_task(mill.run_async("deploy", "--quiet"))
    await fail_deploy(cluster.nodes[0], await wait_for_new_deploy(cluster, 1), DEPLOY_FAILURE)
    assert (await bad).lines[0] == "  web: failed: web-x exited with code 3"


async def test_deploy_json_prints_one_object_per_event(
    mill: CliRunner, cluster: ApiTestCluster
) -> None:
    mill.write("mill.mill", "service web\n")
    command_task = asyncio.create_task(mill.run_async("deploy", "--json"))
    deploy_id = await wait_for_new_deploy(cluster)
    await to_the_end(cluster.nodes[0], deploy_id)
    rows = [json.loads(line) for line in (await command_task).lines]
    events = cluster.nodes[0].state.deploy_events[deploy_id]
    assert [row["id"] for row in rows if row["id"] is not None] == [fact.index for fact in events]
    assert (rows[0]["event"], rows[0]["phase"]) == ("progress", "started")
    assert (rows[-1]["event"], rows[-1]["success"]) == ("done", True)


async def test_deploy_options_reach_the_api(mill: CliRunner, cluster: ApiTestCluster) -> None:
    mill.write("a.mill", "service web\n")
    result = await mill.run_async(
        "deploy",
        "-f",
        "a.mill",
        "--prune",
        "--strategy",
        "surge",
        "--timeout",
        "90s",
        "--var",
        "tag=v2",
        "--detach",
    )
    request = cluster.nodes[0].deploys.requests[0]
    assert (request.prune, request.strategy, request.pull_budget_ms) == (True, "surge", 90_000)
    assert (dict(request.variables), list(request.files)) == ({"tag": "v2"}, ["a.mill"])
    assert request.key
    deploy_id = await wait_for_new_deploy(cluster)
    assert result.lines == [
        f"  {deploy_id} started; follow it with: mill deploy-show {deploy_id} -f"
    ]


async def test_invalid_manifest_shows_the_lines_of_the_file(
    mill: CliRunner, cluster: ApiTestCluster
) -> None:
    mill.write("web.mill", "wrong\n\nservice web\n")
    for command in ("deploy", "plan"):
        result = await mill.run_async(command, "-f", "web.mill")
        assert (result.code, result.out) == (2, "")
        assert result.err.splitlines() == [
            "error: unknown attribute",
            "  at web.mill:3:7",
            "  3 | service web",
            "    |       ^",
            "hint: remove it",
            "",
            "error: no image",
            "  at web.mill:9:1",
        ]
    assert not cluster.nodes[0].state.deploys


async def test_deploy_without_enough_capacity_exits_6(
    mill: CliRunner, cluster: ApiTestCluster
) -> None:
    mill.write("mill.mill", "huge\n")
    result = await mill.run_async("deploy")
    assert (result.code, result.err.splitlines()) == (
        6,
        ["error: web does not fit: 4 cores short", "hint: nearest: node-1"],
    )


async def test_non_utf8_manifest_is_rejected_before_it_is_sent(
    mill: CliRunner, cluster: ApiTestCluster
) -> None:
    (mill.work_dir / "mill.mill").write_bytes(b"service web\n\xff")
    result = await mill.run_async("deploy")
    assert result.code == 2
    assert "  at mill.mill:2:1" in result.err
    assert not cluster.nodes[0].deploys.requests


@pytest.mark.slow
async def test_interrupted_deploy_continues_and_prints_how_to_follow_it(
    mill: CliRunner, cluster: ApiTestCluster
) -> None:
    mill.write("mill.mill", "service web\n")
    async with asyncio.timeout(WAIT_TIMEOUT_S), spawn_mill(mill, "deploy") as child:
        assert child.stdout is not None
        assert child.stderr is not None
        deploy_id = await wait_for_new_deploy(cluster)
        await cluster.nodes[0].deploys.schedule(deploy_id)
        while b"scheduled" not in await child.stdout.readline():
            pass
        child.send_signal(signal.SIGINT)
        stderr = (await child.stderr.read()).decode()
        assert await child.wait() == 130
    assert stderr == (
        f"warning: the deploy {deploy_id} continues; follow it with: mill deploy-show "
        f"{deploy_id} -f, or cancel it with: mill cancel {deploy_id}\n"
    )
    assert cluster.nodes[0].state.deploys[deploy_id].outcome == "running"


@pytest.mark.slow
async def test_rollback_on_a_terminal_shows_old_and_new_versions(
    mill: CliRunner, cluster: ApiTestCluster
) -> None:
    await complete_deploy(cluster)
    async with run_on_terminal(mill, "rollback", "web") as lines:
        pass
    assert lines == ["  web: v2 → v1 (revision 2 → 1)", "  no changes"]


@pytest.mark.slow
async def test_live_view_leaves_the_transcript_and_route_addresses_on_screen(
    mill: CliRunner, cluster: ApiTestCluster
) -> None:
    mill.write("mill.mill", "service web\nservice api\n")
    cluster.nodes[0].deploys.routes["web"] = (Route(host="app.example.com", path="/"),)
    cluster.nodes[0].deploys.routes["api"] = (Route(host="api.localhost", path="/v1"),)
    async with run_on_terminal(mill, "deploy") as lines:
        await to_the_end(cluster.nodes[0], await wait_for_new_deploy(cluster))
    assert lines == [
        "  pulling images...",
        "  web: scheduled on node-1",
        "  api: scheduled on node-1",
        "  api: healthy (1.2s)",
        "  web: healthy (1.2s)",
        "  deployed (0.0s)",
        "  api: http://api.localhost:4404/v1",
        "  web: curl -H 'Host: app.example.com' http://127.0.0.1:4404/",
    ]


async def test_delete_reports_services_as_removed(mill: CliRunner, cluster: ApiTestCluster) -> None:
    await complete_deploy(cluster, "service web\nservice api")
    command_task = asyncio.create_task(mill.run_async("delete", "web", "api"))
    await to_the_end(cluster.nodes[0], await wait_for_new_deploy(cluster, 1))
    result = await command_task
    assert result.code == 0
    assert result.lines[-3:-1] == ["  api: removed", "  web: removed"]
    assert (await mill.run_async("delete", "nosuch")).code == 5


@pytest.mark.slow
async def test_prune_of_most_services_asks_for_confirmation(
    mill: CliRunner, cluster: ApiTestCluster
) -> None:
    await complete_deploy(cluster, "service web\nservice api\nservice db")
    mill.write("mill.mill", "service web\n")
    async with run_on_terminal(mill, "deploy", "--prune", user_input=b"n\n", code=6) as lines:
        pass
    assert any("this removes api, db, which is more" in line for line in lines)
    assert len(cluster.nodes[0].state.deploys) == 1
    assert (await mill.run_async("deploy", "--prune", "--detach", "--allow-empty")).code == 0
    assert cluster.nodes[0].deploys.requests[-1].refuse == ("hotfix", "takeover")


@pytest.mark.parametrize("option", ["--detach", "--quiet"])
async def test_client_refuses_a_danger_itself_if_a_node_of_0_22_cannot(
    mill: CliRunner, cluster: ApiTestCluster, option: str
) -> None:
    problem = b'{"type":"urn:mill:problem:bad-query","title":"","status":422,"detail":"unknown"}'

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        head = (await reader.readuntil(b"\r\n\r\n")).decode()
        headers = dict(re.findall(r"\n(.+?): (.*)\r", head))
        body = await reader.readexactly(int(httpx.Headers(headers).get("content-length", 0)))
        method, target, _ = head.split(" ", 2)
        status, content = 422, problem
        if "refuse=" not in target:
            response = await cluster.client().request(method, target, headers=headers, content=body)
            status, content = response.status_code, response.content
        writer.write(b"HTTP/1.1 %d \r\nconnection: close\r\n\r\n%s" % (status, content))
        writer.close()

    await complete_deploy(cluster, "service web\nservice api\nservice db")
    mill.write("mill.mill", "service web\n")
    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        mill.address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        refused = await mill.run_async("deploy", "--prune", option)
        assert (refused.code, "this removes api, db" in refused.err) == (6, True), refused.err
        assert (await mill.run_async("deploy", "--detach")).code == 0
    assert len(cluster.nodes[0].state.deploys) == 2


async def test_manifests_can_be_given_as_positional_arguments(
    mill: CliRunner, cluster: ApiTestCluster
) -> None:
    for name in ("a", "b", "c"):
        mill.write(f"{name}.mill", f"service {name}\n")
    await mill.run_async("deploy", "a.mill", "-f", "c.mill", "--detach")
    assert list(cluster.nodes[0].deploys.requests[0].files) == ["a.mill", "c.mill"]
    assert "  a: create (surge: it fits)" in (await mill.run_async("plan", "a.mill")).lines


@pytest.mark.slow
async def test_cancel_rolls_back_a_running_deploy_and_rejects_a_finished_one(
    mill: CliRunner, cluster: ApiTestCluster
) -> None:
    mill.write("mill.mill", "service web\n")
    async with asyncio.timeout(WAIT_TIMEOUT_S), spawn_mill(mill, "deploy") as child:
        deploy_id = await wait_for_new_deploy(cluster)
        await cluster.nodes[0].deploys.schedule(deploy_id)
        cancelled = await mill.run_async("cancel", deploy_id)
        assert (cancelled.code, cancelled.lines) == (
            0,
            [f"  {deploy_id}: rolling back; follow it with: mill deploy-show {deploy_id} -f"],
        )
        await finish_rollback(cluster.nodes[0], deploy_id, "cancelled")
        output_lines = (await child.communicate())[0].decode().splitlines()
        assert (child.returncode, output_lines[2:]) == (
            1,
            ["  rolling back...", "  cancelled (0.0s): nothing changed"],
        )
    second_cancel = await mill.run_async("cancel", deploy_id)
    assert (second_cancel.code, second_cancel.err.splitlines()[0]) == (
        6,
        f"error: cannot cancel {deploy_id}: it has already finished (cancelled)",
    )


async def test_plan_prints_text_or_json_and_changes_nothing(
    mill: CliRunner, cluster: ApiTestCluster
) -> None:
    mill.write("mill.mill", "service web\n")
    assert (await mill.run_async("plan")).lines == [
        "  web: create (surge: it fits)",
        "    image: registry.test/web:v1@sha256:aaaaaaaaaaaa…",
        "    on node-1",
        "  plan: 1 to create",
    ]
    document = json.loads((await mill.run_async("--json", "plan")).out)
    assert document["services"][0]["placements"] == [{"node": "node-1", "kept": False}]
    assert not cluster.nodes[0].state.deploys


async def test_rehearse_prints_the_verdict_first_or_one_json_document(
    mill: CliRunner, cluster: ApiTestCluster
) -> None:
    mill.write("mill.mill", "service web\n")
    result = await mill.run_async("rehearse")
    assert (result.code, result.lines) == (
        0,
        [
            "  pause: about 2.0 s, requests to web wait up to 1.0 s",
            "  if node-1 goes down during the deploy: web is unavailable for 3.0 s",
            "  0 of 1 simulated failures have no additional impact",
        ],
    )
    document = json.loads((await mill.run_async("--json", "rehearse")).out)
    assert (document["verdict"], len(document["worlds"])) == ("pause", 2)
    mill.write("mill.mill", "wrong\n")
    assert (await mill.run_async("rehearse")).code == 2
    assert not cluster.nodes[0].state.deploys


async def test_scale_and_rollback_arguments_reach_the_api(
    mill: CliRunner, cluster: ApiTestCluster
) -> None:
    await complete_deploy(cluster)
    for arguments in (("scale", "web=3"), ("rollback", "web"), ("rollback", "web", "--to", "1")):
        assert (await mill.run_async(*arguments)).lines == ["  no changes"]
    assert [call[:3] for call in cluster.nodes[0].deploys.service_requests] == [
        ("scale", "web", 3),
        ("rollback", "web", None),
        ("rollback", "web", 1),
    ]


@pytest.mark.parametrize("command", ["restart", "rollback"])
async def test_restart_or_rollback_of_an_unknown_service_exits_5(
    mill: CliRunner, command: str
) -> None:
    result = await mill.run_async(command, "nosuch")
    assert (result.code, result.err.splitlines()) == (
        5,
        ["error: service nosuch not found", "hint: list them with: mill services"],
    )

"""Commands and options that people know from other tools."""

from __future__ import annotations

import asyncio
import json

import click
import pytest
from click.shell_completion import BashComplete

from reconciler.cli import contexts
from reconciler.cli.main import cli
from reconciler.fsm.commands import SetAllocStatus
from reconciler.version import VERSION
from tests.api.cluster import TOKENS, ApiTestCluster, complete_deploy
from tests.cli.conftest import CliRunner


def get_completions(*args: str, prefix: str = "") -> list[str]:
    completer = BashComplete(cli, {}, "mill", "_MILL_COMPLETE")
    return [item.value for item in completer.get_completions(list(args), prefix)]


def test_version_without_a_cluster_shows_the_client(offline: CliRunner) -> None:
    result = offline("version")
    assert (result.code, result.lines) == (0, [f"Client: {VERSION}"])
    assert offline("version", "--client").err == ""


async def test_version_and_whoami_describe_the_cluster(mill: CliRunner) -> None:
    versions = json.loads((await mill.run_async("version", "-o", "json")).out)
    assert [node["name"] for node in versions["nodes"]] == ["node-1"]
    assert "Role:     admin" in (await mill.run_async("whoami")).lines


def test_help_command_prints_the_same_as_the_option(offline: CliRunner) -> None:
    for argv in ((), ("deploy",), ("volume", "restore")):
        assert offline("help", *argv).out == offline(*argv, "--help").out
        assert "\nExamples:\n" in offline("help", *argv).out
    assert offline("help", "volume", "nosuch").code == offline("help", "ps", "x").code == 2


def test_run_passes_the_newer_global_options_to_the_program() -> None:
    command = cli.get_command(click.Context(cli), "run")
    assert command is not None
    for argv in (("--output", "a.csv"), ("-o", "a.csv"), ("--user", "ada")):
        assert command.make_context("run", ["report", *argv]).params["command"] == argv
    assert command.make_context("run", ["web", "--user", "git", "--", "id"]).params["user"] == "git"


def test_contexts_are_listed_switched_and_removed(offline: CliRunner) -> None:
    contexts.save_and_select_context(
        "local", contexts.ClusterContext(("127.0.0.1:1",), "hidden", data="/data")
    )
    contexts.save_and_select_context("prod", contexts.ClusterContext(("127.0.0.1:2",), "hidden"))
    listing = offline("context", "list", "--json").out
    assert (json.loads(listing)["current"], "hidden" in listing) == ("prod", False)
    assert get_completions("context", "use") == get_completions("--context") == ["local", "prod"]
    assert offline("context", "use", "nosuch").code == 5
    assert offline("context", "use", "local").code == 0
    assert offline("logout").code == 6
    assert offline("logout", "--force").code == 0
    assert offline("logout").code == 5
    assert offline("context", "list", "-q").lines == ["prod"]
    assert offline("context", "remove", "prod").code == 0
    assert contexts.load_contexts().clusters == {}


@pytest.mark.parametrize(
    ("args", "code"),
    [
        (("status", "--json"), 3),
        (("-o", "json", "deploi"), 2),
        (("ps", "--nosuch", "--json"), 2),
        (("fmt", "bad.mill", "--json"), 2),
    ],
)
def test_errors_are_json_on_standard_error(
    offline: CliRunner, args: tuple[str, ...], code: int
) -> None:
    offline.write("bad.mill", "service {")
    result = offline(*args)
    error = json.loads(result.err)
    assert (result.code, error["exit_code"], result.out) == (code, code, "")
    assert error["error"]


@pytest.mark.parametrize("shell", ["bash", "zsh", "fish"])
def test_completion_prints_a_script(offline: CliRunner, shell: str) -> None:
    assert f"_MILL_COMPLETE={shell}_complete" in offline("completion", shell).out


async def test_completion_offers_services_and_nodes(
    mill: CliRunner, cluster: ApiTestCluster
) -> None:
    assert get_completions("logs") == []
    assert get_completions(prefix="who") == ["whoami"]
    await complete_deploy(cluster)
    contexts.save_and_select_context(
        "test", contexts.ClusterContext((mill.address,), TOKENS["admin"])
    )
    for command in ("logs", "exec", "restart", "run"):
        assert await asyncio.to_thread(get_completions, command, prefix="w") == ["web"]
    assert await asyncio.to_thread(get_completions, "drain") == ["node-1"]


async def test_check_fails_only_during_an_outage(mill: CliRunner, cluster: ApiTestCluster) -> None:
    await complete_deploy(cluster)
    for command in ("status", "alarms"):
        assert (await mill.run_async(command, "--check")).code == 0
    node = cluster.nodes[0]
    (alloc,) = node.state.allocations
    await node.ledger.propose_command(SetAllocStatus(alloc=alloc, status="running", was="healthy"))
    for command in ("status", "alarms"):
        assert (await mill.run_async(command, "--check")).code == 1
        assert (await mill.run_async(command)).code == 0


async def test_token_is_revoked_by_name_and_its_secret_is_never_echoed(mill: CliRunner) -> None:
    create = ("token", "create", "--name", "al", "--json")
    first, second = [json.loads((await mill.run_async(*create)).out) for _ in range(2)]
    ambiguous = await mill.run_async("token", "revoke", "al")
    assert (ambiguous.code, second["id"] in ambiguous.err) == (6, True)
    for pasted, code in (((first["token"],), 5), (("mill", "login", first["login"]), 2)):
        result = await mill.run_async("token", "revoke", *pasted)
        assert (result.code, pasted[-1][:20] in result.err) == (code, False)
    assert (await mill.run_async("token", "revoke", first["id"])).code == 0
    assert (await mill.run_async("token", "revoke", "al")).code == 0
    assert (await mill.run_async("whoami", "--token", second["token"])).code == 4

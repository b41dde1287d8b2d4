"""No option of any command silently discards part of its input."""

from __future__ import annotations

import json
from collections.abc import Iterator

import click
import pytest

from reconciler.api.server.audit import MAX_FIELD_CHARS
from reconciler.cli.helptext import iter_all_commands
from reconciler.cli.main import cli
from reconciler.cli.options import MAX_WHY_CHARS, CommaListOption, MillCommand
from tests.api.cluster import TOKENS, ApiTestCluster
from tests.cli.conftest import CliRunner

TREE = {"mill": cli, **dict(iter_all_commands(cli))}


def iter_value_options() -> Iterator[tuple[str, click.Command, click.Option]]:
    for path, command in TREE.items():
        for param in command.params:
            if isinstance(param, click.Option) and not param.is_flag:
                yield path, command, param


def two_values(option: click.Option) -> tuple[str, str]:
    """Return two different values that are valid for the option."""
    if isinstance(option.type, click.Choice):
        return option.type.choices[0], option.type.choices[1]
    if isinstance(option.type, click.IntRange):
        return str((option.type.min or 0) + 1), str((option.type.min or 0) + 2)
    return {
        "NAME=VALUE": ("a=1", "b=2"),
        "IP[/N]": ("10.0.0.1/32", "10.0.0.2/32"),
        "IP": ("10.0.0.1", "10.0.0.2"),
        "TIME": ("1h", "2h"),
        "COMMIT": ("aaaa", "bbbb"),
        "ID": ("aaaa", "bbbb"),
        "DIR": (".", ".."),
    }.get(option.metavar or "", ("1", "2"))


def parse(command: click.Command, *args: str) -> dict[str, object]:
    """Parse the options, with placeholders for everything that the command requires."""
    required = [param for param in command.params if param.required]
    options = [
        word
        for param in required
        if isinstance(param, click.Option) and not set(param.opts) & set(args)
        for word in (param.opts[0], "x")
    ]
    arguments = [
        param.type.choices[0] if isinstance(param.type, click.Choice) else __file__
        for param in required
        if isinstance(param, click.Argument)
    ]
    return command.make_context(command.name, [*args, *options, *arguments]).params


def test_every_command_takes_the_global_options() -> None:
    assert [path for path, command in TREE.items() if not isinstance(command, MillCommand)] == [
        "mill"
    ]


@pytest.mark.slow
def test_two_values_of_any_option_are_both_kept_or_rejected() -> None:
    for path, command, option in iter_value_options():
        if option.name == "token":
            continue
        first, second = two_values(option)
        args = (option.opts[0], first, option.opts[-1], second)
        if option.multiple or isinstance(option, CommaListOption):
            value = parse(command, *args)[option.name]
            value = tuple(map(str, value)) if isinstance(value, tuple) else value
            assert value in ((first, second), f"{first},{second}", {"a": "1", "b": "2"}), path
        else:
            with pytest.raises(click.UsageError, match="is given twice with different values"):
                parse(command, *args)


@pytest.mark.slow
def test_same_value_twice_is_accepted_by_every_option() -> None:
    for path, command, option in iter_value_options():
        once = (option.opts[0], two_values(option)[0])
        twice = parse(command, *once, *once)
        assert option.multiple or twice == parse(command, *once), (path, option.opts)


def test_two_values_for_one_name_are_rejected_without_printing_them() -> None:
    options = [entry for entry in iter_value_options() if "=" in (entry[2].metavar or "")]
    assert {"mill deploy", "mill run", "mill exec", "mill git set"} <= {row[0] for row in options}
    for _, command, option in options:
        with pytest.raises(click.UsageError, match=r" key is given twice with different values$"):
            parse(command, option.opts[0], "key=1", option.opts[-1], "key=2")


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("rollback web --hold --no-hold", "--hold cannot be combined with --no-hold"),
        ("status --json -o text", "the output format is given twice"),
        ("run web --timeout 1m --timeout=2m", "--timeout is given twice"),
        ("logs web -n5 --tail=6", "--tail is given twice"),
        ("dev --data a kill node-1 --data b", "--data is given twice"),
        ("dev --reset kill node-1", "--reset does not apply to `mill dev kill`"),
        ("alarms --check test oncall", "--check does not apply to `mill alarms test`"),
        ("alarms silence web --off --for 1h", "--for cannot be combined with --off"),
        ("logs web --all --since 1h", "--since cannot be combined with --all"),
        ("agent --unit --trusted-proxy 10.0.0.1", "set MILL_TRUSTED_PROXIES"),
        ("agent --unit --recover", "--recover cannot be combined with --unit"),
        ("git add app /srv --branch main --tags v*", "--branch cannot be combined with --tags"),
        ("git set app --secrets a --secrets=", "both with a list and with ''"),
        ("git gate app --checks test,", "--checks contains an empty name"),
        ("git gate app --checks test --checks=", "--checks contains an empty name"),
        ("git allow app 17 --commit=", "--commit is empty"),
        ("ui set --issuer= --admin ops", "--admin cannot be combined with --issuer ''"),
        ("volume store --unset --show-password", "--unset cannot be combined"),
        ("volume store --key-file key", "require a LOCATION"),
        ("certificates set --public-ip none --public-ip 192.0.2.1", "none cannot be combined"),
        ("certificates set --ca-file - --eab-key-file -", "can read standard input"),
    ],
)
def test_contradictory_options_are_a_usage_error(
    offline: CliRunner, line: str, message: str
) -> None:
    result = offline(*line.split())
    assert (result.code, result.out) == (2, "")
    assert message in result.err


@pytest.mark.parametrize(
    ("line", "warning"),
    [
        ("events -f -n 5", "--limit has no effect with --follow"),
        ("logs web -i", "--ignore-case has no effect without --grep"),
        ("deploy --allow-empty", "--allow-empty has no effect without --prune"),
        ("login --context prod", "--context has no effect on a login"),
        ("dev --trusted-proxy 10.0.0.5/24 --nodes 0", "trusts the whole network 10.0.0.0/24"),
        (f"status --why {'x' * (MAX_WHY_CHARS + 1)}", "keeps only the first 200 characters"),
    ],
)
def test_harmless_unused_input_gets_a_warning(offline: CliRunner, line: str, warning: str) -> None:
    first_line = offline(*line.split()).err.splitlines()[0]
    assert first_line.startswith("warning: ")
    assert warning in first_line


def test_limit_of_why_is_that_of_the_audit_log() -> None:
    assert MAX_WHY_CHARS == MAX_FIELD_CHARS


def test_options_of_the_containers_command_may_repeat() -> None:
    for path in ("mill run", "mill exec"):
        args = ["web", "grep", "-e", "a=1", "-e", "a=2", "--why", "x", "--why", "y"]
        assert TREE[path].make_context("x", list(args)).params["command"] == tuple(args[1:])


def test_overlong_passphrase_is_not_cut_for_a_new_backup(offline: CliRunner) -> None:
    result = offline("backup", "out", "--passphrase-file", "-", stdin=b"x" * 5000)
    assert (result.code, "exceeds the limit of 4096 bytes" in result.err) == (2, True)


async def test_later_global_option_overrides_an_alias_with_a_warning(mill: CliRunner) -> None:
    for args in (("ps", "--token", "wrong"), ("--token", "wrong", "ps")):
        result = await mill.run_async(*args)
        assert (result.code, result.err.splitlines()[0]) == (
            4,
            "warning: --token is given twice with different values; using the last one",
        )
    assert (await mill.run_async("ps", "--token", TOKENS["admin"])).err == ""


async def test_repeated_lists_reach_the_cluster_whole(
    mill: CliRunner, cluster: ApiTestCluster
) -> None:
    await mill.run_async("git", "add", "app", "/srv/app", "--var", "a=1", "--var", "a=1")
    lists = ("--branches", "fix/*,docs/*", "--branches", "try/*", "--secrets", "a", "--secrets=b")
    result = await mill.run_async(
        "git", "previews", "app", "--host", "*.preview.example.com", *lists, "--json"
    )
    previews = json.loads(result.out)["previews"]
    assert set(previews["branches"]) == {"fix/*", "docs/*", "try/*"}
    assert previews["secrets"] == ["a", "b"]
    zones = ("--window", "* 9 * * *", "--timezone", "UTC", "--timezone", "Europe/Berlin")
    assert (await mill.run_async("git", "gate", "app", *zones)).code == 2
    assert cluster.nodes[0].state.sources["app"].gates is None
    assert json.loads((await mill.run_async("git", "gate", "app", "--json")).out)["name"] == "app"

"""A cluster file reads like a manifest, and its attributes are the commands' options."""

from __future__ import annotations

import click
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from reconciler.cli.helptext import iter_all_commands
from reconciler.cli.main import cli
from reconciler.language.formatter import format_manifest
from reconciler.language.read import read_manifest
from reconciler.plan.cluster_file.read import read_cluster_file
from reconciler.plan.cluster_file.settings import BLOCK_KINDS
from reconciler.plan.cluster_file.text import format_cluster_file
from tests.docs.pages import read_page

COMMANDS = dict(iter_all_commands(cli))
ARGUMENTS = {"store", "authority", "labels", "url", "folder.path"}
"""Attributes that stand for a positional argument."""
NOT_SETTINGS = {
    "volume store": {"key_file", "password_file", "show_password", "unset"},
    "certificates set": {"eab_kid", "eab_key_file"},
    "git add": {"suspended", "var"},
}
"""Options that hold a secret, act, or have a block of their own. So do `--off` and `--no-GATE`."""
WEB = b'service "web" { image = "web:v1" }\n'


@pytest.mark.parametrize("kind", [kind for kind in BLOCK_KINDS if kind != "variables"])
def test_attributes_are_the_options_of_their_command(kind: str) -> None:
    block = BLOCK_KINDS[kind]
    options = {
        next(name for name in param.opts if name.startswith("--"))[2:].replace("-", "_"): param
        for param in COMMANDS[f"mill {block.command}"].params
        if isinstance(param, click.Option) and param.expose_value
    }
    opposites = {f"no_{name}" for name in options} | {"off"}
    expected = options.keys() - opposites - NOT_SETTINGS.get(block.command, set())
    assert {
        name for name in block.attributes if not {name, f"{kind}.{name}"} & ARGUMENTS
    } == expected
    for name in expected:
        option, setting = options[name], block.attributes[name]
        assert option.is_flag == (setting.kind == "bool"), name
        if isinstance(option.default, str) and option.default:
            assert option.default == setting.default, name


def test_reference_lists_every_attribute() -> None:
    page = read_page("docs/reference/cluster-file.md")
    for kind, block in BLOCK_KINDS.items():
        attributes = ", ".join(f"`{name}`" for name in block.attributes)
        assert f"| `{kind}` | `mill {block.command}` | {attributes} |".replace("  ", " ") in page


TEXT = st.text(st.sampled_from('$%{}"\\ \n\ta#é\u202e\U0001f600\x7f'), max_size=8)


@pytest.mark.slow
@given(st.dictionaries(st.sampled_from(["a", "long_name", "a.b", "for"]), TEXT), st.lists(TEXT))
@settings(max_examples=60)
def test_any_text_survives_an_export_which_is_formatted(variables, checks) -> None:
    exported = {
        "cluster": {},
        "source a": {"path": "/x", "privileged": True},
        "source a variables": variables,
        "source a gate": {"after_requests": 3, "checks": tuple(checks)},
    }
    text = format_cluster_file(exported)
    result = read_cluster_file("cluster.mill", text.encode())
    assert (result.problems, result.settings) == ((), exported)
    assert format_manifest(text) == text


@pytest.mark.parametrize(
    ("text", "message", "hint"),
    [
        ('source "a" { brnach = "x" }', "unknown attribute", "did you mean `branch`?"),
        ('sorce "a" {}', "unknown block", "did you mean `source`?"),
        ('source "a" { secret_ref = "${secret(t)}" }', "value of a secret", 'secret_ref = "t"'),
        ('source "a" { url = "https://u:hunter2@h/r" }', "must not contain a password", "secret"),
        ('source "a" { variables { x = "${var.y}" } }', "cannot contain references", "$${"),
        ('source "a" { poll = 10 }', "must be a duration", "10s"),
        ('source "a" { variables { x = "1"; "x" = "2" } }', "is already set", "remove one"),
        ('source "a" { gate { checks = "test" } }', "must be a list", '["test"]'),
        ('source "a" { gate { window = ["9-15"] } }', "", ""),
        ('source "a" { previews { max = 3 } }', "requires `host`", ""),
        ('access "a" { group = ["g"]; project = [] }', "must not be empty", "all projects"),
        ('access "a" { group = ["g"]; environment = [] }', "must not be empty", "whole block"),
        ('source "a" { services = [] }', "`services` must not be empty", "all services"),
        ('source "a" { hosts = [] }', "must not be empty", "all hosts"),
        ('source "a" { gate { approvers = [] } }', "must not be empty", "right to approve"),
        ('source "A" {}', "invalid source name", "lowercase"),
        ("cluster {}", "already set at line 1", ""),
        ('service "web" { image = "x" }', "same file as a `cluster` block", "separate files"),
    ],
)
def test_error_has_its_line_and_a_suggestion(text: str, message: str, hint: str) -> None:
    (problem,) = read_cluster_file("c.mill", f"cluster {{}}\n{text}\n".encode()).problems
    assert (problem.file, problem.line) == ("c.mill", 2)
    assert message in problem.message
    assert hint in problem.hint
    assert "hunter2" not in problem.message + problem.hint


def test_second_source_of_one_name_is_an_error() -> None:
    (problem,) = read_cluster_file("c", b'cluster {}\nsource "a" {}\nsource "a" {}\n').problems
    assert (problem.line, "already declared at line 2" in problem.message) == (3, True)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-32"])
def test_file_as_windows_saves_it_reads_the_same(encoding: str) -> None:
    text = 'cluster {}\nsource "a" {\n\tbranch = "é"\n}'
    result = read_cluster_file("c", text.replace("\n", "\r\n").encode(encoding))
    assert result.settings == {"cluster": {}, "source a": {"branch": "é"}}


def test_manifest_readers_skip_a_cluster_file_even_with_a_wrong_setting() -> None:
    reading = read_manifest({"cluster.mill": b'cluster {}\nsource "a" { x = 1 }', "web.mill": WEB})
    assert [service.name for service in reading.require_valid().services] == ["web"]


def test_manifest_named_like_a_cluster_file_still_deploys() -> None:
    assert read_manifest({"cluster.mill": WEB}).require_valid().services


@pytest.mark.parametrize(
    "files",
    [
        {"cluster.mill": b"cluster {}\n"},
        {"cluster.mill": b"cluster {}\n" + WEB, "empty.mill": b""},
        {"cluster.mill": b"cluster {\n" + WEB, "empty.mill": b""},
    ],
    ids=["alone", "mixed", "unparsable"],
)
def test_cluster_file_never_passes_for_a_manifest_without_services(files) -> None:
    assert read_manifest(files).problems


def test_invalid_backup_store_is_an_error() -> None:
    (problem,) = read_cluster_file("c", b'cluster { store = "backups" }').problems
    assert "invalid backup location" in problem.message

"""Tests of cluster selection and of the contexts file."""

from __future__ import annotations

import stat
import tomllib
from concurrent.futures import ThreadPoolExecutor

import pytest

from reconciler.cli import contexts
from reconciler.cli.contexts import ClusterContext
from reconciler.cli.settings import CliSettings
from reconciler.errors import MillError, NotFound, Unavailable
from reconciler.pki.certificates import create_ca
from tests.api.cluster import TOKENS
from tests.api.cluster import ApiTestCluster as Cluster_
from tests.cli.conftest import CliRunner

FIRST_CONTEXT = ClusterContext(("http://127.0.0.1:4400", "http://127.0.0.1:4410"), "token-one")
SECOND_CONTEXT = ClusterContext(("http://127.0.0.1:5400",), "token-two")


def test_contexts_file_is_readable_only_by_its_owner(offline: CliRunner) -> None:
    contexts.save_and_select_context("one", FIRST_CONTEXT)
    contexts.save_and_select_context("two", SECOND_CONTEXT)
    assert stat.S_IMODE(contexts.contexts_file_path().stat().st_mode) == 0o600
    assert stat.S_IMODE(contexts.contexts_file_path().parent.stat().st_mode) == 0o700
    assert tomllib.loads(contexts.contexts_file_path().read_text()) == {
        "current": "two",
        "contexts": {
            "one": {"addresses": list(FIRST_CONTEXT.addresses), "token": FIRST_CONTEXT.token},
            "two": {"addresses": list(SECOND_CONTEXT.addresses), "token": SECOND_CONTEXT.token},
        },
    }


def test_options_override_environment_which_overrides_current_context(
    offline: CliRunner, monkeypatch: pytest.MonkeyPatch
) -> None:
    contexts.save_and_select_context("one", FIRST_CONTEXT)
    assert contexts.resolve_cluster_context(CliSettings()) == FIRST_CONTEXT
    monkeypatch.setenv("MILL_ADDRESS", "127.0.0.1:6400")
    monkeypatch.setenv("MILL_TOKEN", "token-env")
    assert contexts.resolve_cluster_context(CliSettings()) == ClusterContext(
        ("127.0.0.1:6400",), "token-env"
    )
    options = CliSettings(address="127.0.0.1:7400,127.0.0.1:7410", token="token-given")
    assert contexts.resolve_cluster_context(options) == ClusterContext(
        ("127.0.0.1:7400", "127.0.0.1:7410"), "token-given"
    )
    assert contexts.resolve_cluster_context(CliSettings(context="one")) == FIRST_CONTEXT


def test_saved_token_is_not_sent_to_another_clusters_address(offline: CliRunner) -> None:
    contexts.save_and_select_context("one", FIRST_CONTEXT)
    contexts.save_and_select_context("two", SECOND_CONTEXT)
    assert contexts.resolve_cluster_context(CliSettings(address="10.0.0.1:4400")).token == ""
    assert (
        contexts.resolve_cluster_context(CliSettings(address="127.0.0.1:4410")).token
        == FIRST_CONTEXT.token
    )


def test_deleted_context_is_no_longer_current(offline: CliRunner) -> None:
    contexts.save_and_select_context("one", FIRST_CONTEXT)
    contexts.save_and_select_context("two", SECOND_CONTEXT)
    contexts.delete_context("two")
    assert contexts.load_contexts() == contexts.SavedContexts("", {"one": FIRST_CONTEXT})
    with pytest.raises(Unavailable, match="no cluster"):
        contexts.resolve_cluster_context(CliSettings())
    with pytest.raises(NotFound, match="context two not found"):
        contexts.resolve_cluster_context(CliSettings(context="two"))


def test_concurrent_context_writes_are_all_saved(offline: CliRunner) -> None:
    with ThreadPoolExecutor(8) as pool:
        list(
            pool.map(lambda n: contexts.save_and_select_context(f"c{n}", SECOND_CONTEXT), range(24))
        )
    assert len(contexts.load_contexts().clusters) == 24


@pytest.mark.parametrize("text", ["current = [", "[contexts.one]\ntoken = 'x'", "contexts = 3"])
def test_invalid_contexts_file_error_includes_its_path(offline: CliRunner, text: str) -> None:
    contexts.contexts_file_path().parent.mkdir(parents=True)
    contexts.contexts_file_path().write_text(text)
    with pytest.raises(MillError) as caught:
        contexts.load_contexts()
    assert caught.value.at == str(contexts.contexts_file_path())


def test_no_selected_cluster_exits_3_with_a_hint(offline: CliRunner) -> None:
    result = offline("status")
    assert (result.code, result.out) == (3, "")
    assert result.err.splitlines()[0].startswith("error: no cluster")
    assert "hint: start one with mill dev" in result.err


CA_PEM = create_ca().cert_pem.decode()


def test_context_stores_the_cluster_ca(offline: CliRunner) -> None:
    saved = ClusterContext(("10.0.0.1:4400", "10.0.0.2:4400"), "token", ca=CA_PEM)
    contexts.save_and_select_context("real", saved)
    contexts.save_and_select_context("one", FIRST_CONTEXT)
    assert contexts.load_contexts().clusters == {"real": saved, "one": FIRST_CONTEXT}
    assert saved.ca_pem() == CA_PEM.encode()
    assert FIRST_CONTEXT.ca_pem() is None
    assert contexts.resolve_cluster_context(CliSettings(context="real")) == saved


def test_address_option_uses_the_ca_saved_for_that_address(
    offline: CliRunner, monkeypatch: pytest.MonkeyPatch
) -> None:
    contexts.save_and_select_context("real", ClusterContext(("10.0.0.1:4400",), "kept", ca=CA_PEM))
    monkeypatch.setenv("MILL_CA", "/elsewhere.pem")
    for address in ("10.0.0.1:4400", "https://10.0.0.1:4400/"):
        resolved = contexts.resolve_cluster_context(CliSettings(address=address, token="given"))
        assert (resolved.token, resolved.ca) == ("given", CA_PEM)
        assert contexts.resolve_cluster_context(CliSettings(address=address)).token == "kept"
    other = contexts.resolve_cluster_context(CliSettings(address="10.0.0.9:4400", token="given"))
    assert other == ClusterContext(("10.0.0.9:4400",), "given", "/elsewhere.pem")
    plain = contexts.resolve_cluster_context(CliSettings(address="127.0.0.1:4400", token="given"))
    assert plain == ClusterContext(("127.0.0.1:4400",), "given")


def test_ca_is_read_from_a_file_and_a_missing_file_is_reported(offline: CliRunner) -> None:
    file = offline.write("ca.pem", CA_PEM)
    assert ClusterContext((), "", ca=str(file)).ca_pem() == CA_PEM.encode()
    with pytest.raises(MillError) as caught:
        ClusterContext((), "", ca="nosuch.pem").ca_pem()
    assert caught.value.at == "nosuch.pem"


async def test_tls_cluster_is_reachable_by_context_address_or_environment(
    offline: CliRunner, monkeypatch: pytest.MonkeyPatch
) -> None:
    tls_cluster = Cluster_(tls=True)
    try:
        await tls_cluster.start(2)
        urls, ca = [node.url for node in tls_cluster.nodes], tls_cluster.ca.cert_pem
        connection_args = ("--address", urls[0], "--token", TOKENS["admin"])
        rejected = await offline.run_async(*connection_args, "nodes")
        assert (rejected.code, rejected.out) == (3, "")
        assert "is not trusted" in rejected.err
        assert "hint: check that it is a node of this cluster; set the cluster's CA" in rejected.err
        monkeypatch.setenv("MILL_CA", str(offline.write("ca.pem", ca.decode())))
        assert (await offline.run_async(*connection_args, "nodes")).code == 0
        monkeypatch.delenv("MILL_CA")
        contexts.save_and_select_context(
            "real", ClusterContext(tuple(urls), TOKENS["admin"], ca=ca.decode())
        )
        assert (await offline.run_async("nodes")).code == 0
        assert (await offline.run_async("--address", urls[1], "nodes")).code == 0
        await tls_cluster.nodes[1].server.stop()
        contexts.save_and_select_context(
            "real", ClusterContext(tuple(reversed(urls)), TOKENS["admin"], ca=ca.decode())
        )
        assert (await offline.run_async("nodes")).code == 0
        offline.write("junk.pem", "-----BEGIN CERTIFICATE-----")
        monkeypatch.setenv("MILL_CA", "junk.pem")
        contexts.delete_context("real")
        junk = await offline.run_async(*connection_args, "nodes")
        assert (junk.code, "not a valid PEM certificate" in junk.err) == (2, True)
    finally:
        await tls_cluster.stop()


HAND_EDITED_CONTEXTS = """current = " one "\r
\r
[contexts.one]\r
addresses = " http://127.0.0.1:4400, http://127.0.0.1:4410 "\r
token = " token-one\t"\r
"""


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_hand_edited_contexts_file_is_accepted(offline: CliRunner, encoding: str) -> None:
    contexts.contexts_file_path().parent.mkdir(parents=True)
    contexts.contexts_file_path().write_bytes(HAND_EDITED_CONTEXTS.encode(encoding))
    assert contexts.resolve_cluster_context(CliSettings()) == FIRST_CONTEXT


@pytest.mark.parametrize(
    ("text", "hint"),
    [("current = “one”", "straight quotes"), ("current =\xa0'one'", "non-breaking space")],
)
def test_curly_quotes_or_nonbreaking_space_in_contexts_file_get_a_hint(
    offline: CliRunner, text: str, hint: str
) -> None:
    contexts.contexts_file_path().parent.mkdir(parents=True)
    contexts.contexts_file_path().write_text(text)
    with pytest.raises(MillError) as caught:
        contexts.load_contexts()
    assert hint in caught.value.hint


def test_xdg_config_home_is_used_unless_contexts_exist_only_at_the_default_path(
    offline: CliRunner, monkeypatch: pytest.MonkeyPatch
) -> None:
    default_path, config_home = contexts.contexts_file_path(), offline.work_dir / "settings"
    monkeypatch.setenv("XDG_CONFIG_HOME", str(config_home))
    contexts.save_and_select_context("one", FIRST_CONTEXT)
    assert contexts.contexts_file_path() == config_home / "mill" / "contexts.toml"
    assert not default_path.exists()
    default_path.parent.mkdir(parents=True)
    contexts.contexts_file_path().rename(default_path)
    assert contexts.contexts_file_path() == default_path
    assert contexts.resolve_cluster_context(CliSettings()) == FIRST_CONTEXT
    monkeypatch.setenv("XDG_CONFIG_HOME", "relative")
    assert contexts.contexts_file_path() == default_path

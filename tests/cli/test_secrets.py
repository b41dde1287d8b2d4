"""Tests of `mill secret`."""

from __future__ import annotations

import json

import pytest

from tests.api.cluster import ApiTestCluster, complete_deploy
from tests.cli.conftest import CliRunner


async def test_secret_is_set_from_an_argument_or_stdin_and_is_not_echoed(
    mill: CliRunner, cluster: ApiTestCluster
) -> None:
    values = {("plain",): b"", ("-",): b"from-input\n\n", (): b"no-newline"}
    for version, (arguments, stdin) in enumerate(values.items(), 1):
        result = await mill.run_async("secret", "set", "db.url", *arguments, stdin=stdin)
        assert (result.out, result.err) == (f"  db.url: set (version {version})\n", "")
    assert (await mill.run_async("secret", "get", "db.url")).out == "no-newline\n"
    await mill.run_async("secret", "set", "db.url", "-", stdin=b"from-input\n\n")
    assert (await mill.run_async("secret", "get", "db.url")).out == "from-input\n\n"
    assert (await mill.run_async("secret", "list")).lines == ["db.url"]
    assert (await mill.run_async("secret", "delete", "db.url")).lines == ["  db.url: deleted"]
    assert (await mill.run_async("secret", "get", "db.url")).code == 5


@pytest.mark.parametrize(
    ("saved", "value", "stripped"),
    [
        (b"s3cret\r\n", "s3cret", "its trailing newline (CRLF)"),
        (
            b"\xef\xbb\xbfs3cret\r\n",
            "s3cret",
            "its byte-order mark and its trailing newline (CRLF)",
        ),
        (
            "s3cret\r\n".encode("utf-16"),
            "s3cret",
            "its byte-order mark and its trailing newline (CRLF)",
        ),
        (b"one\r\ntwo\r\n", "one\r\ntwo\r\n", ""),
        (b"\x00\x01\r\n", "\x00\x01\r\n", ""),
        (b"a\x00b\x00", "a\x00b\x00", ""),
        (b"\x00ab", "\x00ab", ""),
    ],
)
async def test_secret_from_a_windows_file_loses_its_bom_and_trailing_crlf(
    mill: CliRunner, cluster: ApiTestCluster, saved: bytes, value: str, stripped: str
) -> None:
    result = await mill.run_async("secret", "set", "db", stdin=saved)
    assert result.err == (f"warning: stripped from the value: {stripped}\n" if stripped else "")
    assert json.loads((await mill.run_async("secret", "get", "db", "--json")).out)["value"] == value


async def test_multiline_secret_round_trips_unchanged(mill: CliRunner) -> None:
    key = "-----BEGIN OPENSSH PRIVATE KEY-----\nYQ==\n-----END OPENSSH PRIVATE KEY-----\n"
    await mill.run_async("secret", "set", "key", stdin=key.encode())
    assert json.loads((await mill.run_async("secret", "get", "key", "--json")).out)["value"] == key
    assert (await mill.run_async("secret", "get", "key")).out == key


@pytest.mark.parametrize(("words", "stdin"), [((), b""), ((), b"\n"), ((), b" \n\n"), (("",), b"")])
async def test_empty_value_replaces_another_only_if_that_is_allowed(
    mill: CliRunner, words: tuple[str, ...], stdin: bytes
) -> None:
    for _ in range(2):  # a script may create an empty secret, and run again
        assert (await mill.run_async("secret", "set", "db", *words, stdin=stdin)).code == 0
    await mill.run_async("secret", "set", "db", "key")
    refused = await mill.run_async("secret", "set", "db", *words, stdin=stdin)
    assert refused.code
    assert "mill secret set db '' --allow-empty" in refused.err
    assert (await mill.run_async("secret", "get", "db")).out == "key\n"
    await mill.run_async("secret", "set", "db", *words, "--allow-empty", stdin=stdin)
    assert not (await mill.run_async("secret", "get", "db")).out.strip()


async def test_secret_that_a_service_uses_cannot_be_deleted(
    mill: CliRunner, cluster: ApiTestCluster
) -> None:
    await mill.run_async("secret", "set", "db", "x")
    await complete_deploy(cluster, "service web db")
    result = await mill.run_async("secret", "delete", "db")
    assert (result.code, result.err[:7]) == (6, "error: ")

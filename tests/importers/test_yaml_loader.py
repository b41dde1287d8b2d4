"""Tests for YAML loading, and for Compose-compatible interpolation and `.env` parsing."""

from __future__ import annotations

import time

import pytest

from reconciler.errors import Malformed
from reconciler.importers.compose.container_settings import interpolate_variables, parse_dotenv
from reconciler.importers.yaml_loader import (
    MAX_YAML_NODES,
    YamlMapping,
    YamlScalar,
    YamlSequence,
    coerce_scalar_like_compose,
    load_yaml_documents,
)


def test_scalars_keep_their_original_text() -> None:
    (document,) = load_yaml_documents("a: no\nb: 22:22\nc: 1.10\nd: 0440\ne: ~\nf:\ng: ''\n", "x")
    assert {
        key: node.text for key, node in document.entries.items() if isinstance(node, YamlScalar)
    } == {"a": "no", "b": "22:22", "c": "1.10", "d": "0440", "e": None, "f": None, "g": ""}


@pytest.mark.parametrize(
    "text",
    [
        "a: [1]\r\nb: 2\r\n",
        "---\na: [1]\nb: 2\n...\n",
        "a:\n- 1\nb: 2",
        "```yaml\na: [1]\nb: 2\n```\n",
        "x: &x {a: [1]}\n<<: *x\nb: 2\n",
        "x: &x {a: [1], b: 3}\n<<: [*x]\nb: 2\n",
    ],
)
def test_loader_accepts_crlf_code_fences_anchors_and_merge_keys(text: str) -> None:
    (document,) = load_yaml_documents(text, "x")
    a, b = document.entries["a"], document.entries["b"]
    assert isinstance(a, YamlSequence)
    assert isinstance(b, YamlScalar)
    assert ([node.text for node in a.items if isinstance(node, YamlScalar)], b.text) == (["1"], "2")


@pytest.mark.parametrize(
    ("text", "location", "hint"),
    [
        ("a:\n\tb: 1\n", "x:2:1", "replace each tab with two spaces"),
        ("a: 1\n<<<<<<< HEAD\nb: 2\n", "x:3:1", "resolve the git merge conflict"),
        ("a:\u00a01\nb: 2\n", "x:2:2", "non-breaking space"),
        ("a: [1\nb: 2\n", "x:2:2", "docker compose config"),
        ("a: 1\nb: \x07\n", "x:2", "remove it"),
        ("a: *b\n", "x:1", "define the anchor"),
        ("a: {[b]: 1}\n", "x:1", "use a string as the key"),
    ],
)
def test_invalid_yaml_is_reported_with_location_and_hint(
    text: str, location: str, hint: str
) -> None:
    with pytest.raises(Malformed) as caught:
        load_yaml_documents(text, "x")
    assert (caught.value.at, hint in caught.value.hint) == (location, True), caught.value.hint


@pytest.mark.slow
def test_alias_bomb_and_deep_nesting_are_rejected_quickly() -> None:
    lines = ["a0: &a0 [x, x, x, x, x, x, x, x, x, x]"]
    lines += [f"a{n}: &a{n} [{', '.join([f'*a{n - 1}'] * 10)}]" for n in range(1, 12)]
    started_at = time.process_time()
    with pytest.raises(Malformed, match=f"{MAX_YAML_NODES:,}"):
        load_yaml_documents("\n".join(lines), "x")
    assert time.process_time() - started_at < 5
    for text in ("[" * 5000, "a: " + "{a: " * 5000):
        with pytest.raises(Malformed, match="levels deep"):
            load_yaml_documents(text, "x")


def test_multi_document_file_yields_each_non_empty_document() -> None:
    assert load_yaml_documents("a: 1\n---\n---\nb: 2\n", "x") == (
        YamlMapping({"a": YamlScalar("1", 1, plain=True, file="x", column=3)}, 1),
        YamlMapping({"b": YamlScalar("2", 4, plain=True, file="x", column=3)}, 4),
    )


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("$A ${A} $$A", "1 1 $A"),
        ("${E:-d} ${E-d} ${N:-d} ${N-d}", "d  d d"),
        ("${A:+y}${E:+y}${E+y}${N+y}", "yy"),
        ("${N:-${A}-${N:-x}}", "1-x"),
        ("${A:?no} ${N:?no}", "1 ?"),
        ("$N", "?"),
        ("100$ ${", "100$ ${"),
        ("${N:-http://a/{b}}", "http://a/{b}"),
    ],
)
def test_variable_interpolation_matches_compose(text: str, value: str) -> None:
    assert interpolate_variables(text, {"A": "1", "E": ""}.get, lambda _: "?") == value


def test_dotenv_parsing_matches_compose() -> None:
    assert parse_dotenv(
        "A=1\r\n# no\n\nexport B = two words  # why\nC='$A # x'\nD=\"a\\nb $A\"\n"
        'E=\nF=a#b\nG=${A}-${Z:-z}\nH="two\nlines"\nI: 3\nrubbish\nJ=#x\n'
    ) == {
        "A": "1",
        "B": "two words",
        "C": "$A # x",
        "D": "a\nb 1",
        "E": "",
        "F": "a#b",
        "G": "1-z",
        "H": "two\nlines",
        "I": "3",
        "J": "#x",
    }


def test_dotenv_keeps_leading_hash_and_escaped_quote() -> None:
    assert parse_dotenv("COLOR=#ff0000\nSAID='Let\\'s go'\nREST=a # b\n") == {
        "COLOR": "#ff0000",
        "SAID": "Let's go",
        "REST": "a",
    }


def test_unquoted_scalars_are_coerced_like_compose() -> None:
    """The expected values are the output of `docker compose config`."""
    expected = {
        "022": "18",
        "08": "8",
        "0x1F": "31",
        "0o17": "15",
        "-0b11": "-3",
        "1_000": "1000",
        "1.10": "1.1",
        "1e3": "1000",
        "1000000.0": "1e+06",
        "100000.5": "100000.5",
        "12345678.0": "1.2345678e+07",
        "0.00001": "1e-05",
        ".5": "0.5",
        "18446744073709551616": "1.8446744073709552e+19",
        "True": "true",
        "yes": "yes",
        "12:30:45": "12:30:45",
        "1e": "1e",
        "2001-01-01": "2001-01-01 00:00:00 +0000 UTC",
        "2024-13-01": "2024-13-01",
        "_1": "_1",
        "2001-01-01T10:00:00+02:00": "2001-01-01 10:00:00 +0200 +0200",
        "-0": "-0",
    }
    (document,) = load_yaml_documents(
        "\n".join(f"k{index}: {item}" for index, item in enumerate(expected)), "a.yml"
    )
    assert [coerce_scalar_like_compose(item) for item in document.entries.values()] == [
        YamlScalar(item, index + 1, file="a.yml", column=len(f"k{index}: "))
        for index, item in enumerate(expected.values())
    ]
    (quoted,) = load_yaml_documents("a: '022'", "a.yml")
    assert coerce_scalar_like_compose(quoted.entries["a"]) == quoted.entries["a"]

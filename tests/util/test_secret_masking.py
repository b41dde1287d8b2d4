"""A secret is masked in the forms in which programs print it."""

from __future__ import annotations

import json
import time

import pytest

from reconciler.executor.agent.log_masking import OutputMasker, list_texts_to_mask
from reconciler.util.secret_masking import build_mask


@pytest.mark.parametrize(
    ("value", "shown"),
    [
        ("pin", "pin"),
        ('a"b\\c\nd', r"a\"b\\c\nd"),
        ("k\0e\0y\0", r"k\x00e\x00y\x00"),
        ("first-line\nsecond-line", "second-line"),
        ("pässwort", "pässwort"),
        ("pä/ß w", r"p\u00e4/\u00df w"),
        ("p@ss/w rd", "p%40ss%2Fw+rd"),
        ("postgres://app:hun%40ter@db/app", "hun@ter"),
    ],
)
def test_value_is_masked_and_the_rest_of_the_message_stays(value: str, shown: str) -> None:
    assert build_mask(["", " ", value])(f'invalid value "A={shown}"') == 'invalid value "A=***"'


KEY = "k7/Rw+2&<'ä\" ~*(x)=="
PRINTED = {
    "as it is": KEY,
    "JavaScript's JSON": r"""k7/Rw+2&<'ä\" ~*(x)==""",
    "Python's JSON": r"""k7/Rw+2&<'\u00e4\" ~*(x)==""",
    "PHP's JSON": r"""k7\/Rw+2&<'\u00e4\" ~*(x)==""",
    "Go's JSON": r"""k7/Rw+2\u0026\u003c'ä\" ~*(x)==""",
    "Gson": r"k7/Rw+2\u0026\u003c\u0027ä\" ~*(x)\u003d\u003d",
    ".NET's JSON": r"k7/Rw\u002B2\u0026\u003C\u0027\u00E4\u0022 ~*(x)==",
    "JSON in JSON": r"""k7/Rw+2&<'ä\\\" ~*(x)==""",
    "Python's repr": r"""k7/Rw+2&<\'ä" ~*(x)==""",
    "Python's quote": "k7/Rw%2B2%26%3C%27%C3%A4%22%20~%2A%28x%29%3D%3D",
    "Python's or Go's query": "k7%2FRw%2B2%26%3C%27%C3%A4%22+~%2A%28x%29%3D%3D",
    "PHP's query": "k7%2FRw%2B2%26%3C%27%C3%A4%22+%7E%2A%28x%29%3D%3D",
    "URLSearchParams": "k7%2FRw%2B2%26%3C%27%C3%A4%22+%7E*%28x%29%3D%3D",
    "encodeURIComponent": "k7%2FRw%2B2%26%3C'%C3%A4%22%20~*(x)%3D%3D",
    "encodeURI": "k7/Rw+2&%3C'%C3%A4%22%20~*(x)==",
    "Go's password of a URL": "k7%2FRw+2&%3C%27%C3%A4%22%20~%2A%28x%29==",
}
FIRST, SECOND = "Zq81vTn04kLwPx7e", "Hd62bRm93sYc5Ua1"
CASES = {name: ([KEY], [], text) for name, text in PRINTED.items()} | {
    f"{name} password of {kind}": ([urls], [], password)
    for name, password in (("first", FIRST), ("second", SECOND))
    for kind, urls in {
        "a list": f"nats://app:{FIRST}@a:4222,nats://app:{SECOND}@b:4222",
        "JSON": json.dumps([f"redis://:{FIRST}@a", f"redis://:{SECOND}@b", "ada@example.org"]),
        "URLs with a query": f"smtp://app:{FIRST}@a/?from=a@b;smtp://app:{SECOND}@b?from=a@b",
    }.items()
}
URL = "postgres://app:Tr0ub&3@db/app"
CASES["a variable"] = (["Tr0ub&3"], [URL], URL)
CASES["a variable in JSON"] = (["Tr0ub&3"], [URL], URL.replace("&", r"\u0026"))


@pytest.mark.parametrize(("values", "variables", "printed"), CASES.values(), ids=CASES)
def test_form_is_masked_in_logs_and_in_messages(
    values: list[str], variables: list[str], printed: str
) -> None:
    line = f"app: [{printed}] at postgres"
    assert build_mask(values, variables)(line) == "app: [***] at postgres"
    masker = OutputMasker(list_texts_to_mask(values, variables))
    assert masker.mask(line.encode()) == b"app: [***] at postgres"


@pytest.mark.parametrize("unit", ['"https://example.com:8443/a",', "://a:", "@/", "a:"])
def test_work_is_linear_in_the_size_of_a_secret(unit: str) -> None:
    def measure(size: int) -> float:
        value = "://a:" + unit * (size // len(unit))
        start = time.process_time()
        list_texts_to_mask([value])
        build_mask([value])("the connection was refused")
        return time.process_time() - start

    assert measure(100_000) < 40 * measure(10_000)


def test_value_is_masked_if_the_output_was_cut_inside_it() -> None:
    mask = build_mask(["0123456789abcdef"])
    assert mask("\ufffd6789abcdef was refused, as was 01234567") == "*** was refused, as was ***"
    assert mask("3456789a") == "***"
    assert mask("345678 and 456789 stay") == "345678 and 456789 stay"


def test_very_short_value_is_masked_only_as_a_word() -> None:
    assert build_mask(["1", "on"])("DEBUG=1: 13 connections") == "DEBUG=***: 13 connections"

"""A secret is masked in the forms in which programs print it."""

from __future__ import annotations

import pytest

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


def test_value_is_masked_if_the_output_was_cut_inside_it() -> None:
    mask = build_mask(["0123456789abcdef"])
    assert mask("\ufffd6789abcdef was refused, as was 01234567") == "*** was refused, as was ***"
    assert mask("3456789a") == "***"
    assert mask("345678 and 456789 stay") == "345678 and 456789 stay"


def test_very_short_value_is_masked_only_as_a_word() -> None:
    assert build_mask(["1", "on"])("DEBUG=1: 13 connections") == "DEBUG=***: 13 connections"

"""A secret is masked in the forms in which Go's and JSON's quoting show it."""

from __future__ import annotations

import pytest

from reconciler.util.secret_masking import mask_secrets


@pytest.mark.parametrize(
    ("value", "shown"),
    [
        ("pin", "pin"),
        ('a"b\\c\nd', r"a\"b\\c\nd"),
        ("k\0e\0y\0", r"k\x00e\x00y\x00"),
        ("first-line\nsecond-line", "second-line"),
        ("pässwort", "pässwort"),
    ],
)
def test_value_is_masked_and_the_rest_of_the_message_stays(value: str, shown: str) -> None:
    assert mask_secrets(f'invalid value "A={shown}"', ["", " ", value]) == 'invalid value "A=***"'

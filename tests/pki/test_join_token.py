"""Join tokens round-trip through their text form, and damaged text is rejected."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from reconciler.api.token_formats import JoinToken, format_join_token, parse_join_token
from reconciler.errors import Malformed

TOKEN = JoinToken("192.0.2.1:4400", "ab" * 32, "join-0011aabb", "s" * 43)
TEXT = format_join_token(TOKEN)
short_texts = st.text(min_size=1, max_size=40)


@pytest.mark.slow
@given(short_texts, st.binary(min_size=32, max_size=32), short_texts, short_texts)
def test_join_token_round_trips(address: str, digest: bytes, token_id: str, secret: str) -> None:
    token = JoinToken(address, digest.hex(), token_id, secret)
    text = format_join_token(token)
    assert parse_join_token(f" {text}\n") == token
    assert len(text.split()) == 1


@given(st.integers(0, len(TEXT) - 1), st.sampled_from("aZ0-_.=\n é"))
def test_join_token_with_changed_character_is_rejected(position: int, replacement: str) -> None:
    changed = TEXT[:position] + replacement + TEXT[position + 1 :]
    if changed.strip() == TEXT:
        return
    with pytest.raises(Malformed) as caught:
        parse_join_token(changed)
    assert caught.value.hint
    assert TOKEN.secret not in str(caught.value) + caught.value.hint


@given(st.integers(0, len(TEXT) - 1))
def test_truncated_join_token_is_rejected(length: int) -> None:
    with pytest.raises(Malformed):
        parse_join_token(TEXT[:length])


@pytest.mark.parametrize(
    "text",
    [
        "",
        "mill-join.",
        "mill-join..",
        "s3cret",
        TEXT * 5,
        format_join_token(JoinToken("", "ab" * 32, "i", "s")),
        format_join_token(JoinToken("a:1", "AB" * 32, "i", "s")),
    ],
)
def test_invalid_join_token_is_rejected_with_hint(text: str) -> None:
    with pytest.raises(Malformed) as caught:
        parse_join_token(text)
    assert caught.value.hint


def test_join_token_repr_hides_secret() -> None:
    assert TOKEN.secret not in repr(TOKEN)

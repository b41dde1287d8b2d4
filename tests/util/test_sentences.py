"""A name at the start of a sentence keeps its case."""

from __future__ import annotations

import pytest

from reconciler.util.sentences import capitalize_unless_name


@pytest.mark.parametrize(
    "text", ["hello-80tl81 on node-1", "web is down", "web's port", "web: down", "a.test fails", ""]
)
def test_name_keeps_its_case(text: str) -> None:
    assert capitalize_unless_name(text, ["web"]) == text


@pytest.mark.parametrize("text", ["webhooks fail", "rejected: too old"])
def test_other_word_is_capitalized(text: str) -> None:
    assert capitalize_unless_name(text, ["web"]) == text.capitalize()

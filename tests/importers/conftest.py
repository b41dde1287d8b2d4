"""Setup shared by the importers' tests."""

from __future__ import annotations

import functools

import hcl2
import pytest

_parse_hcl_once = functools.lru_cache(hcl2.parses_to_tree)


@pytest.fixture(autouse=True)
def _cache_parse_trees(monkeypatch: pytest.MonkeyPatch) -> None:
    """Parse each text only once, although it is formatted, validated and then read by the test."""
    monkeypatch.setattr(hcl2, "parses_to_tree", _parse_hcl_once)

"""Setup shared by the importers' tests."""

from __future__ import annotations

import functools

import hcl2
import pytest

_parse_hcl_once = functools.lru_cache(hcl2.parses_to_tree)


@pytest.fixture(autouse=True)
def _cache_parse_trees(monkeypatch: pytest.MonkeyPatch) -> None:
    """Cache parse trees, because the importer and the test parse each manifest several times."""
    monkeypatch.setattr(hcl2, "parses_to_tree", _parse_hcl_once)

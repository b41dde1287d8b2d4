"""A sample of the table of overlaps. `make soak PARTS=overlaps` runs all of it."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.releases.overlaps import Cell, check_cell


@pytest.mark.slow
@pytest.mark.parametrize(
    ("cell", "watch"),
    [
        ("single/in-place/hang/rollback-source", "explicit"),
        ("single/in-place/succeed/reboot", "explicit"),
        ("single/watched/fail/hotfix-hold", "default"),
        ("gated/gate/hang/commit-same", "explicit"),
        ("gated/gate/succeed/commit-same", "explicit"),
        ("gated/gate/succeed/hotfix-hold", "explicit"),
    ],
)
def test_overlap_brings_no_surprise_and_blocks_no_release(
    cell: str, watch: str, tmp_path: Path
) -> None:
    check_cell(Cell(*cell.split("/")), watch, tmp_path)

"""The topic pages have few enough sections to browse, and their table cells are short."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.docs.pages import PAGES, read_prose, relative_name

LISTS = ("language", "api", "commands", "upgrading")
TOPIC_PAGES = [page for page in PAGES if page.parent.name == "reference" and page.stem not in LISTS]
MAX_CELL_WORDS = 30
MAX_SECTIONS = 20


@pytest.mark.parametrize("page", [p for p in TOPIC_PAGES if p.stem != "limits"], ids=relative_name)
def test_topic_page_has_few_enough_sections(page: Path) -> None:
    assert len(re.findall(r"^##+ ", read_prose(page), re.MULTILINE)) <= MAX_SECTIONS


@pytest.mark.parametrize("page", TOPIC_PAGES, ids=relative_name)
def test_table_cells_are_short(page: Path) -> None:
    rows = (line for line in read_prose(page).splitlines() if line.lstrip().startswith("|"))
    cells = [cell for row in rows for cell in re.split(r"(?<!\\)\|", row)]
    assert [cell for cell in cells if len(cell.split()) > MAX_CELL_WORDS] == []

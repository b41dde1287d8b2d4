"""Parse the Markdown docs for tests: pages, fenced blocks, inline code and tables."""

from __future__ import annotations

import re
from dataclasses import dataclass
from pathlib import Path

ROOT = Path(__file__).parents[2]
CONTRIBUTOR_PAGES = (
    ROOT / "DEVELOPING.md",
    ROOT / "bench/README.md",
    ROOT / "tests/README.md",
    ROOT / "tests/plan/release-rules.md",
    *sorted((ROOT / "docs/internals").glob("*.md")),
)
PAGES = (
    ROOT / "README.md",
    ROOT / "CHANGELOG.md",
    ROOT / "UPGRADE-HISTORY.md",
    ROOT / "CONTRIBUTING.md",
    *sorted({*CONTRIBUTOR_PAGES, *(ROOT / "docs").rglob("*.md")}),
    *sorted((ROOT / "examples").rglob("*.md")),
)
FIRST_SETUP = (
    "docs/index.md",
    "docs/start/install.md",
    "docs/start/first-app.md",
    "docs/start/git.md",
    "docs/guides/databases-and-backups.md",
    "docs/guides/staging-and-production.md",
)
"""The pages that take a new user from git to staging and production, with a secret and a backup."""

_FENCE_RE = re.compile(r'^```([\w-]*)(?: title="([^"]+)")?\n(.*?)^```$', re.MULTILINE | re.DOTALL)
_INLINE_CODE_RE = re.compile(r"`([^`]+)`")


@dataclass(frozen=True)
class FencedBlock:
    """A fenced code block, with its language and location."""

    page: Path
    line: int
    language: str
    text: str
    title: str | None
    """The name of the file that the reader saves the block as."""

    def __str__(self) -> str:
        return f"{relative_name(self.page)}:{self.line}"


def relative_name(page: Path) -> str:
    return str(page.relative_to(ROOT))


def read_page(path: str) -> str:
    return (ROOT / path).read_text()


def find_fenced_blocks(language: str | None = None) -> list[FencedBlock]:
    """Return the fenced blocks of all pages, optionally only those in `language`."""
    return [
        FencedBlock(path, text.count("\n", 0, match.start()) + 1, match[1], match[3], match[2])
        for path in PAGES
        for text in [path.read_text()]
        for match in _FENCE_RE.finditer(text)
        if language is None or match[1] == language
    ]


def read_prose(path: Path) -> str:
    """Return the text of a page without its fenced blocks."""
    return _FENCE_RE.sub("", path.read_text())


def read_paragraphs(path: Path) -> list[str]:
    """Return a page's paragraphs, list items and table rows, each joined into one line."""
    marked = re.sub(r"\n(?=\s*(?:[-|]|\d+\.) ?)", "\n\n", read_prose(path))
    return [" ".join(part.split()) for part in re.split(r"\n\s*\n", marked) if part.strip()]


def find_inline_code(text: str) -> list[str]:
    """Return the inline code spans in `text`."""
    return [" ".join(code.split()) for code in _INLINE_CODE_RE.findall(text)]


def read_table(path: str, first: str, second: str, after: str = "") -> list[dict[str, str]]:
    """Return the rows of the first table after the line `after` whose first two headings match."""
    lines = read_page(path).split("\n")
    start = lines.index(after) if after else 0
    for index in range(start, len(lines)):
        headings = _split_cells(lines[index])
        if headings[:2] == [first, second]:
            rows = []
            for line in lines[index + 2 :]:
                if not line.startswith("|"):
                    break
                rows.append(dict(zip(headings, _split_cells(line), strict=True)))
            return rows
    raise AssertionError(f"{path} has no table of {first} and {second}")


def _split_cells(line: str) -> list[str]:
    return [cell.strip() for cell in line.strip().strip("|").split("|")]

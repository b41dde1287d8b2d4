"""MkDocs hooks that adapt pages written for a forge to the site."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

import yaml
from mkdocs.config.defaults import MkDocsConfig
from mkdocs.exceptions import PluginError
from mkdocs.plugins import event_priority
from mkdocs.structure.files import File, Files, InclusionLevel
from mkdocs.structure.nav import Navigation
from mkdocs.structure.pages import Page

ROOT = Path(__file__).parents[1]
KEYWORDS_FILE = "scripts/site_keywords.yml"
KEYWORDS_BOOST = 2
SEARCH_BOOSTS = {
    "reference/api.html": 0.6,
    "reference/commands.html": 0.55,
    "reference/glossary.html": 0.7,
    "reference/import.html": 0.8,
    "guides/lost-access.html": 0.6,
    "guides/remove-a-project.html": 0.6,
    "examples/": 0.5,
    "dependencies.html": 0.1,
    "internals/": 0.1,
}
"""Pages that mention many subjects in passing rank below the pages that explain them."""
INTRODUCTION_BOOST = 0.3
"""The theme multiplies the score of a page's introduction by up to 5, and a section's by 2."""
SHORT_SECTION_WORDS = 100
LENGTH_EXPONENT = 0.2
"""The theme ignores length, so a long section would win by containing more words by chance."""
UPGRADE_HISTORY = "UPGRADE-HISTORY.md"
UNSEARCHED_PAGES = ("reference/upgrading.md", UPGRADE_HISTORY)
"""The upgrade notes mention every subject, but describe how it used to be."""
_ATTRIBUTE_TABLE_RE = re.compile(r"<table>(?=\s*<thead>\s*<tr>\s*<th>attribute</th>\s*<th>type<)")
_LIST_ITEM_RE = re.compile(r"(?:-|\d+\.) ")


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Add the examples and the notes that the manual links to, which are outside `docs/`."""
    files.append(
        File.generated(
            config,
            UPGRADE_HISTORY,
            content=(ROOT / UPGRADE_HISTORY).read_text().replace("](docs/", "]("),
            inclusion=InclusionLevel.NOT_IN_NAV,
        )
    )
    for name in ("repo", "stack", "unattended"):
        for path in sorted((ROOT / "examples" / name).rglob("*")):
            if path.is_file() and "__pycache__" not in path.parts:
                files.append(
                    File.generated(
                        config,
                        path.relative_to(ROOT).as_posix(),
                        abs_src_path=str(path),
                        inclusion=InclusionLevel.INCLUDED,
                    )
                )
    return files


def on_page_context(_context: object, page: Page, config: MkDocsConfig, nav: Navigation) -> None:
    """Write `llms.txt`, which lists the pages by their groups in the menu for coding assistants."""
    if not page.is_homepage:
        return
    groups: dict[str, list[str]] = {}
    for listed in nav.pages:
        group = listed.ancestors[-1].title if listed.ancestors else "Overview"
        groups.setdefault(group, []).append(f"- [{listed.title}]({listed.url})")
    lines = [f"# {config.site_name}", "", f"> {config.site_description}"]
    for group, links in groups.items():
        lines += ["", f"## {group}", "", *links]
    Path(config.site_dir, "llms.txt").write_text("\n".join(lines) + "\n")


def on_page_markdown(markdown: str, page: Page, **_: object) -> str:
    """Rewrite the links between the manual and the files outside it, and indent the list items."""
    if page.file.src_uri in UNSEARCHED_PAGES:
        page.meta["search"] = {"exclude": True}
    for outside in ("examples/", UPGRADE_HISTORY):
        markdown = markdown.replace(f"](../../{outside}", f"](../{outside}")
    return _indent_list_items(markdown.replace("](../../docs/", "](../../"))


def on_page_content(html: str, **_: object) -> str:
    """Mark the tables of attributes for `site.css`, and remove the backslash that a forge needs
    before `|` in the code of a table cell.
    """
    html = _ATTRIBUTE_TABLE_RE.sub("<table data-attributes>", html)
    return re.sub(r"<td[ >].*?</td>", lambda cell: cell[0].replace("\\|", "|"), html)


@event_priority(-100)  # after the search plugin has written its index
def on_post_build(config: MkDocsConfig) -> None:
    """Add the ranking to the search worker, and give each section its keywords and its boost.

    The plugin has tags and a boost only for a whole page.
    """
    (worker,) = Path(config.site_dir, "assets/javascripts/workers").glob("search.*.js")
    worker.write_text(worker.read_text() + (ROOT / "scripts/site_search.js").read_text())
    path = Path(config.site_dir, "search/search_index.json")
    index = json.loads(path.read_text())
    for section in index["docs"]:
        section["boost"] = _compute_search_boost(section["location"], section["text"])
    _add_keywords(index)
    path.write_text(json.dumps(index, separators=(",", ":")))


def _add_keywords(index: dict[str, Any]) -> None:
    index["config"]["fields"]["keywords"] = {"boost": KEYWORDS_BOOST}
    sections = {section["location"]: section for section in index["docs"]}
    for page, by_anchor in yaml.safe_load((ROOT / KEYWORDS_FILE).read_text()).items():
        for anchor, keywords in by_anchor.items():
            location = f"{page.removesuffix('.md')}.html#{anchor}".removesuffix("#")
            if location not in sections:
                raise PluginError(
                    f"{KEYWORDS_FILE} names the section {page}#{anchor}, which does not exist; "
                    "rename or remove it there"
                )
            sections[location]["keywords"] = keywords


def _compute_search_boost(location: str, text: str) -> float:
    words = max(len(text.split()), SHORT_SECTION_WORDS)
    boost: float = (SHORT_SECTION_WORDS / words) ** LENGTH_EXPONENT
    if "#" not in location:
        boost *= INTRODUCTION_BOOST
    for prefix, page_boost in SEARCH_BOOSTS.items():
        if location.startswith(prefix):
            boost *= page_boost
    return round(boost, 3)


def _indent_list_items(markdown: str) -> str:
    """Separate list items and indent their contents by four spaces, as Python-Markdown requires."""
    lines, padding, in_fence = [], "", False
    for line in markdown.split("\n"):
        if line.startswith("```"):
            in_fence = not in_fence
        if line and not line.startswith(" "):
            marker = None if in_fence else _LIST_ITEM_RE.match(line)
            padding = " " * (4 - len(marker[0])) if marker else ""
            if marker:
                lines.append("")
        lines.append(padding + line if line.startswith(" ") else line)
    return "\n".join(lines)

"""`mill docs`: list, search and print the manual, which needs no cluster and no network."""

from __future__ import annotations

from typing import TypedDict, final

import click

from reconciler.cli.manual import find_section, list_user_pages, read_sections
from reconciler.cli.options import MillCommand, pass_settings
from reconciler.cli.output import print_notice, print_result
from reconciler.cli.settings import CliSettings
from reconciler.errors import NotFound
lazy from reconciler.cli.manual_search import search_manual


@final
class SectionText(TypedDict):
    """The section that a path names."""

    path: str
    title: str
    text: str


@final
class SearchResults(TypedDict):
    """The paths and titles of the matches, and the words that no section has."""

    sections: list[dict[str, str]]
    unknown_words: list[str]


@click.command("docs", cls=MillCommand)
@click.argument("words", nargs=-1, metavar="[PAGE#SECTION | WORDS...]")
@pass_settings
def show_manual(settings: CliSettings, words: tuple[str, ...]) -> None:
    """List, search or print the pages of the manual.

    The manual comes with this command, and needs no network. Without an argument, lists the pages.
    An argument with .md or # names a page or a section, and anything else is a search.

    Arguments:
      PAGE#SECTION: Page or section to print, as the lists, help texts and errors name it
      WORDS: Words to search for

    Examples:
      mill docs
      mill docs restore a database
      mill docs reference/backups.md
      mill docs docs/reference/commands.md#exit-codes
    """
    answer = look_up_in_manual(" ".join(words))
    if "text" in answer:
        print_result(settings, answer, lambda: [answer["text"]])
        return
    if answer["unknown_words"]:
        unknown = ", ".join(answer["unknown_words"])
        print_notice(settings, f"No section matches {unknown}. The other words match:", err=True)
    width = max(len(entry["path"]) for entry in answer["sections"])
    lines = [f"{entry['path']:{width}}  {entry['title']}" for entry in answer["sections"]]
    print_result(settings, answer, lambda: lines)
    print_notice(settings, "To read one, run: mill docs PATH", err=True)


def look_up_in_manual(query: str) -> SectionText | SearchResults:
    """Return the section that a path names, or search. An empty query matches every page.

    Raises NotFound if nothing matches.
    """
    if ".md" in query.lower() or "#" in query:
        section = find_section(query)
        return {"path": section.path, "title": section.title, "text": section.text}
    if query.strip():
        sections, unknown_words = search_manual(query)
    else:
        sections = [read_sections(page)[0] for page in list_user_pages()]
        unknown_words = []
    if not sections:
        raise NotFound(
            f"no section of the manual matches {query[:100]!r}",
            hint="try fewer or other words, or list the pages with: mill docs",
        )
    entries = [{"path": section.path, "title": section.title} for section in sections]
    return {"sections": entries, "unknown_words": unknown_words}

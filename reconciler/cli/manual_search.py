"""Search the manual's sections by their headings, their text and the site's keywords."""

from __future__ import annotations

import math
import re
from collections import Counter
from functools import cache
from pathlib import Path
from typing import NamedTuple

import yaml

from reconciler.cli.manual import ManualSection, list_user_pages, read_sections

KEYWORDS_FILE = Path(__file__).with_name("site_keywords.yml")
MAX_RESULTS = 10
MIN_COVERAGE = 0.5
"""A section must contain this share of the query, in which rare words count more."""
PHRASE_WEIGHT = 4
"""How much more a heading or keyword that equals the query counts than the same words in a text."""
UNSEARCHED_PREFIX = "reference/upgrading"
"""The upgrade notes mention every subject, but describe how it used to be."""
OVERVIEW_PAGES = ("reference/api.md", "reference/commands.md", "reference/glossary.md")
"""These mention many subjects in passing, so their scores are halved."""
SHORT_FORMS = {"cert": "certificate", "db": "database", "healthcheck": "health check"}
_FILLER_RE = re.compile(r"an?|the|how|do|i[nfst]?|to|o[fnr]|my|your|and|can|for|from|with|use")
_QUERY_WORD_RE = re.compile(r"\S*\w[/.]\w\S*|[^\W_]+")
"""A path is one word, so that the known parts of a wrong path find nothing."""
_ENDING_RE = re.compile(r"(?<=\w{3})(?:ments?|ings?|ions?|ies|e[ds]?|y|(?<!s)s)$")


class _IndexedSection(NamedTuple):
    section: ManualSection
    phrases: list[set[str]]
    """The terms of the heading, and those of each keyword."""
    term_counts: Counter[str]


def search_manual(query: str) -> tuple[list[ManualSection], list[str]]:
    """Return the sections that match the query, the best first, and the query's words that are in
    no section. The search ignores those words.
    """
    index = _build_index()
    section_counts = Counter(term for entry in index for term in entry.term_counts)
    terms: set[str] = set()
    unknown_words = []
    for word in dict.fromkeys(_QUERY_WORD_RE.findall(query)):
        if all(term in section_counts for term in _split_terms(word)):
            terms.update(_split_terms(word))
        else:
            unknown_words.append(word)

    def weigh(some_terms: set[str]) -> float:
        return sum(math.log(1 + len(index) / (1 + section_counts[term])) for term in some_terms)

    scores: dict[ManualSection, float] = {}
    for section, phrases, counts in index:
        matched = terms & counts.keys()
        if not matched or weigh(matched) < MIN_COVERAGE * weigh(terms):
            continue
        # Repetitions count less and less, and a long text needs more of them.
        damping = 1 + counts.total() / 100
        in_text = sum(weigh({term}) * counts[term] / (counts[term] + damping) for term in matched)
        in_phrase = max(weigh(terms & phrase) ** 2 / (weigh(terms | phrase)) for phrase in phrases)
        score = in_text + PHRASE_WEIGHT * in_phrase
        scores[section] = score / 2 if section.page in OVERVIEW_PAGES else score
    return sorted(scores, key=scores.__getitem__, reverse=True)[:MAX_RESULTS], unknown_words


def _build_index() -> list[_IndexedSection]:
    keywords = yaml.safe_load(KEYWORDS_FILE.read_text(encoding="utf-8"))
    index = []
    for page in list_user_pages():
        if page.startswith(UNSEARCHED_PREFIX):
            continue
        for section in read_sections(page):
            if _has_moved(section):
                continue
            own = keywords.get(page, {}).get(section.path.partition("#")[2], "")
            phrases = [set(_split_terms(text)) for text in (section.title, *own.split(","))]
            prose = re.sub(r"\]\([^)]*\)", "", section.text)
            index.append(_IndexedSection(section, phrases, Counter(_split_terms(f"{prose} {own}"))))
    return index


def _has_moved(section: ManualSection) -> bool:
    """Return True if the section consists of one line with a link."""
    body = section.text.partition("\n")[2].strip()
    return section.level > 1 and bool(re.fullmatch(r"[^\n\[]{0,40}\[.*\]\(\S+\)\.?", body))


def _split_terms(text: str) -> list[str]:
    words = re.findall(r"[^\W_]+", text.lower())
    stems = (_stem(part) for word in words for part in SHORT_FORMS.get(word, word).split())
    return list(filter(None, stems))


@cache
def _stem(word: str) -> str:
    """Remove a word's ending, so that "logs" finds "logging". Return "" for a filler word."""
    if _FILLER_RE.fullmatch(word):
        return ""
    return re.sub(r"(?<=\w\w([gnp]))\1$", "", _ENDING_RE.sub("", word))

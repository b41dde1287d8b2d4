"""A small tree of a page's elements.

The templates close every element and quote every attribute, so one regular expression is enough.
It is several times as fast as `html.parser`, which would take most of a story's time.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from functools import cached_property
from html import unescape

_TAG_RE = re.compile(r"<(/?)([\w-]+)([^>]*)>")
_ATTRIBUTE_RE = re.compile(r'([\w-]+)(?:="([^"]*)")?')
_VOID_TAGS = frozenset(("br", "col", "hr", "img", "input", "link", "meta", "wbr"))


class Element:
    """An element with its descendants. `html` is its source, including its own tags."""

    def __init__(self, tag: str, raw_attributes: str) -> None:
        self.tag = tag
        self.html = ""
        self.children: list[Element] = []
        self._raw_attributes = raw_attributes

    @cached_property
    def attributes(self) -> dict[str, str]:
        pairs = _ATTRIBUTE_RE.findall(self._raw_attributes)
        return {name: unescape(value) for name, value in pairs}

    @cached_property
    def text(self) -> str:
        return " ".join(unescape(_TAG_RE.sub(" ", self.html.replace("<wbr>", ""))).split())

    def find_all(self, *tags: str) -> Iterator[Element]:
        for child in self.children:
            if child.tag in tags:
                yield child
            yield from child.find_all(*tags)


def parse_html(html: str) -> Element:
    """Return the first element of `html`."""
    root = Element("", "")
    stack = [(root, 0)]
    for match in _TAG_RE.finditer(html):
        is_end, tag, raw_attributes = match.groups()
        if is_end:
            element, start = stack.pop()
            assert element.tag == tag, f"</{tag}> closes <{element.tag}>"
            element.html = html[start : match.end()]
            if len(stack) == 1:
                break
        else:
            element = Element(tag, raw_attributes)
            stack[-1][0].children.append(element)
            if tag not in _VOID_TAGS and not raw_attributes.endswith("/"):
                stack.append((element, match.start()))
    return root.children[0]

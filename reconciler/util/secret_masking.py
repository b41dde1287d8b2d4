"""Remove secret values from the output of other programs, before it becomes part of a message."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable, Iterator
from urllib.parse import quote, quote_plus, unquote

SecretMask = Callable[[str], str]
"""Returns a text without the secrets. Apply it before the text is shortened or escaped."""

MASK = "***"
_MIN_PART_CHARS = 6
"""Shorter parts of a value would match the message's own words."""
_MAX_WHOLE_WORD_CHARS = 3
"""A value as short as `1` or `on` is masked only if it stands alone."""
_UNESCAPED_PART_RE = re.compile(rf'[^\s\x00-\x1f\x7f"\\<>&]{{{_MIN_PART_CHARS},}}')
"""A part of a value that no quoting changes."""
_URL_PASSWORD_RE = re.compile(r"://[^:/@\s]*:(\S+)@")


def mask_nothing(text: str) -> str:
    return text


def build_mask(values: Iterable[str]) -> SecretMask:
    """Return a function that replaces each value with `***`, also if a message has escaped it or
    split it into words.

    A message may have been cut from a longer output, so a value's end at its start is masked too,
    and a value's start at its end.
    """
    forms = sorted(
        {form for value in values for form in _list_forms(value) if form.strip()},
        key=len,
        reverse=True,
    )

    def mask(message: str) -> str:
        for form in forms:
            if len(form) > _MAX_WHOLE_WORD_CHARS:
                message = message.replace(form, MASK)
            else:
                message = re.sub(rf"(?<![^\W_]){re.escape(form)}(?![^\W_])", MASK, message)
        message = _mask_cut_start(message, forms)
        return _mask_cut_start(message[::-1], (form[::-1] for form in forms))[::-1]

    return mask


def list_url_passwords(value: str) -> list[str]:
    """Return the passwords of the URLs in a value, both as written and percent-decoded."""
    passwords = _URL_PASSWORD_RE.findall(value)
    return [*passwords, *map(unquote, passwords)]


def _list_forms(value: str) -> Iterator[str]:
    """Yield a value and the password in it, if it is a URL, as programs commonly print them."""
    for text in {value, value.strip(), *list_url_passwords(value)}:
        data = text.encode(errors="replace")
        quoted = json.dumps(text, ensure_ascii=False)[1:-1]
        yield from (text, quoted, quoted.replace("\\u00", "\\x"), json.dumps(text)[1:-1])
        yield from (repr(text)[1:-1], repr(data)[2:-1])
        yield from (quote(data), quote(data, safe=""), quote_plus(data))
        yield from _UNESCAPED_PART_RE.findall(text)


def _mask_cut_start(message: str, forms: Iterable[str]) -> str:
    """Mask the start of a message if it begins in the middle of a secret."""
    text = message.lstrip("\N{REPLACEMENT CHARACTER}")  # the cut may have split a character
    anchor = text[:_MIN_PART_CHARS]
    length = 0
    for form in forms if len(anchor) == _MIN_PART_CHARS else ():
        position = -1
        while (position := form.find(anchor, position + 1)) >= 0:
            rest = form[position : position + len(text)]
            if text.startswith(rest):
                length = max(length, len(rest))
                break
    return MASK + text[length:] if length else message

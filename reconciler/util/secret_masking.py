"""List the forms in which programs print a secret, and remove them from a message.

Logs use the same forms (`executor/agent/log_masking.py`).
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterable, Iterator
from functools import cache
from urllib.parse import quote, unquote

SecretMask = Callable[[str], str]
"""Returns a text without the secrets. Apply it before the text is shortened or escaped."""

MASK = "***"
_MIN_PART_CHARS = 6
"""Shorter parts of a value would match the message's own words."""
_MAX_WHOLE_WORD_CHARS = 3
"""A value as short as `1` or `on` is masked only if it stands alone."""
_UNESCAPED_PART_RE = re.compile(rf'[^\s\x00-\x1f\x7f"\\<>&]{{{_MIN_PART_CHARS},}}')
"""A part of a value that no quoting changes."""
_NEVER_ESCAPED_RE = re.compile(r"[A-Za-z0-9._-]*")
_URL_PASSWORD_RES = [re.compile(rf"[^:/@\s]*:({char}+)@") for char in (r"\S", r'[^\s/?#",]')]
"""What follows `://`. The `@` that ends a password is the last one, or the last before a path."""
_JSON_ESCAPES = [
    {ord("/"): "\\/"},  # PHP
    {ord(char): f"\\u{ord(char):04x}" for char in "<>&\u2028\u2029"},  # Go, Rails
    {ord(char): f"\\u{ord(char):04x}" for char in "<>&='\u2028\u2029"},  # Gson
]
_ESCAPED_BY_DOTNET_RE = re.compile(r"""\\u(\w{4})|\\?(["<>&'+`])|\\.""")
_KEPT_IN_URLS = ("", "/", "*", "!'()*", "$&+,;=", "!#$&'()*+,/:;=?@")
"""The characters that the usual encoders of a path, a query or a password leave as they are."""


def mask_nothing(text: str) -> str:
    return text


def list_forms(values: Iterable[str], variables: Iterable[str] = ()) -> set[str]:
    """Return the texts that stand for these secrets in a program's output, in linear time.

    `variables` are the values that have a secret as a part. Their other parts are no secrets.
    """
    texts = set(variables)
    lines: set[str] = set()
    for value in values:
        texts |= {value, value.strip(), *_iter_url_passwords(value)}
        lines |= {line.strip() for line in value.splitlines()}
    forms = {form for text in texts for form in _iter_escapes(text) if form.strip()}
    return forms | {line for line in lines if len(line) >= _MIN_PART_CHARS}


def _iter_url_passwords(value: str) -> Iterator[str]:
    """Yield the password of each URL in a value, both as written and percent-decoded."""
    for rest in value.split("://")[1:]:
        for pattern in _URL_PASSWORD_RES:
            if match := pattern.match(rest):
                yield from (match[1], unquote(match[1]))


def _iter_escapes(text: str) -> Iterator[str]:
    """Yield a text as it is, and as it appears in JSON, in a Python literal and in a URL."""
    yield text
    if _NEVER_ESCAPED_RE.fullmatch(text):
        return
    data = text.encode(errors="replace")
    yield from (repr(text)[1:-1], repr(data)[2:-1])
    ascii_only = json.dumps(text)[1:-1]
    for quoted in {ascii_only, json.dumps(text, ensure_ascii=False)[1:-1]}:
        yield from (
            quoted,
            quoted.replace("\\u00", "\\x"),
            json.dumps(quoted, ensure_ascii=False)[1:-1],
        )
        yield from map(quoted.translate, _JSON_ESCAPES)
    yield _ESCAPED_BY_DOTNET_RE.sub(_escape_as_dotnet, ascii_only)
    for quoted in {quote(data, safe) for safe in _KEPT_IN_URLS}:
        in_form = quoted.replace("%20", "+")
        yield from (quoted, in_form, in_form.replace("~", "%7E"))


def _escape_as_dotnet(match: re.Match[str]) -> str:
    code, char = match.groups()
    if char:
        return f"\\u{ord(char):04X}"
    return f"\\u{code.upper()}" if code else match[0]


def build_mask(values: Iterable[str], variables: Iterable[str] = ()) -> SecretMask:
    """Return a function that replaces each form of the values with `***`, also if a message has
    split it into words.

    A message may have been cut from a longer output, so a value's end at its start is masked too,
    and a value's start at its end.
    """
    values = list(values)
    variables = list(variables)

    @cache  # most containers never cause a message
    def prepare() -> tuple[list[str], list[str], list[str]]:
        texts = {text for value in values for text in (value, *_iter_url_passwords(value))}
        own = list_forms(values).union(*map(_UNESCAPED_PART_RE.findall, texts))
        forms = sorted(own | list_forms((), variables), key=len, reverse=True)
        return forms, list(own), [form[::-1] for form in own]

    def mask(message: str) -> str:
        forms, own, reversed_own = prepare()
        for form in forms:
            if len(form) > _MAX_WHOLE_WORD_CHARS:
                message = message.replace(form, MASK)
            elif form in message:
                message = re.sub(rf"(?<![^\W_]){re.escape(form)}(?![^\W_])", MASK, message)
        message = _mask_cut_start(message, own)
        return _mask_cut_start(message[::-1], reversed_own)[::-1]

    return mask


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

"""Remove secret values from the error messages of other programs."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable

_UNESCAPED_PART_RE = re.compile(r'[^\s\x00-\x1f\x7f"\\<>&]{6,}')
"""A part of a value that no quoting changes. Shorter parts would match the message's own words."""


def mask_secrets(message: str, values: Iterable[str]) -> str:
    """Replace each value with `***`, also if the message has escaped it or split it into words."""
    forms: set[str] = set()
    for value in filter(str.strip, values):
        quoted = json.dumps(value, ensure_ascii=False)[1:-1]
        forms |= {value, quoted, quoted.replace("\\u00", "\\x"), *_UNESCAPED_PART_RE.findall(value)}
    for form in sorted(forms, key=len, reverse=True):
        message = message.replace(form, "***")
    return message

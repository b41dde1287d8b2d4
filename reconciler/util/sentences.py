"""Turn mill's lower-case messages into the beginning of a sentence."""

from __future__ import annotations

import re
from collections.abc import Container


def capitalize_unless_name(text: str, *names: Container[str]) -> str:
    """Capitalize the first word, unless it is in `names`, or has more than letters, as ids do."""
    word = re.split(r"[:,]?(?: |$)|'", text, maxsplit=1)[0]
    if not word.isalpha() or any(word in group for group in names):
        return text
    return text[0].upper() + text[1:]

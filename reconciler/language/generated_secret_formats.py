"""The formats of the values that a `secret` block generates. Pure."""

from __future__ import annotations

import base64
import re
import string
from collections.abc import Callable
from typing import Literal

GeneratedFormat = Literal["alphanumeric", "hex", "base64", "base64url"]

_ALPHANUMERIC = string.ascii_letters + string.digits
_PATTERNS: dict[GeneratedFormat, str] = {
    "hex": r"(?:[0-9a-fA-F]{2})+",
    "base64": r"[A-Za-z0-9+/]+=*",
    "base64url": r"[A-Za-z0-9_-]+=*",
}


def generate_secret_value(
    random_bytes: Callable[[int], bytes], size: int, format: GeneratedFormat
) -> str:
    """Return `size` random letters and digits, or `size` random bytes in another format."""
    match format:
        case "hex":
            return random_bytes(size).hex()
        case "base64":
            return base64.b64encode(random_bytes(size)).decode()
        case "base64url":
            return base64.urlsafe_b64encode(random_bytes(size)).decode()
        case "alphanumeric":
            number = int.from_bytes(random_bytes(size + 16))  # the surplus removes any bias
            characters = []
            for _ in range(size):
                number, digit = divmod(number, len(_ALPHANUMERIC))
                characters.append(_ALPHANUMERIC[digit])
            return "".join(characters)


def is_in_generated_format(value: str, size: int, format: GeneratedFormat) -> bool:
    """Return True if a value encodes `size` bytes in `format`. The default accepts any value."""
    if format == "alphanumeric":
        return True
    expected_chars = len(generate_secret_value(bytes, size, format).rstrip("="))
    return len(value.rstrip("=")) == expected_chars and bool(re.fullmatch(_PATTERNS[format], value))

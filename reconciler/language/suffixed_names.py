"""Derive the names that a preview or an environment uses from the names in a manifest. Pure."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from fnmatch import fnmatchcase

MAX_NAME_CHARS = 40
"""The maximum length of a service, volume or network name: see `limits.NAME_RE`."""
MAX_SECRET_NAME_CHARS = 124
"""The limit of `limits.SECRET_NAME_RE`, less the `.crt` or `.key` that a certificate may add."""
SHORT_HASH_CHARS = 4


def suffixed_name(name: str, suffix: str, max_chars: int = MAX_NAME_CHARS) -> str:
    """Return `name-suffix`. If that is too long, truncate it and add a hash to keep it unique."""
    full_name = f"{name}-{suffix}"
    if len(full_name) <= max_chars:
        return full_name
    digest = short_hash(full_name)
    prefix_chars = max_chars - SHORT_HASH_CHARS - 2 - len(suffix)
    if prefix_chars < 1:
        return f"{full_name[: max_chars - SHORT_HASH_CHARS - 1].rstrip('-')}-{digest}"
    return f"{name[:prefix_chars].rstrip('-')}-{digest}-{suffix}"


def matches_any_pattern(name: str, patterns: Iterable[str]) -> bool:
    """Return True if `name` matches one of the glob patterns."""
    return any(fnmatchcase(name, pattern) for pattern in patterns)


def environment_secret_name(name: str, environment: str, shared_secrets: Iterable[str]) -> str:
    """Return the name of the secret that an environment uses if its manifest says `name`."""
    if matches_any_pattern(name, shared_secrets):
        return name
    return suffixed_name(name, environment, MAX_SECRET_NAME_CHARS)


def short_hash(text: str) -> str:
    """Return a short hash that distinguishes truncated names."""
    return hashlib.sha256(text.encode()).hexdigest()[:SHORT_HASH_CHARS]

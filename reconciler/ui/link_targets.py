"""Carry the page that a visitor has asked for through the login. Pure."""

from __future__ import annotations

import re
from urllib.parse import parse_qsl, urlencode

PAGE_SECTIONS = frozenset(
    {
        "",
        "alarms",
        "services",
        "deploys",
        "sources",
        "nodes",
        "volumes",
        "tasks",
        "routes",
        "events",
        "audit",
        "logs",
        "settings",
    }
)
"""The first path segments of the pages. Other paths of the web UI sign in, act or stream."""
MAX_TARGET_CHARS = 1_000
"""The target travels in a cookie during a sign-on."""
_PATH_RE = re.compile(r"(/\w[\w.:@-]*)*/?", re.ASCII)
"""No segment is empty or starts with a dot, so a browser resolves the path to itself."""
_FRAGMENT_RE = re.compile(r"[\w.:@-]+", re.ASCII)


def sanitize_link_target(text: str) -> str:
    """Return a path with its query and fragment if it names a page of the web UI, or else `/`."""
    address, _, fragment = text.partition("#")
    path, _, query = address.partition("?")
    if not path or not _PATH_RE.fullmatch(path) or path.split("/")[1] not in PAGE_SECTIONS:
        return "/"
    target = path
    if parameters := urlencode(parse_qsl(query)):
        target += f"?{parameters}"
    if _FRAGMENT_RE.fullmatch(fragment):
        target += f"#{fragment}"
    return target if len(target) <= MAX_TARGET_CHARS else "/"


def add_link_target(path: str, target: str) -> str:
    """Return the URL of a step of the login that ends at `target`."""
    target = sanitize_link_target(target)
    return path if target == "/" else f"{path}?{urlencode({'next': target}, safe='/')}"

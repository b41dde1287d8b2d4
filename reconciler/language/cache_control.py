"""Interpret the `Cache-Control` header that a route sets (RFC 9111, 5.2.2)."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator

from reconciler.language.spec import Route, ServiceSpec

CACHE_CONTROL = "cache-control"
REVALIDATE = "no-cache, max-age=0"
"""Fastly ignores `no-cache`, and would apply its default lifetime without `max-age=0`."""

_DIRECTIVE_RE = re.compile(r'(?:"(?:\\.|[^"\\])*"|[^,])+')
_SHARING_RE = re.compile(r"public|s-maxage=.*", re.IGNORECASE)
_LIFETIME_RE = re.compile(r"public|immutable|(max-age|s-maxage|stale-).*[1-9].*", re.IGNORECASE)
_RESTRICTION_RE = re.compile(r"private|(max-age|s-maxage)=0+", re.IGNORECASE)
_IGNORED_BY_FASTLY_RE = re.compile(r"no-store|no-cache", re.IGNORECASE)


def _split_directives(value: str) -> list[str]:
    return [text.strip() for text in _DIRECTIVE_RE.findall(value) if text.strip()]


def remove_cache_lifetime(value: str) -> str:
    """Return a `Cache-Control` value without the directives that let a cache reuse a response.

    Returns "" unless the others restrict caching: a CDN gives its default lifetime to a response
    that has only `must-revalidate`.
    """
    directives = _split_directives(value)
    kept = [text for text in directives if not _LIFETIME_RE.fullmatch(text)]
    if any(map(_RESTRICTION_RE.fullmatch, kept)):
        return ", ".join(kept)
    if not any(map(_IGNORED_BY_FASTLY_RE.fullmatch, kept)):
        return ""
    if kept != directives:
        kept.append("max-age=0")
    return ", ".join(kept)


def is_shared_caching_requested(route: Route) -> bool:
    """Return True if the route's own `Cache-Control` lets shared caches keep its responses."""
    value = next((field.value for field in route.headers if field.name == CACHE_CONTROL), "")
    directives = _split_directives(value.lower())
    is_forbidden = "private" in directives or "no-store" in directives
    return not is_forbidden and any(map(_SHARING_RE.fullmatch, directives))


def list_shared_cache_warnings(specs: Iterable[ServiceSpec]) -> Iterator[str]:
    """Yield a warning for each route that has an access rule, but is open to shared caches."""
    for spec in specs:
        for route in spec.routes:
            rules = [name for name in ("auth", "forward_auth", "allow") if getattr(route, name)]
            if rules and is_shared_caching_requested(route):
                yield (
                    f"route {route.host}{route.path.rstrip('/')} of {spec.name} has `{rules[0]}`, "
                    "but its Cache-Control lets a CDN or another shared cache give its responses "
                    "to anyone; remove `public` and `s-maxage` from its `headers` to keep them "
                    "private"
                )

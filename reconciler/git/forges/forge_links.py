"""Build links to the web pages of a source's repository. Pure."""

from __future__ import annotations

from typing import NamedTuple
from urllib.parse import quote, unquote, urlsplit

from reconciler.errors import MillError
from reconciler.fsm.state_records import Source
from reconciler.git.forges.commit_status_reporter import detect_forge
from reconciler.git.repository_url import parse_location


class ForgeLinks(NamedTuple):
    """The common start of a repository's pages. If it is "", so is every link."""

    base_url: str = ""

    def format_commit_url(self, commit: str) -> str:
        return self.base_url and f"{self.base_url}/commit/{commit}"

    def format_compare_url(self, old: str, new: str) -> str:
        return self.base_url and old and f"{self.base_url}/compare/{old}...{new}"


def find_forge_links(source: Source) -> ForgeLinks:
    """Return the links of a source, or empty ones if the type of its forge is unknown."""
    try:
        location = parse_location(source.url)
        kind, api_url = detect_forge(source.url, source.forge_kind, source.forge_url)
    except MillError:
        return ForgeLinks()
    if location.kind not in ("http", "ssh"):
        return ForgeLinks()
    root = location.origin
    if location.kind == "ssh":
        api = urlsplit(api_url)
        host = api.netloc.rpartition("@")[2]
        host = host.removeprefix("api.") if kind == "github" and not api.path else host
        root = f"{api.scheme}://{host}{api.path.rpartition('/api/')[0]}"
    if not root.startswith(("https://", "http://")):
        return ForgeLinks()
    path = quote(unquote(urlsplit(location.path).path.strip("/").removesuffix(".git")))
    return ForgeLinks(f"{root}/{path}" + ("/-" if kind == "gitlab" else ""))

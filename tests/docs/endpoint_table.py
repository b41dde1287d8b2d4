"""Generate the endpoint table in docs/reference/api.md: `python -m tests.docs.endpoint_table`."""

from __future__ import annotations

import re
from pathlib import Path

from reconciler.api.server.app import CALLS

PAGE = Path(__file__).resolve().parents[2] / "docs/reference/api.md"
HEADING = "| call | role | query | description |\n|---|---|---|---|\n"


def render_page(page: str) -> str:
    """Return the page with a table that lists the declared calls, sorted by path."""
    table = HEADING
    for call in sorted(CALLS, key=lambda call: call.path.split("/")):
        role = "—" if call.public else call.role
        query = ", ".join(f"`{param.name}`" for param in call.query) or "—"
        table += f"| `{call.method} {call.path}` | {role} | {query} | {call.summary} |\n"
    before, after = re.split(rf"{re.escape(HEADING)}(?:\|.*\n)*", page)
    return before + table + after


if __name__ == "__main__":
    PAGE.write_text(render_page(PAGE.read_text()))

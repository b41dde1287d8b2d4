"""The last result of each part of the soak, and their table in docs/internals/proof.md."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from pathlib import Path

import msgspec

RESULTS_FILE = Path("tests/runner/soak_results.json")
PAGE = Path("docs/internals/proof.md")
HEADING = "| part | last result | version | commit | size | duration |\n|---|---|---|---|---|---|\n"


class PartResult(msgspec.Struct, frozen=True, omit_defaults=True):
    result: str
    version: str
    commit: str
    size: str
    duration: str = ""


def load_results(root: Path) -> dict[str, PartResult]:
    return msgspec.json.decode((root / RESULTS_FILE).read_bytes(), type=dict[str, PartResult])


def render_page(page: str, parts: Iterable[str], results: Mapping[str, PartResult]) -> str:
    """Return the page with a row for each part that has run, and one row for all others."""
    table = HEADING
    missing = []
    for name in parts:
        if last := results.get(name):
            result = last.result if last.result == "passed" else f"**{last.result}**"
            table += f"| `{name}` | {result} | {last.version} | `{last.commit}` | {last.size} |"
            table += f" {last.duration or '-'} |\n"
        else:
            missing.append(f"`{name}`")
    if missing:
        table += f"| {', '.join(missing)} | **no recorded run** | | | | |\n"
    before, after = re.split(rf"{re.escape(HEADING)}(?:\|.*\n)*", page)
    return before + table + after


def record_result(root: Path, parts: Iterable[str], name: str, result: PartResult) -> None:
    """Replace a part's last result, and regenerate the table."""
    results = load_results(root) | {name: result}
    encoded = msgspec.json.encode(results, order="deterministic")
    (root / RESULTS_FILE).write_bytes(msgspec.json.format(encoded, indent=1) + b"\n")
    page = root / PAGE
    page.write_text(render_page(page.read_text(), parts, results))

"""The last result of each part of the soak, and the table of one version in tests/README.md."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from pathlib import Path

import msgspec

RESULTS_FILE = Path("tests/runner/soak_results.json")
PAGE = Path("tests/README.md")
START_MARKER = "<!-- `make soak` writes from here -->"
END_MARKER = "<!-- to here -->"
HEADING = "| part | last result | commit | size | duration |\n|---|---|---|---|---|"


class PartResult(msgspec.Struct, frozen=True, omit_defaults=True):
    result: str
    version: str
    commit: str
    size: str
    duration: str = ""


def load_results(root: Path) -> dict[str, PartResult]:
    return msgspec.json.decode((root / RESULTS_FILE).read_bytes(), type=dict[str, PartResult])


def render_page(
    page: str, parts: Iterable[str], results: Mapping[str, PartResult], version: str
) -> str:
    """Return the page with a row for each part that ran on `version`, and a list of the others."""
    rows = []
    missing = []
    for name in parts:
        last = results.get(name)
        if last is None or last.version != version:
            missing.append(f"`{name}`")
            continue
        result = last.result if last.result == "passed" else f"**{last.result}**"
        duration = last.duration or "-"
        rows.append(f"| `{name}` | {result} | `{last.commit}` | {last.size} | {duration} |")
    paragraphs = [START_MARKER]
    if rows:
        paragraphs += [f"These parts ran on {version}:", "\n".join([HEADING, *rows])]
    if missing:
        paragraphs.append(f"These parts have not run on {version}: {', '.join(missing)}.")
    before, generated = page.split(START_MARKER)
    _, after = generated.split(END_MARKER)
    return before + "\n\n".join([*paragraphs, END_MARKER]) + after


def write_table(root: Path, parts: Iterable[str], version: str) -> None:
    page = root / PAGE
    page.write_text(render_page(page.read_text(), parts, load_results(root), version))


def record_result(root: Path, parts: Iterable[str], name: str, result: PartResult) -> None:
    """Replace a part's last result, and regenerate the table."""
    results = load_results(root) | {name: result}
    encoded = msgspec.json.encode(results, order="deterministic")
    (root / RESULTS_FILE).write_bytes(msgspec.json.format(encoded, indent=1) + b"\n")
    write_table(root, parts, result.version)

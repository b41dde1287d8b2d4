"""Link the rows of docs/troubleshooting/failures.md to the tests that check them."""

from __future__ import annotations

import ast
import re
from collections.abc import Callable
from pathlib import Path

ROOT = Path(__file__).parents[2]


def covers[Scenario](*_rows: str) -> Callable[[Scenario], Scenario]:
    """Declare that a test checks these rows, each named by the text of its first cell."""
    return lambda scenario: scenario


def list_rows() -> list[str]:
    """Return the first cell of each row of the page's tables, with links reduced to their text."""
    page = (ROOT / "docs/troubleshooting/failures.md").read_text()
    cells = re.findall(r"^\| (.+?) \|.*\n(?!\|-)", page, re.MULTILINE)
    return [re.sub(r"\[([^]]+)\]\([^)]+\)", r"\1", cell) for cell in cells]


def find_scenarios() -> dict[str, list[str]]:
    """Return the tests that cover each row, as `FILE::FUNCTION`."""
    scenarios: dict[str, list[str]] = {}
    for path in sorted((ROOT / "tests").rglob("*.py")):
        text = path.read_text()
        for function in ast.parse(text).body if "@covers(" in text else ():
            for call in getattr(function, "decorator_list", ()):
                if isinstance(call, ast.Call) and ast.unparse(call.func) == "covers":
                    for row in map(ast.literal_eval, call.args):
                        name = f"{path.relative_to(ROOT)}::{function.name}"
                        scenarios.setdefault(row, []).append(name)
    return scenarios

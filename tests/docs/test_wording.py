"""Names and docstrings use standard terms (DEVELOPING.md, "Wording")."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator

import pytest

from tests.docs.pages import ROOT

REJECTED_WORDS = {
    "door": "endpoint, server or permission",
    "desk": "operations",
    "patience": "timeout or timings",
    "stranger": "unauthenticated peer or untrusted input",
    "whoever": "the caller or the client",
}
"""Words that no identifier or docstring may contain, each with the terms to use instead."""
PLACEHOLDER_NAMES = {"told", "said", "asked", "one"}
"""Names that do not say what a function does or what a variable holds."""
FIXED_NAMES = {("reconciler/api/client/__init__.py", "told")}  # a keyword argument of `Client`
"""Serialized and public names, which cannot change, by file."""

_WORD_RE = re.compile(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])")


def find_violations(source: str) -> Iterator[tuple[int, str, str]]:
    """Yield the line, the rejected name or word, and a suggestion for each violation."""
    nodes = list(ast.walk(ast.parse(source)))
    # Fields are often serialized, so a placeholder is tolerated there.
    fields = {
        statement.target
        for node in nodes
        if isinstance(node, ast.ClassDef)
        for statement in node.body
        if isinstance(statement, ast.AnnAssign)
    }
    for node in nodes:
        match node:
            case ast.Expr(value=ast.Constant(value=str(docstring))):
                for word in _find_rejected_words(docstring):
                    yield node.lineno, word, REJECTED_WORDS[word]
            case (
                ast.FunctionDef(name=name)
                | ast.AsyncFunctionDef(name=name)
                | ast.ClassDef(name=name)
                | ast.arg(arg=name)
                | ast.Name(id=name, ctx=ast.Store())
                | ast.Attribute(attr=name, ctx=ast.Store())
                | ast.ExceptHandler(name=str(name))
                | ast.MatchAs(name=str(name))
                | ast.alias(asname=str(name))
            ):
                for word in _find_rejected_words(name):
                    yield node.lineno, name, REJECTED_WORDS[word]
                if f"_{name}".endswith("_LOOK_S"):
                    yield node.lineno, name, "POLL_INTERVAL_S"
                is_field = node in fields or isinstance(node, ast.Attribute)
                if name.strip("_") in PLACEHOLDER_NAMES and not is_field:
                    yield node.lineno, name, "a name that says what it holds or does"


def _find_rejected_words(text: str) -> list[str]:
    words = {word.lower() for word in _WORD_RE.findall(text)}
    return [word for word in REJECTED_WORDS if word in words or f"{word}s" in words]


@pytest.mark.slow
def test_source_uses_standard_terms() -> None:
    violations = [
        (str(path.relative_to(ROOT)), *violation)
        for path in sorted((ROOT / "reconciler").rglob("*.py"))
        if "generated" not in path.parts
        for violation in find_violations(path.read_text())
    ]
    messages = [
        f"{file}:{line}: replace `{name}` with {suggestion}"
        for file, line, name, suggestion in violations
        if (file, name) not in FIXED_NAMES
    ]
    assert not messages, "\n".join(messages)
    unused = FIXED_NAMES - {(file, name) for file, _, name, _ in violations}
    assert not unused, f"remove from FIXED_NAMES: {sorted(unused)}"


@pytest.mark.parametrize(
    ("source", "rejected"),
    [
        ("class BackupDesk: ...", ["BackupDesk"]),
        ("DOORS = {}", ["DOORS"]),
        ("self._patience_s = 1", ["_patience_s"]),
        ("LOOK_S = 1", ["LOOK_S"]),
        ("async def _told(): ...", ["_told"]),
        ("def handle(asked): ...", ["asked"]),
        ("names = [one.name for one in nodes]", ["one"]),
        ("def run():\n    said = read()", ["said"]),
        ('LIMIT = 1\n"""Whoever exceeds it is rejected."""', ["whoever"]),
        ("class State:\n    told: int", []),
        ('def open_desktop(one_line):\n    """Open one window."""', []),
    ],
)
def test_violations_are_detected(source: str, rejected: list[str]) -> None:
    assert [name for _, name, _ in find_violations(source)] == rejected

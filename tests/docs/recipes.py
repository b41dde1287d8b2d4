"""Find the manual's recipes, and the tests that follow them.

A *recipe* is a section whose steps restore, delete, prune or change access.
Its *steps* are its shell blocks, and the code in its numbered lists.
"""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator

from tests.docs.pages import ROOT, find_inline_code, relative_name
from tests.docs.sections import Section, read_sections

SHELLS = ("sh", "bash", "shell", "console")
_WORDS = (
    # These replace data.
    "restore|recover|rejoin|with-data|(?<=volume )keep|pg_restore|mongorestore|psql|mysql|mariadb",
    # These delete it.
    "delete|remove|forget|prune|purge|reset|leave|discard|drop|dropdb|truncate|flushall|rm|mv",
    # These change who may use it.
    "(?<=token )create|revoke|grant|(?<=mill )access|(?<=ui )set|chown|chmod",
    "(?<=--)(?:approvers|protected|secrets|auth)",
)
_ACTION_RE = re.compile(
    rf"(?:(?<=mill )\w+ )?(?:(?<![\w./-])|(?<= -)|(?<= --))(?:{'|'.join(_WORDS)})(?![\w./-])",
    re.IGNORECASE,
)
_COMMENT_RE = re.compile(r"(?:^|\s)# .*")
_NUMBERED_ITEM_RE = re.compile(r"^\d+\. .*(?:\n+ +.*)*", re.MULTILINE)
_ADDRESS_RE = re.compile(r"docs/[\w/-]+\.md(?:#[\w-]+)?")
_READERS = {"follow", "follow_guides", "read_blocks", "read_steps"}
_CLUSTER_TESTS = ("end_to_end", "machines", "proof")


def list_actions(section: Section) -> set[str]:
    """Return what a section's steps do to data or access, such as `volume restore` or `prune`."""
    steps = [block.text for block in section.blocks if block.language in SHELLS]
    for item in _NUMBERED_ITEM_RE.findall(section.prose):
        steps += find_inline_code(item)
    lines = (_COMMENT_RE.sub("", line) for step in steps for line in step.splitlines())
    return {action.lower() for line in lines for action in _ACTION_RE.findall(line)}


def iter_recipes() -> Iterator[Section]:
    """Yield the recipes of the users' pages, except generated pages and upgrade notes."""
    for page in sorted((ROOT / "docs").rglob("*.md")):
        if page.parent.name != "internals" and not re.match(r"commands\.|upgrading", page.name):
            yield from filter(list_actions, read_sections(relative_name(page)))


def find_followed_addresses(source: str) -> set[str]:
    """Return the pages and sections that a module's tests name, if it reads the manual's blocks.

    An address counts only in a test, or in a definition that a test uses, directly or not.
    """
    definitions: dict[str, ast.stmt] = {}
    for statement in ast.parse(source).body:
        match statement:
            case ast.FunctionDef(name) | ast.AsyncFunctionDef(name) | ast.ClassDef(name):
                definitions[name] = statement
            case ast.Assign([ast.Name(name)]):
                definitions[name] = statement
    pending = [name for name in definitions if name.startswith("test_")]
    names = set()
    strings = set()
    while pending:
        name = pending.pop()
        names.add(name)
        if name not in definitions:
            continue
        for node in ast.walk(definitions.pop(name)):
            match node:
                case ast.Name(used) | ast.Attribute(attr=used):
                    pending.append(used)
                case ast.Constant(str(text)):
                    strings.add(text)
    return set(filter(_ADDRESS_RE.fullmatch, strings)) if names & _READERS else set()


def find_followed_sections() -> dict[str, str]:
    """Return the file of the cluster test that follows a section, by the section's address.

    A test that names a whole page runs only the sections that have `sh` blocks.
    """
    followed = {}
    for directory in _CLUSTER_TESTS:
        for path in sorted((ROOT / "tests" / directory).rglob("*.py")):
            source = path.read_text()
            if "docs/" not in source:
                continue
            for address in find_followed_addresses(source):
                for section in read_sections(address):
                    if "#" in address or any(block.language == "sh" for block in section.blocks):
                        followed[section.address] = relative_name(path)
    return followed

"""Every link and path in the docs points to something that exists."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.docs.pages import (
    CONTRIBUTOR_PAGES,
    PAGES,
    ROOT,
    find_inline_code,
    read_prose,
    read_table,
    relative_name,
)

_LINK_RE = re.compile(r"\[[^\]]*\]\(([^)\s]+)\)")
_NAMED_PAGE_RE = re.compile(r"(?:\bdocs|/usr/share/doc/mill)/([\w/-]+\.md)(?:#([\w-]+))?")
_CITATION_RE = re.compile(r'((?:"[^"]+"(?:,| and|, and)? )+)in `([\w-]+\.md)`')
_REPO_PATH_RE = re.compile(r"(?:reconciler|tests|docs|examples|bench|protos)/[\w./-]*")


@pytest.mark.parametrize("page", PAGES, ids=relative_name)
def test_relative_links_resolve(page: Path) -> None:
    for target in _LINK_RE.findall(read_prose(page)):
        if target.startswith(("http://", "https://")):
            continue
        path, _, anchor = target.partition("#")
        resolved = (page.parent / path).resolve() if path else page
        assert resolved.exists(), f"{relative_name(page)} links to {target}, which is not there"
        if anchor:
            assert anchor in _anchors(resolved), (
                f"{relative_name(page)} links to {target}: no such heading"
            )


@pytest.mark.parametrize("page", PAGES, ids=relative_name)
def test_mentioned_repository_paths_exist(page: Path) -> None:
    paths = [code for code in find_inline_code(read_prose(page)) if _REPO_PATH_RE.fullmatch(code)]
    assert [code for code in paths if not (ROOT / code).exists()] == []


def test_pages_named_in_messages_help_and_comments_exist() -> None:
    named = {
        (relative_name(file), page, anchor)
        for directory in ("reconciler", "debian", "scripts")
        for file in (ROOT / directory).rglob("*")
        if file.is_file() and file.suffix in ("", ".py", ".sh", ".html", ".service")
        for page, anchor in _NAMED_PAGE_RE.findall(file.read_text(errors="replace"))
    }
    assert len(named) > 40
    assert [
        (file, page, anchor)
        for file, page, anchor in sorted(named)
        if not (ROOT / "docs" / page).is_file()
        or (anchor and anchor not in _anchors(ROOT / "docs" / page))
    ] == []


@pytest.mark.parametrize(
    "path",
    [
        "images.md#see-when-an-image-is-rebuilt",
        "ingress.md#keep-old-assets-available-after-a-deploy",
        "operations.md#connect-to-a-database-from-your-computer",
        "security.md#store-a-secret",
    ],
)
def test_moved_section_that_a_released_message_cites_keeps_its_heading(path: str) -> None:
    page, _, anchor = path.partition("#")
    assert anchor in _anchors(ROOT / "docs/reference" / page)


def test_headings_that_the_code_and_the_tests_cite_exist() -> None:
    """A citation has the form: "Heading" in `page.md`. It may list several headings."""
    pages = {page.name: page for page in PAGES if page.parent.name == "reference"}
    pages |= {page.name: page for page in CONTRIBUTOR_PAGES}
    citations = {
        (relative_name(file), heading, page)
        for directory in ("reconciler", "tests")
        for file in (ROOT / directory).rglob("*.py")
        if ".md`" in (source := file.read_text()) and file != Path(__file__)
        for headings, page in _CITATION_RE.findall(" ".join(source.replace('"""', "").split()))
        for heading in re.findall(r'"([^"]+)"', headings)
    }
    assert len(citations) > 20
    assert [
        (file, heading, page)
        for file, heading, page in sorted(citations)
        if heading not in re.findall(r"^#+ (.+)$", pages[page].read_text(), re.MULTILINE)
    ] == []


def test_architecture_page_lists_every_package_and_only_existing_files() -> None:
    text = read_prose(ROOT / "docs/internals/architecture.md")
    packages = {p.parent for p in (ROOT / "reconciler").rglob("*.py")}
    for package in packages:
        if package.name not in ("reconciler", "generated"):
            assert f"`reconciler/{package.relative_to(ROOT / 'reconciler')}/`" in text
    rows = read_table("docs/internals/architecture.md", "package", "purpose")
    entry_points = [
        (file, find_inline_code(row["package"]))
        for row in rows
        for file in find_inline_code(row["start with"])
    ]
    assert len(entry_points) > len(rows)
    for file, directories in entry_points:
        assert any((ROOT / directory / file).is_file() for directory in directories), (
            f"{file} is not in {directories}"
        )


@pytest.mark.parametrize(
    "package", ["plan", "plan/access", "plan/data", "plan/releases", "executor/leader/admission"]
)
def test_index_of_a_large_package_lists_exactly_its_modules(package: str) -> None:
    directory = ROOT / "reconciler" / package
    cells = re.findall(r"^\|.*\|(.*)\|$", (directory / "__init__.py").read_text(), re.MULTILINE)
    listed = {name for cell in cells for name in re.findall(r"`(\w+)`", cell)}
    assert listed == {file.stem for file in directory.glob("*.py")} - {"__init__"}


def test_files_in_architecture_behaviour_table_exist() -> None:
    rows = read_table("docs/internals/architecture.md", "behaviour", "where, below `reconciler/`")
    files = [
        code
        for row in rows
        for code in find_inline_code(row["where, below `reconciler/`"])
        if code.endswith((".py", "/"))
    ]
    assert len(files) > len(rows)
    assert [file for file in files if not (ROOT / "reconciler" / file).exists()] == []


def test_names_in_architecture_behaviour_table_are_defined_in_their_files() -> None:
    references = re.findall(
        r"`(\w+)` in `([\w/]+\.py)`", read_prose(ROOT / "docs/internals/architecture.md")
    )
    assert references
    for name, file in references:
        source = (ROOT / "reconciler" / file).read_text()
        assert re.search(rf"\b(?:def|class) {name}\b", source), f"{file} does not define {name}"


def test_files_in_deploy_walkthrough_exist() -> None:
    """A name without a directory is relative to the previous file's directory, or
    to `reconciler/`.
    """
    rows = read_table("docs/internals/architecture.md", "step", "modules")
    assert rows
    for row in rows:
        directory = top = ROOT / "reconciler"
        for code in find_inline_code(row["modules"]):
            resolved = (top if "/" in code else directory) / code
            assert resolved.is_dir() or resolved.with_suffix(".py").is_file(), (
                f"{code} in {row['modules']}"
            )
            directory = resolved.parent


def _anchors(page: Path) -> set[str]:
    """Return the anchors that forges generate for a page's headings."""
    headings = re.findall(r"^#+ (.+)$", page.read_text(), re.MULTILINE)
    return {re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-") for heading in headings}

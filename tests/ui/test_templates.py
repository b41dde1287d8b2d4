"""The web UI uses only declared calls and typed fields, in Python, templates and JavaScript."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from jinja2 import ChoiceLoader, DictLoader

from reconciler.ui import pages, rendering
from reconciler.ui.cluster_snapshot import ClusterSnapshot
from reconciler.ui.page import Page
from tests.ui.template_checker import TemplateChecker

UI_DIR = Path(pages.__file__).parent
SHARED_VARIABLES = (ClusterSnapshot, rendering.Layout)


@pytest.mark.slow
def test_templates_use_only_variables_and_fields_that_exist() -> None:
    checker, checked = TemplateChecker(rendering.templates), set()
    for page in (*Page.__subclasses__(), *rendering.PublicPage.__subclasses__()):
        if page is not rendering.PublicPage:
            shared = () if issubclass(page, rendering.PublicPage) else SHARED_VARIABLES
            checker.check(page.template, (*shared, page))
            checked.add(page.template)
    assert sorted(checker.errors) == []
    files = (UI_DIR / "templates").iterdir()
    assert checked == {file.name for file in files if "{% extends" in file.read_text()}


@pytest.mark.parametrize(
    ("source", "error"),
    [
        ("{{ sevices }}", "unknown variable sevices"),
        ("{% if false %}{{ user.nmae }}{% endif %}", "CallerTokenResponse has no attribute nmae"),
        ("{% for s in sources %}{{ s.hold.who }}{% endfor %}", "HoldRow has no attribute who"),
        ('{{ nodes | selectattr("votes") }}', "NodeRow has no attribute votes"),
        ("{% macro m(x) %}{{ x.cpus }}{% endmacro %}{{ m(nodes[0]) }}", "has no attribute cpus"),
        ('{{ user.name | default("") }}', "`default` hides a misspelled name"),
    ],
)
def test_checker_finds_a_misspelled_name(source: str, error: str) -> None:
    loader = ChoiceLoader([DictLoader({"trial.html": source}), rendering.templates.loader])
    checker = TemplateChecker(rendering.templates.overlay(loader=loader))
    checker.check("trial.html", SHARED_VARIABLES)
    (reported,) = checker.errors
    assert error in reported


def test_web_ui_has_no_api_paths_and_no_untyped_json() -> None:
    forbidden = re.compile(r"/v1\b|\bJson\b|(dict|Mapping)\[str, (Any|object)\]|json\.decode")
    matches = [
        f"{file.name}: {match[0]}"
        for file in UI_DIR.rglob("*")
        if file.suffix in (".py", ".html", ".js")
        for match in forbidden.finditer(file.read_text())
    ]
    assert matches == []

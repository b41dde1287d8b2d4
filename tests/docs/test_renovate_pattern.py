"""The guide's configuration for Renovate finds the images of a manifest."""

from __future__ import annotations

import re

import pytest

from reconciler.language.known_images import parse_database_image
from tests.docs.renovate_guide import DATABASES, OTHER_APPS, read_settings

MANIFEST = """
service "a" {
  image    = "gitea/gitea:1.25.4"
  hostname = "git:1"
}
service "b" { image = "registry.example.com:5000/db:16-alpine@sha256:0a1b" }
service "c" { image = "registry.example.com:5000/untagged" }
service "e" { image = "web@sha256:0a1b" }
variables {
  web       = "web:1.4"
  api_image = "api:1.4"
}
task "d" { image = "web:${var.tag}" }
"""


def test_pattern_finds_each_literal_tag_with_its_name_and_digest() -> None:
    (manager,) = read_settings()["customManagers"]
    assert re.search(manager["managerFilePatterns"][0].strip("/"), "stacks/app.mill")
    assert re.findall(manager["matchStrings"][0].replace("(?<", "(?P<"), MANIFEST) == [
        ("gitea/gitea", "1.25.4", ""),
        ("registry.example.com:5000/db", "16-alpine", "sha256:0a1b"),
        ("api", "1.4", ""),
    ]


@pytest.mark.parametrize("name", [*DATABASES, *OTHER_APPS])
def test_rules_hold_back_the_major_versions_of_exactly_the_databases_that_mill_knows(
    name: str,
) -> None:
    held = {
        update
        for rule in read_settings()["packageRules"]
        if any(re.search(pattern[1:-1], name) for pattern in rule.get("matchDepNames", ()))
        for update in rule["matchUpdateTypes"]
    }
    database = parse_database_image(f"{name}:10.1")
    assert ("major" in held) is (database is not None) is (name in DATABASES)
    if database and database.engine != "PostgreSQL":
        assert "minor" in held

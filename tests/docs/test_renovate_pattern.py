"""The guide's configuration for Renovate finds the images of a manifest."""

from __future__ import annotations

import json
import re

from tests.docs.pages import read_page

MANIFEST = """
service "a" {
  image    = "gitea/gitea:1.25.4"
  hostname = "git:1"
}
service "b" { image = "registry.example.com:5000/db:16-alpine@sha256:0a1b" }
service "c" { image = "registry.example.com:5000/untagged" }
task "d" { image = "web:${var.tag}" }
"""


def test_pattern_finds_each_literal_tag_with_its_name_and_digest() -> None:
    block = read_page("docs/guides/database-upgrades.md").split("```json")[1].partition("```")[0]
    (manager,) = json.loads(block)["customManagers"]
    assert re.search(manager["managerFilePatterns"][0].strip("/"), "stacks/app.mill")
    assert re.findall(manager["matchStrings"][0].replace("(?<", "(?P<"), MANIFEST) == [
        ("gitea/gitea", "1.25.4", ""),
        ("registry.example.com:5000/db", "16-alpine", "sha256:0a1b"),
    ]

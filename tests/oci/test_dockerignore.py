"""`.dockerignore` excludes the same paths as in Docker."""

from __future__ import annotations

import pytest

from reconciler.oci.dockerignore import CombinedDockerignore, DockerignoreMatcher


@pytest.mark.parametrize(
    ("text", "excluded", "included"),
    [
        ("node_modules\n", ["node_modules", "node_modules/a/b"], ["web/node_modules/a", "node"]),
        ("**/*.pyc", ["a.pyc", "a/b/c.pyc"], ["a.pyc.txt"]),
        ("/tmp*\n*/x?", ["tmp1", "tmp/a", "a/x1"], ["a/tmp", "x1", "a/x", "a/b/x1"]),
        ("*.md\n!README.md", ["a.md"], ["README.md", "a/b.md"]),
        ("!README.md\n*.md", ["README.md"], []),
        ("secret\n!secret/public", ["secret/key"], ["secret/public/a"]),
        ("docs/**", ["docs/a", "docs/a/b"], ["docs"]),
        ("a/[bc]?\n[\n", ["a/bx"], ["a/dx", "x"]),
        ("\ufeff# node\r\n  dist/  \r\n\r\n", ["dist/a"], ["# node", "node"]),
        ("**", ["a", "a/b"], []),
        ("#a\n #b", ["#b"], ["#a"]),
        ("**/*.log\n!src", ["src/a.log"], ["src/a"]),
        ("*\n!src\n**/*.log\n!src/keep.log", ["src/a.log"], ["src/a", "src/keep.log"]),
        ("a\n!a/b\na", ["a/b"], []),
        ("**.md\na**b\n**c?", [".md", "a/x.md", "ab", "a/x/b", "x/cd"], ["a.mdx", "axb", "xcd"]),
    ],
)
def test_last_matching_pattern_wins(text: str, excluded: list[str], included: list[str]) -> None:
    ignored = DockerignoreMatcher(text)
    assert {path: ignored(path) for path in (*excluded, *included)} == dict.fromkeys(
        excluded, True
    ) | dict.fromkeys(included, False)


def test_dockerfile_is_sent_even_if_ignored() -> None:
    ignored = CombinedDockerignore(["docker/Dockerfile"], {".dockerignore": "**\n"}.get)
    assert (
        ignored("docker/Dockerfile"),
        ignored("docker/x"),
        ignored.can_skip_directory("docker"),
        ignored.can_skip_directory("web"),
    ) == (False, True, False, True)

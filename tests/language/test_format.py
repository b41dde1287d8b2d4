"""Examples of canonical formatting (rule 13). `test_properties` checks the general properties."""

from __future__ import annotations

import pytest

from reconciler.language.formatter import format_manifest
from reconciler.language.source_text_and_errors import InvalidManifestError
from tests.language.manifests import SAMPLE_MANIFEST, read_texts


def test_formatter_normalizes_document_with_all_constructs():
    assert (
        format_manifest("""

# top
service   "web"   { # head
    image="a"   # c1
    port = 3000;replicas = 2 ;; cpu=0.5   # c2


    memory    = "512M" # c3
    command=["a","b"]
    entrypoint = [ # x
      "a", "b", # y
      /* z */ "c" ]

    // own
    health { path="/h";interval="5s" }
    env { C = <<EOT
hello
  EOT
  B = "x"; D = <<-X
    y
    X
}
    route "x" {path="/"} /* tail */
    env {
    }

} # end
""")
        == """# top
service "web" { # head
  image = "a" # c1
  port = 3000; replicas = 2; cpu = 0.5 # c2

  memory  = "512M" # c3
  command = ["a", "b"]
  entrypoint = [
    # x
    "a",
    "b", # y
    /* z */
    "c",
  ]

  // own
  health { path = "/h"; interval = "5s" }
  env {
    C = <<EOT
hello
  EOT
    B = "x"
    D = <<-X
    y
    X
  }
  route "x" { path = "/" } /* tail */
  env {}
} # end
"""
    )


def test_sample_manifest_is_already_formatted():
    # Its `image` is not aligned with the next line, because lines with `;` are excluded from
    # alignment.
    assert format_manifest(SAMPLE_MANIFEST) == SAMPLE_MANIFEST


def test_overlong_row_is_split_and_aligned():
    wide = "x" * 36
    assert format_manifest(f'env {{ A = "{wide}"; LONG = "{wide}" # why\n}}') == (
        f'env {{\n  A = "{wide}"; LONG = "{wide}" # why\n}}\n'
    )
    wide += wide
    assert format_manifest(f'env {{ A = "{wide}"; LONG = "{wide}" }} # why') == (
        f'env {{\n  A    = "{wide}"\n  LONG = "{wide}"\n}} # why\n'
    )


@pytest.mark.parametrize(("columns", "rows"), [(100, 1), (101, 2)])
def test_row_is_split_only_above_100_columns(columns, rows):
    text = 'a = 1; b = "' + "x" * (columns - 13) + '"'
    assert len(text) == columns
    assert format_manifest(text).count("\n") == rows


def test_trailing_comments_align_only_across_adjacent_rows():
    assert format_manifest("a = 1 # x\nbb = 22 # y\nc = 3\nd = 4 # z\n\ne = 5 # e\n") == (
        "a  = 1  # x\nbb = 22 # y\nc  = 3\nd  = 4 # z\n\ne = 5 # e\n"
    )


@pytest.mark.parametrize(
    ("text", "formatted"),
    [
        ("", ""),
        ("\n\n", ""),
        (";", ""),
        ("# a", "# a\n"),
        ("a=1", "a = 1\n"),
        ("\ufeffa=1\r\nb=2\r\n", "a = 1\nb = 2\n"),
        ("a = - 1", "a = - 1\n"),
        ("a = [ ]", "a = []\n"),
        ("a = [\n]", "a = []\n"),
        ("a = [\n# x\n]", "a = [\n  # x\n]\n"),
        ("a = [1, /* x */ 2]", "a = [1, /* x */ 2]\n"),
        ("a /* x */ = 1", "a /* x */ = 1\n"),
        ("/* x */ a=1", "/* x */ a = 1\n"),
        ("a=1 /* x */; b=2", "a = 1 /* x */; b = 2\n"),
        ("a=1; /* x */ b=2", "a = 1; /* x */ b = 2\n"),
        ("a {}", "a {}\n"),
        ("a { # x\n}", "a { # x\n}\n"),
        ("a { /* x */ }", "a { /* x */ }\n"),
        ('a /* x */ "b" { }', 'a /* x */ "b" {}\n'),
        ("a=1;;", "a = 1\n"),
        ("a=1 # x\n;", "a = 1 # x\n"),
        ("a {\n\n\n  b=1\n\n\n\n  c=2\n\n}", "a {\n  b = 1\n\n  c = 2\n}\n"),
        ("a { b { c = 1 } }", "a { b { c = 1 } }\n"),
        ("a = x  +  1", "a = x  +  1\n"),
        ("a = {\n  b = 1\n}", "a = {\n  b = 1\n}\n"),
        ("a\t=\t1", "a = 1\n"),
        ("a = [\n<<E\nx\nE\n, 1]", "a = [\n<<E\nx\nE\n, 1]\n"),
        ("/* a\n  b */ c = 1", "/* a\n  b */\nc = 1\n"),
        ("a = 1; b = [\n1]; c = 2", "a = 1\nb = [\n  1,\n]\nc = 2\n"),
    ],
)
def test_edge_cases_are_formatted_idempotently(text, formatted):
    assert format_manifest(text) == formatted
    assert format_manifest(formatted) == formatted


@pytest.mark.parametrize(
    "text", ["a =", "a = 1 b = 2", "a {", '"', "\0", 'service "a"\n{}', "\udc80"]
)
def test_formatting_invalid_syntax_raises_with_location(text):
    with pytest.raises(InvalidManifestError) as caught:
        format_manifest(text, "web.mill")
    assert caught.value.at.startswith("web.mill:")
    assert caught.value.problems[0].file == "web.mill"


def test_schema_errors_do_not_prevent_formatting():
    assert format_manifest("nonsense=1") == "nonsense = 1\n"


def test_formatting_preserves_meaning_of_sample_manifest():
    spaced = SAMPLE_MANIFEST.replace(" = ", "=").replace("\n", "\n\n\t")
    assert read_texts(format_manifest(spaced)).manifest == read_texts(SAMPLE_MANIFEST).manifest

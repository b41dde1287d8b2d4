"""Tests for syntax errors, `;`, strings and pathological input (rules 3, 4, 5, 6, 8)."""

from __future__ import annotations

import gc
import subprocess
import sys
from pathlib import Path

import hcl2
import pytest

from reconciler.language.read import read_manifest
from reconciler.language.source_text_and_errors import (
    MAX_FILE_BYTES,
    Problem,
    format_problem,
    format_problems,
)
from tests.language.manifests import (
    problem_position,
    read_single_problem,
    read_texts,
    read_valid_service,
)
from tests.support.fault_points import TEST_EVERY_POINT

MAX_PAYLOAD_BYTES = MAX_FILE_BYTES - 40
REPEAT_COUNT = 5_000 if TEST_EVERY_POINT else 1_200
"""Scales inputs that are parsed in full: beyond the recursion limit, and near the token limit in
`make soak`.
"""


@pytest.mark.parametrize(
    ("text", "column", "message", "hint"),
    [
        ("a =", 4, "unexpected end of the file", "a value is"),
        ("a = ;", 5, "unexpected `;`", "a value is"),
        ("a =\n1", 4, "unexpected end of the line", "a value is"),
        ("a", 2, "unexpected end of the file", "NAME = VALUE"),
        ("a : 1", 3, "unexpected `:`", "NAME = VALUE"),
        ("a = 'x'", 5, "unexpected `'`", "double quotes"),
        ('a = "x', 5, "the string is not closed", "<<EOT"),
        ('a = "x\n"', 5, "the string is not closed", "<<EOT"),
        ('a = "${secret("x")}"', 6, "`${` is not closed, or contains quotes", "${secret(NAME)}"),
        ('a = "%{ if x }"', 6, "template directives", "%%{"),
        ("a = <<E\nx\n", 5, "the heredoc `E` has no closing line", "a line that contains only"),
        (
            "a = <<E\nx\nE x\n",
            5,
            "the heredoc `E` has no closing line",
            "a line that contains only",
        ),
        ("/* a", 1, "the comment is never closed", "*/"),
        ("a {", 3, "`{` is never closed", ""),
        ("a = [\n1", 5, "`[` is never closed", ""),
        ("}", 1, "unexpected `}` without a matching", ""),
        ("a = [1}", 7, "unexpected `}`", "`[`"),
        ("a = [1; 2]", 7, "unexpected `;` inside a value", "separate list items with `,`"),
        ("a = { x = 1; y = 2 }", 12, "unexpected `;` inside a value", ""),
        ("a = [1 2]", 8, "unexpected `2`", "`,`"),
        ("a = 5m", 5, "`5m` is not a number", '"5m"'),
        ("a = " + "9" * 33, 5, "is not a number", ""),
        ("é = 1", 1, "unexpected character: `é`", "ASCII"),
        ('a = [\n"b" "c"]', 5, "unexpected string", "`,`"),
        ("web\nimage = 1", 4, "unexpected end of the line", "NAME = VALUE"),
        ("a b {} }", 8, "unexpected `}`", ""),
        ('a = "b" c = "d"', 9, "`c` needs a new line or `;` before it", ""),
        ("a { } b { }", 7, "`b` needs a new line or `;` before it", ""),
        ('"a" = 1', 1, "an attribute name or block type must not be quoted", ""),
        ('service "a"\n{ image = "a" }', 1, "`{` must be on the same line as the block header", ""),
        ('a = "\0"', 6, "the control character U+0000 is not allowed", "delete it"),
        ('a = "\u202e"', 6, "text direction mark (U+202E) is not allowed", r"\u202e"),
        (
            "a = 1\ufeff",
            6,
            "a byte-order mark in the middle of the file",
            "concatenating two files",
        ),
        ('a = "\x1b[31m"', 6, "a terminal escape sequence", "up to and including `m`"),
    ],
)
def test_syntax_error_has_message_hint_and_column(text, column, message, hint):
    matching = [problem for problem in read_texts(text).problems if message in problem.message]
    assert len(matching) == 1, read_texts(text).problems
    assert hint in matching[0].hint
    assert matching[0].column == column


def test_invalid_utf8_is_reported_with_position():
    problem = read_manifest({"a.mill": "é\n\tx".encode() + b"\xff"}).problems[0]
    assert problem.message.startswith("the file is not valid UTF-8")
    assert problem_position(problem) == ("a.mill", 2, 3)


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        (r"a\n\r\t\"\\b", 'a\n\r\t"\\b'),
        (r"\u00e9\U0001F600", "é\U0001f600"),
        ("é😀", "é😀"),
        ("$${x}", "${x}"),
        ("$$${x}", "$${x}"),
        ("%%{x}", "%{x}"),
        ("$x $ % %x", "$x $ % %x"),
        ("$${", "${"),
        ("a$", "a$"),
        ("{}[];#//", "{}[];#//"),
        ("/* x */", "/* x */"),
        ("$${a} ${var.v} b", "${a} V b"),
        (";", ";"),
    ],
)
def test_quoted_string_is_decoded(source, expected):
    text = f'service "s" {{ image = "a"; command = ["{source}"] }}'
    result = read_texts('variables { v = "V" }\n' + text)
    assert result.problems == ()
    assert result.manifest.services[0].command == (expected,)


@pytest.mark.parametrize(
    ("source", "column"),
    [(r"ab\q", 17), (r"\u12", 15), (r"\u0000", 15), (r"\ud800", 15), (r"\U00110000", 15)],
)
def test_invalid_escape_is_reported_with_position(source, column):
    problem = read_single_problem(f'service "s" {{ image = "a"\ncommand   = ["{source}"] }}')
    assert (problem.line, problem.column) == (2, column)


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("<<E\nE", ""),
        ("<<E\n  a\n b\nE", "  a\n b\n"),
        ("<<E\na\n  E", "a\n"),
        ("<<E\na\nE \t", "a\n"),
        ("<<-E\n    a\n\n      b\n    E", "a\n\n  b\n"),
        ('<<E\n"x" \\n ; # no\nE', '"x" \\n ; # no\n'),
        ("<<E\n$${x} %%{y}\nE", "${x} %{y}\n"),
        ("<<E\nEE\n E E\nE", "EE\n E E\n"),
    ],
)
def test_heredoc_is_decoded(source, expected):
    assert read_valid_service(f"command = [{source}\n]").command == (expected,)


def test_heredoc_can_contain_references():
    spec = read_valid_service('file "/f" {\ncontent = <<-E\n    key=${secret(a.b)}\n    E\n}')
    assert [type(part).__name__ for part in spec.files[0].content] == [
        "LiteralTextPart",
        "SecretRef",
        "LiteralTextPart",
    ]


@pytest.mark.parametrize("body", ["${ x", "%{ if }", "${secret(a)", "${nothing}"])
def test_invalid_reference_in_heredoc_is_reported_with_position(body):
    file = f'file "/f" {{ content = <<E\nok\n ok {body}\nE\n}}'
    problem = read_single_problem(f'service "s" {{ image = "a"\n{file} }}')
    assert problem_position(problem) == ("a.mill", 4, 5)


def test_semicolons_separate_statements_like_newlines():
    lines = read_valid_service("cpu = 1\nreplicas = 2\nport = 3")
    assert read_valid_service("cpu = 1; replicas = 2;; ; port = 3;") == lines
    assert read_valid_service('env { A = "x;y" };') == read_valid_service('env { A = "x;y" }')


PATHOLOGICAL_INPUTS = {
    "ten megabytes": (
        b'a = "' + b"x" * 10_000_000 + b'"',
        "bytes, which exceeds the limit of 256 KiB",
    ),
    "brackets": (b"a = " + b"[" * 100_000, "nested more than 16 levels deep"),
    "blocks": (b"a {" * 50_000, "nested more than 16 levels deep"),
    "numbers": (b"a = [" + b"1," * (MAX_PAYLOAD_BYTES // 2) + b"]", "limit of 60000 syntax tokens"),
    "sums": (b"a = 1" + b"+1" * (MAX_PAYLOAD_BYTES // 2), "limit of 60000 syntax tokens"),
    "short sum": (b"a = 1" + b"+1" * 4 * REPEAT_COUNT, "is outside any block"),
    "indices": (b"a = a" + b"[0]" * 3 * REPEAT_COUNT, "is outside any block"),
    "negations": (b"a = " + b"!" * 50_000 + b"1", "is outside any block"),
    "signs": (b'service "a" { image = "a"; port = ' + b"-" * 50_000 + b"1 }", "not an expression"),
    "heredoc": (b"a = <<E\n" + b"x\n" * (MAX_PAYLOAD_BYTES // 2), "has no closing line"),
    "heredocs": (
        b"".join(b"a = <<T%d\nT%d\n" % (n, n) for n in range(REPEAT_COUNT * 9 // 5)),
        "outside any block",
    ),
    "semicolons": (b";" * MAX_PAYLOAD_BYTES, "limit of 60000 syntax tokens"),
    "an open string": (b'a = "' + b"x" * MAX_PAYLOAD_BYTES, "the string is not closed"),
    "an open comment": (b"/*" + b"x" * MAX_PAYLOAD_BYTES, "the comment is never closed"),
    "dollars": (b'a = "' + b"${" * (MAX_PAYLOAD_BYTES // 2), "`${` is not closed"),
    "backslashes": (b'a = "' + b"\\" * (MAX_PAYLOAD_BYTES - 1), "the string is not closed"),
    "dots": (b"a = " + b"a." * (MAX_PAYLOAD_BYTES // 2) + b"!", "limit of 60000 syntax tokens"),
    "digits": (b"a = " + b"9" * MAX_PAYLOAD_BYTES, "is not a number"),
    "exponent": (b'service "a" { image = "a"; port = 1e999 }', "whole number from 1 to 65535"),
    "attributes": (b"a=1\n" * 3 * REPEAT_COUNT, "is outside any block"),
    "services": (b'service "a" {}\n' * (REPEAT_COUNT * 9 // 5), "a service requires `image`"),
    "brackets in a name": (
        b'service "' + b"(" * 200_000 + b'" { image = "a" }',
        "is not a valid name",
    ),
}


@pytest.mark.timeout(60)
@pytest.mark.parametrize("name", PATHOLOGICAL_INPUTS)
def test_pathological_input_gets_short_printable_error(name):
    text, message = PATHOLOGICAL_INPUTS[name]
    result = read_manifest({"h.mill": text})
    assert message in result.problems[0].message
    assert all(
        len(problem.message) < 300 and problem.message.isprintable() for problem in result.problems
    )


@pytest.mark.timeout(60)
@pytest.mark.parametrize(
    "text",
    [
        b"\n" * MAX_PAYLOAD_BYTES,
        b"\r\n" * (MAX_PAYLOAD_BYTES // 2),
        b" " * MAX_PAYLOAD_BYTES,
        b"#\n" * (MAX_PAYLOAD_BYTES // 2),
        b"/**/" * (MAX_PAYLOAD_BYTES // 4),
        b";" * 50_000,
        b"/" * MAX_PAYLOAD_BYTES,
    ],
    ids=["new lines", "crlf", "blanks", "comments", "inline comments", "semicolons", "slashes"],
)
def test_large_whitespace_or_comment_only_file_is_valid(text):
    assert read_manifest({"h.mill": text}).problems == ()


@pytest.mark.parametrize("text", ["a = 1", "a = = 1"])
def test_parsing_restores_garbage_collector_state(text):
    was_enabled = gc.isenabled()
    read_texts(text)
    assert gc.isenabled() is was_enabled


def test_file_count_and_total_size_limits_are_enforced():
    too_many_files = read_manifest({f"{n}.mill": b"" for n in range(1001)})
    assert "1001 files" in too_many_files.problems[0].message
    too_large = read_manifest({f"{n}.mill": b"#" * MAX_FILE_BYTES for n in range(9)})
    assert "exceeds the limit of 2 MiB" in too_large.problems[0].message


@pytest.mark.slow
def test_total_token_limit_is_enforced_across_files():
    result = read_manifest({f"{n}.mill": b";" * 59_000 for n in range(6)})
    assert [(problem.file, problem.message) for problem in result.problems] == [
        ("4.mill", "the manifest files together exceed the limit of 240000 syntax tokens")
    ]


def test_parser_error_does_not_leak_string_literals():
    result = read_texts(
        'service "a" { image = "a" "hunter2-hunter2" }', 'x = "hunter2" + "hunter2" y'
    )
    assert result.problems
    assert all("hunter2" not in problem.message + problem.hint for problem in result.problems)


def test_problem_is_rendered_with_source_line_and_caret():
    text = 'service "web" {\n  image = "a"\n\treplica = 2\n}\n'
    assert format_problem(read_single_problem(text), text) == (
        "error: unknown attribute `replica`\n"
        "  at a.mill:3:2\n"
        "  3 |  replica = 2\n"
        "    |  ^\n"
        "hint: did you mean `replicas`?"
    )


def test_long_source_line_is_trimmed_around_caret_and_made_printable():
    text = "x" * 500 + "\x1b" + "y" * 500
    lines = format_problem(Problem("a.mill", 1, 501, "m\x07", ""), text).split("\n")
    assert lines[0] == "error: m\\x07"
    assert len(lines[2]) < 130
    assert lines[2][lines[3].index("^") + 1] == "y"


def test_position_outside_text_is_rendered_without_caret():
    assert format_problem(Problem("a.mill", 9, 1, "m"), "one line") == "error: m\n  at a.mill:9:1"


def test_omitted_problems_are_counted_in_output():
    problem = Problem("a", 1, 1, "m")
    assert format_problems([problem, problem], 3, {"a": "x = 1"}).endswith("\n\nand 3 more")


@pytest.mark.slow
def test_importing_language_does_not_import_hcl_parser():
    code = (
        "import sys, reconciler.language.read, reconciler.language.formatter\n"
        "sys.exit(any(name in sys.modules for name in ('hcl2', 'lark')))"
    )
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0


@pytest.mark.slow
def test_warm_writes_grammar_cache():
    code = "from reconciler.language.read import warm_parser_cache; warm_parser_cache()"
    assert subprocess.run([sys.executable, "-c", code], check=False).returncode == 0
    assert (Path(hcl2.__file__).parent / ".lark_cache.bin").stat().st_size > 100_000

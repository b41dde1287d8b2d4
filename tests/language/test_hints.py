"""Tests that following an error's hint literally fixes the error."""

from __future__ import annotations

import re
from collections.abc import Callable

import pytest

from reconciler.language.read import read_manifest
from reconciler.language.routes import ROUTE_SCHEMA
from reconciler.language.schema import (
    ROUTE_MIGRATION_HINTS,
    SERVICE_MIGRATION_HINTS,
    TOP_LEVEL_MIGRATION_HINTS,
)
from reconciler.language.service_and_task_blocks import SERVICE_SCHEMA
from reconciler.language.source_text_and_errors import Problem
from reconciler.language.spec import LiteralTextPart
from tests.language.manifests import read_texts, service_body_problem

BODY_LINE = 3
"""The line at which `service_body_problem` places the body."""


def apply_hint(line: str, problem: Problem) -> str:
    """Return the line after applying the problem's hint. Fail if the hint is not actionable."""
    hint, name = problem.hint, line.split(maxsplit=1)[0]
    if re.match("remove (it|the attribute)", hint):
        return ""
    if match := re.match(r"(?:for example:|write) ((\w+ =|\w+( \"[^\"]+\")? \{).*)", hint):
        return re.sub(r"[:,] [^:\"]*$", "", match[1]) if match[1].count('"') % 2 == 0 else match[1]
    if match := re.search(
        "(?:write it (?:in|without) quotes:|add a unit:|write|did you mean) "
        '([\\"\\[\\w][^`]*?)\\??$',
        hint,
    ):
        return f"{name} = {match[1]}"
    if match := re.fullmatch(r"did you mean `(.+)`\?", hint):
        return line.replace(re.findall("`([^`]+)`", problem.message)[-1], match[1], 1)
    raise AssertionError(f"nothing to do: {hint!r}")


@pytest.mark.parametrize(
    "line",
    [
        'command = "npm run start"',
        "command = \"echo 'a b' && ls\"",
        'command = "a ${var.v} b"',
        'command = "sleep 5 | cat > $HOME/x"',
        'entrypoint = "/bin/web --x"',
        "command = var.v",
        'tmpfs = "/tmp, /run"',
        'depends_on = "api"',
        "depends_on { api { condition = 1 } }",
        'depends_on = { api = { condition = "service_healthy" } }',
        'cpu = "500m"',
        'cpu = "0.5"',
        "cpu = .5",
        "cpu = 0x1",
        "cpu = 500m",
        'memory = "512MB"',
        'memory = "512mb"',
        'memory = "512 MiB"',
        'memory = "0.5 gib"',
        "memory = 512",
        "memory = 512M",
        "memory = .5G",
        'port = "80:3000"',
        "port = 80:3000",
        'port = "127.0.0.1:80:3000/tcp"',
        'port = "3000"',
        "port = 3_000",
        'replicas = "2"',
        "replicas = two",
        "replicas = 5000",
        'read_only = "yes"',
        'read_only = "true"',
        "read_only = 0",
        "read_only = on",
        "bake = 5",
        "bake = 0.5",
        'bake = "30"',
        'bake = "1.5 hours"',
        'bake = "2 min"',
        "bake = 5m",
        "user = 1000",
        "user = web",
        'user = "web "',
        "workdir = /srv",
        'workdir = "/srv "',
        'strategy = "Surge"',
        'pull = "allways"',
        "registry_auth = ghcr",
        'registry_auth = " ghcr"',
        "read_only = null",
        "replica = 2",
        'work_dir = "/srv"',
        'user "web" { }',
    ],
)
def test_applying_hint_makes_value_valid(line: str) -> None:
    head = 'image = "a"'
    other_file = 'service "api" { image = "a" }\nvariables { v = 1 }'
    for _ in range(2):  # a syntax error may hide a value error
        (problem, *_) = read_texts(f'service "s" {{\n{head}\n{line}\n}}', other_file).problems
        line = apply_hint(line, problem)
        if not read_texts(f'service "s" {{\n{head}\n{line}\n}}', other_file).problems:
            return
    raise AssertionError(f"still wrong: {line}")


@pytest.mark.parametrize(
    "keyword",
    sorted(
        SERVICE_MIGRATION_HINTS.keys()
        - SERVICE_SCHEMA.attributes.keys()
        - SERVICE_SCHEMA.blocks.keys()
    ),
)
def test_foreign_service_keyword_gets_valid_replacement_hint(keyword: str) -> None:
    migration = SERVICE_MIGRATION_HINTS[keyword]
    for line in (f'{keyword} = "x"', f"{keyword} {{ }}"):
        assert service_body_problem(line).hint == migration.format_hint
    rest = "" if migration.replacement.startswith(("image", "build")) else 'image = "a"'
    port = "" if migration.replacement.startswith("port") else "port = 1"
    assert read_texts(f'service "s" {{\n{rest}\n{port}\n{migration.replacement}\n}}').problems == ()


@pytest.mark.parametrize("keyword", ROUTE_MIGRATION_HINTS)
def test_foreign_route_keyword_gets_valid_replacement_hint(keyword: str) -> None:
    migration, head = ROUTE_MIGRATION_HINTS[keyword], 'image = "a"; port = 1'
    assert keyword not in {*ROUTE_SCHEMA.attributes, *ROUTE_SCHEMA.blocks}
    for line in (f'{keyword} = "x"', f"{keyword} {{ }}"):
        assert service_body_problem(f'route "a" {{ {line} }}', head).hint == migration.format_hint
    other_file = 'service "web-next" { image = "a"; port = 1 }'
    assert (
        read_texts(
            f'service "s" {{ {head}\nroute "a" {{ {migration.replacement} }}\n}}', other_file
        ).problems
        == ()
    )


@pytest.mark.parametrize("keyword", TOP_LEVEL_MIGRATION_HINTS)
def test_foreign_top_level_keyword_gets_valid_replacement_hint(keyword: str) -> None:
    assert (
        read_texts(f"{keyword} {{ }}").problems[0].hint
        == TOP_LEVEL_MIGRATION_HINTS[keyword].format_hint
    )
    assert read_texts(TOP_LEVEL_MIGRATION_HINTS[keyword].replacement).problems == ()


@pytest.mark.parametrize(
    ("line", "description", "replacement"),
    [
        ("user = “web”", "curly quote", '"'),
        ('user = "web”', "curly quote", '"'),
        ('user\u00a0= "web"', "non-breaking space", " "),
        ("cpu\u3000= 1", "non-ASCII space", " "),
        ("cpu\u200b = 1", "invisible character", ""),
        ("cpu \uff1d 1", "full-width", "="),
        ("cpu = 1\uff1b", "full-width", ";"),
        ("command = ['a']", "unexpected `'`", '"'),
        ("command = [\u2018a\u2019]", "the quote", '"'),
        ("cpu = \u22121", "typographic dash", ""),
        ("cpu = 1\u2028", "Unicode line separator", ""),
        ("\ufeffcpu = 1", "byte-order mark", ""),
        ("p\u043ert = 1", "non-Latin letter `\u043e` (Cyrillic)", "o"),
    ],
)
def test_confusable_character_is_described_in_error(
    line: str, description: str, replacement: str
) -> None:
    problem = service_body_problem(line)
    assert description in problem.message
    assert problem.hint
    index = problem.column - 1
    assert not line[index].isascii() or line[index] == "'"
    text = line.replace(line[index], replacement).replace("\u201d", '"').replace("\u2019", '"')
    assert read_texts(f'service "s" {{\nimage = "a"\n{text}\n}}').problems == ()


def test_invisible_character_in_invalid_value_is_named_in_hint() -> None:
    assert "non-breaking space" in service_body_problem('user = "web\u00a0"').hint
    assert service_body_problem("", head='image = "web:v1\u200b"').hint.startswith(
        "the value contains an invisible character"
    )


NON_ASCII_MANIFEST = '# Größe\nservice "s" {\n  image = "a"\n  env { A = "é" }\n}\n'
FILE_ENCODERS: dict[str, Callable[[str], bytes]] = {
    "utf-8 mark": lambda text: text.encode("utf-8-sig"),
    "utf-16": lambda text: text.encode("utf-16"),
    "utf-16-be": lambda text: b"\xfe\xff" + text.encode("utf-16-be"),
    "utf-16 without a mark": lambda text: text.encode("utf-16-le"),
    "utf-32": lambda text: text.encode("utf-32"),
    "crlf": lambda text: text.replace("\n", "\r\n").encode(),
    "cr": lambda text: text.replace("\n", "\r").encode(),
    "no last line end": lambda text: text.rstrip("\n").encode(),
    "form feeds": lambda text: text.replace("  ", "\f ").encode(),
    "tabs": lambda text: text.replace("  ", "\t\t").encode(),
}


@pytest.mark.parametrize("encoding", FILE_ENCODERS)
def test_encoding_and_line_endings_do_not_change_result(encoding: str) -> None:
    for text in (NON_ASCII_MANIFEST, NON_ASCII_MANIFEST.replace("image", "imege")):
        clean = read_manifest({"a.mill": text.encode()})
        assert read_manifest({"a.mill": FILE_ENCODERS[encoding](text)}) == clean


@pytest.mark.parametrize(
    ("data", "cause"),
    [
        (NON_ASCII_MANIFEST.encode("cp1252"), "not valid UTF-8"),
        (b"\xff\xfeservice", "not valid UTF-16"),
        (b"\x1f\x8b\x08\x00service", "not valid UTF-8"),
    ],
)
def test_undecodable_file_is_rejected_with_cause(data: bytes, cause: str) -> None:
    (problem,) = read_manifest({"a.mill": data}).problems
    assert cause in problem.message
    assert "UTF-8" in problem.hint


@pytest.mark.parametrize(
    ("literal", "expected"),
    [
        ("4", "4"),
        ("1.0", "1.0"),
        ("1e3", "1e3"),
        ("0x10", "0x10"),
        ("022", "022"),
        ("-1", "-1"),
        ("1_000", "1_000"),
        ("true", "true"),
        ("var.n", "007"),
        ('"${var.n}"', "007"),
    ],
)
def test_env_number_or_bool_keeps_its_literal_text(literal: str, expected: str) -> None:
    text = f'variables {{ n = 007 }}\nservice "s" {{ image = "a"; env {{ A = {literal} }} }}'
    (spec,) = read_texts(text).require_valid().services
    assert spec.env[0].value == (LiteralTextPart(expected),)


@pytest.mark.parametrize("reference", ["var.n", '"${var.n}"'])
def test_numbers_and_bools_can_come_from_variables(reference: str) -> None:
    body = f"replicas = {reference}; cpu = {reference}; command = [{reference}]"
    text = f'variables {{ n = 2 }}\nservice "s" {{ image = "a"; {body} }}'
    for overrides, count in ({}, 2), ({"n": "3"}, 3):
        (spec,) = read_texts(text, **overrides).require_valid().services
        assert (spec.replicas, spec.cpu_milli, spec.command) == (count, count * 1000, (str(count),))
    flag = f'variables {{ n = false }}\nservice "s" {{ image = "a"; read_only = {reference} }}'
    assert read_texts(flag, n="true").require_valid().services[0].read_only
    problems = read_texts(text, n="many").problems
    assert ["the variable's value is `many`" in problem.message for problem in problems] == [
        True,
        True,
    ]


@pytest.mark.parametrize(
    ("zone", "hint"),
    [
        ("Europe/Berln", "did you mean `Europe/Berlin`?"),
        ("new york", 'write "America/New_York"'),
        (" europe/berlin", 'write "Europe/Berlin"'),
        ("CET+1", '"Etc/GMT-1" for that fixed offset'),
        ("PST", '"America/Los_Angeles"'),
    ],
)
def test_unknown_timezone_hint_suggests_intended_zone(zone: str, hint: str) -> None:
    text = f'task "t" {{ image = "a"; schedule = "0 3 * * *"; timezone = "{zone}" }}'
    assert hint in read_texts(text).problems[0].hint

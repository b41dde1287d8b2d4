"""Tests for files that a manifest refers to, through `from` in a `file` block or `env_file`."""

from __future__ import annotations

import pytest

from reconciler.importers.compose.container_settings import parse_dotenv
from reconciler.language.env_file import describe_missing_file
from reconciler.language.read import ManifestReadResult, read_manifest
from reconciler.language.source_text_and_errors import Problem
from reconciler.language.spec import (
    LiteralTextPart,
    SecretRef,
    ServiceSpec,
    can_update_without_replacing_containers,
    spec_hash,
)
from reconciler.language.top_level_blocks import find_referenced_files
from reconciler.util.text import decode_text


def read_with_files(body: str, head: str = "", **files: bytes | str) -> ManifestReadResult:
    """Read a service in deploy/web.mill with the files that it refers to. `_` in a keyword stands
    for `.`.
    """
    text = f'{head}service "web" {{\nimage = "a"\n{body}\n}}'
    return read_manifest(
        {"deploy/web.mill": text.encode()}
        | {
            f"deploy/{name.replace('_', '.')}": data if isinstance(data, bytes) else data.encode()
            for name, data in files.items()
            if f'"{name.replace("_", ".")}"' in body or f'"./{name.replace("_", ".")}"' in body
        }
    )


def read_service_with_files(body: str, **files: bytes | str) -> ServiceSpec:
    result = read_with_files(body, **files)
    assert result.problems == ()
    return result.manifest.services[0]


def problem_with_files(body: str, **files: bytes | str) -> Problem:
    (problem,) = read_with_files(body, **files).problems
    return problem


# -- from ---------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "data", [b"", b"a ${HOME} $host %{x}\r\n", b"\xef\xbb\xbfa", b"\x00\xff\x80"]
)
def test_referenced_file_content_is_preserved_byte_for_byte(data: bytes) -> None:
    (file,) = read_service_with_files('file "/a" { from = "./a.conf" }', a_conf=data).files
    content = (
        file.data
        or "".join(p.text for p in file.content if isinstance(p, LiteralTextPart)).encode()
    )
    assert content == data


def test_changed_file_content_changes_hash_and_replaces_containers() -> None:
    spec, other, same = (
        read_service_with_files('file "/a" { from = "a.conf" }', a_conf=data)
        for data in ("1", "2", "1")
    )
    assert spec_hash(spec) == spec_hash(same) != spec_hash(other)
    assert not can_update_without_replacing_containers(spec, other)


def test_template_file_parses_references_and_keeps_other_text() -> None:
    (file,) = read_service_with_files(
        'file "/a" { from = "a.conf"; template = true }',
        a_conf="${HOME} ${secret(db.key)}\r\n$${x}",
    ).files
    assert file.content == (
        LiteralTextPart("${HOME} "),
        SecretRef("db.key"),
        LiteralTextPart("\r\n$${x}"),
    )


@pytest.mark.parametrize(
    ("body", "message", "hint"),
    [
        ('file "/a" { from = "b.conf" }', "file `deploy/b.conf` not found", "next to"),
        ('file "/a" { from = "../a.conf" }', "points outside the directory", "move the file"),
        ('file "/a" { from = "/etc/a.conf" }', "relative to this file", "conf/nginx.conf"),
        (r'file "/a" { from = "conf\\a.conf" }', "must use `/`", '"conf/a.conf"'),
        ('file "/a" { from = "conf/" }', "not a directory", ""),
        ('file "/a" { }', "requires `content` or `from`", "from ="),
        ('file "/a" { from = "a.conf"; content = "" }', "mutually exclusive", "remove one"),
        ('file "/a" { from = "run.sh" }', "Windows (CRLF) line endings", ".gitattributes"),
    ],
)
def test_invalid_file_reference_is_reported_at_its_line(body: str, message: str, hint: str) -> None:
    problem = problem_with_files(body, a_conf="a", run_sh="#!/bin/sh\r\n")
    assert (problem.file, problem.line) == ("deploy/web.mill", 3)
    assert message in problem.message
    assert hint in problem.hint


def test_missing_file_hint_suggests_similar_name() -> None:
    missing = describe_missing_file(
        "deploy/conf/ngnix.conf", ["deploy/conf/nginx.conf", "deploy/conf/x"]
    )
    assert missing.hint == "did you mean `deploy/conf/nginx.conf`?"


def test_referenced_files_are_listed_without_their_content() -> None:
    text = """variables { env = "prod" }
      service "web" {
        image = "a"; env_file = ["base.env", "${var.env}.env"]
        file "/a" { from = "conf/a.conf" }
        file "/b" { from = "../b" }
      }"""
    references = find_referenced_files({"d/web.mill": text.encode()}, {"env": "test"})
    assert [(reference.path, reference.file, reference.line) for reference in references] == [
        ("d/base.env", "d/web.mill", 3),
        ("d/test.env", "d/web.mill", 3),
        ("d/conf/a.conf", "d/web.mill", 4),
    ]


def test_unreferenced_file_without_mill_suffix_is_read_as_manifest() -> None:
    result = read_manifest(
        {
            "a.hcl": b'service "a" { image = "a" }',
            "b.mill": b'service "b" { image = "a"; env_file = "x.env" }',
            "x.env": b"A=1",
        }
    )
    assert [spec.name for spec in result.require_valid().services] == ["a", "b"]


@pytest.mark.parametrize(
    ("body", "message"),
    [
        ('tmpfs = ["/a"]\nfile "/a" { content = "" }', "`/a` is mounted twice"),
        (
            'volume "v" { path = "/a"; ephemeral = true }\nfile "/a" { content = "" }',
            "`/a` is mounted twice",
        ),
        ('file "/b" { content = "" }\nfile "/b" { content = "" }', "duplicate file `/b`"),
        ('file "/a" { content = "" }\nfile "/a/b" { content = "" }', "`/a`, which is a file"),
        (
            'volume "v" { path = "/a"; size = "1G"; read_only = true }\nfile "/a/b" { content = '
            '"" }',
            "inside read-only volume",
        ),
        ('\nfile "/etc/" { content = "" }', "must not be a directory"),
        ('\nfile "/proc/a" { content = "" }', "inside a kernel file system"),
    ],
)
def test_conflicting_or_invalid_mount_is_reported_at_its_line(body: str, message: str) -> None:
    problem = problem_with_files(body)
    assert message in problem.message
    assert problem.line == 4


# -- env_file -----------------------------------------------------------------------------------


def read_env_file_values(text: str, body: str = "", **extra_files: str) -> dict[str, str]:
    spec = read_service_with_files(f'env_file = "app.env"\n{body}', app_env=text, **extra_files)
    return {
        variable.key: "".join(
            p.text if isinstance(p, LiteralTextPart) else f"<{p}>" for p in variable.value
        )
        for variable in spec.env
    }


@pytest.mark.parametrize(
    ("line", "value"),
    [
        ("A=b", "b"),
        ("export A=b", "b"),
        ("  A = b  ", "b"),
        ("A=", ""),
        ("A=b=c", "b=c"),
        ("A=b # note", "b"),
        ("A=b#c", "b#c"),
        ("A=#fff", "#fff"),
        ("export A=#a#b # note", "#a#b"),
        ("A=b\t# note", "b"),
        ("# it's='\nA='b'#note", "b"),
        ("A='#fff'", "#fff"),
        ("A= # note", ""),
        ('A="b # c" # note', "b # c"),
        ("A='it\\'s ${X} $Y $$'", "it's ${X} $Y $$"),
        (r'A="b\n\"c\" \$d \x"', 'b\n"c" $d \\x'),
        ('A="b\nc"', "b\nc"),
        ("A=it's", "it's"),
        (r"A=C:\new", r"C:\new"),
        ("B=1\nA=${B}$B", "11"),
        ("A=1\nA=2", "2"),
        ('A={"b": 1}', '{"b": 1}'),
        ("A=5$ a month", "5$ a month"),
    ],
)
def test_env_file_line_is_parsed_like_compose(line: str, value: str) -> None:
    for text in (line, f"# head\n\n{line}\n", "\ufeff" + line.replace("\n", "\r\n") + "\r\n"):
        assert read_env_file_values(text)["A"].replace("\r", "") == value
        assert parse_dotenv(decode_text(text.encode()))["A"] == value


def test_env_block_overrides_env_files_and_later_file_wins() -> None:
    spec = read_service_with_files(
        'env_file = ["a.env", "b.env"]\nenv { C = "manifest" }',
        a_env="A=1\nB=1\nC=1\nx.y=${secret(k)}",
        b_env="B=2\nC=2",
    )
    assert [(variable.key, variable.value) for variable in spec.env] == [
        ("A", (LiteralTextPart("1"),)),
        ("B", (LiteralTextPart("2"),)),
        ("C", (LiteralTextPart("manifest"),)),
        ("x.y", (SecretRef("k"),)),
    ]


@pytest.mark.parametrize(
    ("text", "position", "message", "hint"),
    [
        ("A=1\n HOME", (2, 2), "`HOME` has no value", "NAME=VALUE"),
        ("A: 1", (1, 1), "not a variable assignment", "with `=`"),
        ("A=${HOME}/x", (1, 3), "`${HOME}` is not defined earlier in this file", "single quotes"),
        ("A=pa$word", (1, 5), "the variable after `$` is not defined", "single quotes"),
        ("A=a$$b", (1, 4), "some tools read it as one `$`", "single quotes"),
        ("A='b", (1, 3), "not closed", "add the closing '"),
        ('A="b"c', (1, 6), "after the closing quote", "whole value"),
        ("MILL_NODE=1", (1, 1), "is reserved by mill", "a different name"),
        ("A=${secret(.)}", (1, 3), "invalid secret name", ""),
    ],
)
def test_invalid_or_ambiguous_env_file_line_is_rejected_with_position(
    text: str, position: tuple[int, int], message: str, hint: str
) -> None:
    problem = problem_with_files('env_file = "app.env"', app_env=text)
    assert (problem.file, problem.line, problem.column) == ("deploy/app.env", *position)
    assert message in problem.message
    assert hint in problem.hint


def test_each_file_reference_counts_toward_size_limit() -> None:
    body = "\n".join(f'file "/{number}" {{ from = "big" }}' for number in range(9))
    assert "exceeds the limit of 2 MiB" in problem_with_files(body, big="x" * 250_000).message
